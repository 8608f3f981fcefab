use std::path::Path;

use anyhow::Result;
use settings::{Config, ConfigError};

use crate::schedule_note;

fn load(keys: &str) -> Result<Config, ConfigError> {
    let keys: Vec<_> = keys.split(';').map(|key| format!("--{key}")).collect();
    crate::load(None, &keys)
}

#[test]
fn a_recipe_that_cannot_take_effect_is_refused_by_name() {
    let ramp = "training.global_batch_size=32;training.batch_size_schedule";
    let mix = "training.dataset_path=1:a,1:b;training.mixture_schedule";
    for (keys, why) in [
        ("optimizer.param_groups=embed* lr_scale=2", "matches no trained parameter"),
        ("optimizer.param_groups=* decay=0", "is not a pattern followed by"),
        ("optimizer.param_groups=* muon=false", "needs optimizer.name = \"Muon\""),
        ("optimizer.muon_lr=0.02", "optimizer.muon_lr needs optimizer.name"),
        ("training.spike_window=64", "needs training.spike_sigma"),
        ("training.router_z_loss_coeff=0.1", "needs a model with experts"),
        ("training.batch_size_schedule=0:8", "needs training.global_batch_size"),
        ("training.batch_size_schedule=8", "STEP:SIZE pairs"),
        (&format!("{ramp}=0:12"), "the size 12 after step 0"),
        (&format!("{ramp}=0:8,5:40"), "the size 40 after step 5"),
        (&format!("{ramp}=5:8,5:16"), "step 5 follows step 5"),
        (&format!("{ramp}=0:8;training.epochs=1"), "cannot be used with training.epochs"),
        (&format!("{mix}=5: 1 2 3"), "has 3 weights after step 5"),
        (&format!("{mix}=5: 0 0"), "with a sum above 0"),
    ] {
        let error = load(keys).unwrap_err().to_string();
        assert!(error.contains(why), "{keys}: {error}");
    }
    let config = load(&format!("{mix}=0: 1 0, 9: 1 3;{ramp}=0:8,4:32")).unwrap();
    assert_eq!(config.mixture_schedule().unwrap(), [(0, vec![1.0, 0.0]), (9, vec![1.0, 3.0])]);
}

#[test]
fn a_warmup_that_displaces_the_decay_is_noted() {
    for (keys, effect) in [
        ("training.steps=200", Some("covers all 200 steps: the rate never decays")),
        ("training.steps=9;lr_scheduler.total_steps=999", Some("covers all 9 steps")),
        ("training.steps=250;lr_scheduler.decay_ratio=0.8", Some("= 0.8 to 50 steps")),
        ("training.steps=250;lr_scheduler.decay_ratio=0.2", None),
        ("training.steps=201", None),
        ("training.steps=9;checkpoint.create_seed_checkpoint", None),
    ] {
        let note = schedule_note(&load(keys).unwrap());
        assert_eq!(note.is_some(), effect.is_some(), "{keys}: {note:?}");
        assert!(note.unwrap_or_default().contains(effect.unwrap_or_default()), "{keys}");
    }
}

#[test]
fn the_example_recipes_exempt_only_the_embedding_from_weight_decay() {
    for name in ["olmo3", "smollm3"] {
        let file = format!("{}/../../examples/{name}.toml", env!("CARGO_MANIFEST_DIR"));
        let groups = crate::load(Some(Path::new(&file)), &[]).unwrap().optimizer.groups();
        assert_eq!(groups.unwrap(), ["tok_embeddings.weight weight_decay=0".parse().unwrap()]);
    }
}
