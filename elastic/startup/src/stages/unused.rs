//! Notes on the keys that are set, but have no effect because of other keys.

use std::path::Path;

use anyhow::{Result, ensure};
use datasets::mixture;
use layouts::model::{Family, Shape};
use settings::{
    Config, Key, Origin,
    schema::{Algorithm, KEYS},
    value::Value,
};

use crate::Resolved;

/// Says if the warmup leaves no room for the decay. Call it once the epochs have become steps.
pub fn schedule_note(config: &Config) -> Option<String> {
    let (keys, ends) = (&config.lr_scheduler, [config.last_step().0, config.schedule_steps()]);
    let [steps, total] = ends.map(|end| end.saturating_sub(keys.start_step));
    let (warmup, ratio) = (keys.warmup_steps, keys.decay_ratio.unwrap_or(0.0));
    let effect = match total.saturating_sub(warmup) {
        _ if config.is_script() || steps == 0 => return None,
        _ if warmup >= steps => {
            let usual = steps / 10;
            let steps = common::print::counted(steps as usize, "step");
            format!(
                "covers all {steps}: the rate never decays; a tenth of the steps is usual, so try \
                 {usual}"
            )
        }
        left if ratio >= 1.0 || (total as f64 * ratio).floor() <= left as f64 => return None,
        left => format!("shortens the decay of decay_ratio = {ratio} to {left} steps"),
    };
    Some(format!("lr_scheduler.warmup_steps = {warmup} {effect}"))
}

/// Keys by their prefix, and the key and value that they need to take effect.
const SWITCHES: [(&str, &str, &str); 6] = [
    ("activation_checkpoint.memory_budget", "activation_checkpoint.mode", "memory_budget"),
    ("activation_checkpoint.selective_ac_option", "activation_checkpoint.mode", "selective"),
    ("checkpoint.keep_best", "validation.enable", "true"),
    ("optimizer.momentum", "optimizer.name", "SGD"),
    ("profiling.", "profiling.enable_profiling", "true"),
    ("validation.", "validation.enable", "true"),
];

fn is_plain_text(config: &Config) -> bool {
    mixture::parse(Path::new(&config.training.dataset_path))
        .is_ok_and(|all| all.iter().all(|(_, path)| path.extension().is_some_and(|it| it == "txt")))
}

/// Key names (a final `_` makes a prefix), the condition under which they have no effect, and why.
type NoEffect = (&'static [&'static str], fn(&Config) -> bool, &'static str);

const NO_EFFECT: [NoEffect; 11] = [
    (&["dataset_text_key"], is_plain_text, "on plain text"),
    (
        &["tiled_loss"],
        |it| it.model.pretrained.is_none() || it.model.flavor.0 == layouts::model::PRETRAINED,
        "in the built-in engine",
    ),
    (
        &["mixture_schedule"],
        |it| it.mixture_schedule().is_ok_and(|stages| stages.iter().all(|it| it.1.len() == 1)),
        "with a single dataset",
    ),
    (
        &["beta1", "beta2", "eps"],
        |it| it.optimizer.name == Algorithm::Sgd,
        "with optimizer.name = SGD",
    ),
    (
        &["decay_type", "min_lr_factor"],
        |it| it.lr_scheduler.decay_ratio == Some(0.0),
        "with lr_scheduler.decay_ratio = 0",
    ),
    (&["dataset_text_key"], |it| it.sft.enable, "on examples: name their fields with sft.columns"),
    (
        &["attn_mask_type"],
        |it| it.sft.enable && !is_block_causal_by_default(it),
        "on examples, which never attend to each other",
    ),
    (
        &["disable_loss_parallel", "enable_async_tensor_parallel"],
        |it| it.parallelism.tensor_parallel_degree == 1,
        AT_DEGREE_1,
    ),
    (
        &["context_parallel_rotate_method"],
        |it| it.parallelism.context_parallel_degree == 1,
        AT_DEGREE_1,
    ),
    (
        &["module_fqns_per_model_part", "pipeline_parallel_"],
        |it| it.parallelism.pipeline_parallel_degree == 1,
        AT_DEGREE_1,
    ),
    (
        &["fsdp_max_micro_batches", "fsdp_reshard_after_forward"],
        |it| !it.sharding().cuts_gradients(),
        "without ZeRO-2 or FSDP",
    ),
];
const AT_DEGREE_1: &str = "at a parallel degree of 1";

/// Notes excluded parts that only torchtitan stores separately, so that nothing is excluded.
fn exclusion_note(config: &Config) -> Option<String> {
    let excluded = config.checkpoint.exclude_from_loading.0.iter().map(String::as_str);
    let parts: Vec<&str> =
        excluded.filter(|part| ["dataloader", "lr_scheduler"].contains(part)).collect();
    (!parts.is_empty() && config.loads_weights() && config.loads_part("train_state")).then(|| {
        format!(
            "checkpoint.exclude_from_loading: {} has no effect, because the data position and \
             the learning rate follow the step: to restart both at step 0, exclude train_state",
            parts.join(", ")
        )
    })
}

fn is_block_causal_by_default(config: &Config) -> bool {
    let masks = |shape: Shape| {
        Family::named(&shape.name).is_ok_and(|it| it.block_causal.contains(&&*shape.flavor))
    };
    config.shape().is_ok_and(masks)
}

pub(super) fn note(resolved: &mut Resolved) -> Result<()> {
    // Only flags are checked, because torchtitan's files list the keys of disabled features.
    let flags = resolved.origins.iter().filter(|(_, from)| matches!(from, Origin::CommandLine(_)));
    for ((name, _), (prefix, switch, on)) in flags.flat_map(|it| SWITCHES.map(|of| (it, of))) {
        // `elastic finetune` passes the keys of validation even if nothing is held out.
        let is_finetune = resolved.config.sft.enable || resolved.config.is_trainer_script();
        // A script's own loop reports its validations without that key.
        let is_loop = prefix == "checkpoint.keep_best" && resolved.config.is_script();
        let is_exempt = name == switch || is_loop || prefix == "validation." && is_finetune;
        if name.starts_with(prefix) && !is_exempt && resolved.get(switch) != Value::guess(on) {
            resolved.notes.push(format!("{name} has no effect without {switch} = {on}"));
        }
    }
    if let Some(why) = exclusion_note(&resolved.config) {
        ensure!(resolved.start().own_job().is_some(), "{why}; otherwise remove those parts");
    }
    // For the same reason, default values are exempt.
    let (config, default) = (&resolved.config, Config::default());
    let mut unused = Vec::new();
    for key in KEYS.iter().filter(|key| (key.get)(config) != (key.get)(&default)) {
        let is_meant =
            |name: &&str| key.name == *name || name.ends_with('_') && key.name.starts_with(name);
        let rule = NO_EFFECT
            .iter()
            .find(|(names, applies, _)| names.iter().any(is_meant) && applies(config));
        unused.extend(rule.map(|(.., why)| (*why, Key::full_name(key))));
    }
    for same in unused.chunk_by(|a, b| a.0 == b.0) {
        let names = Vec::from_iter(same.iter().map(|(_, name)| name.as_str())).join(", ");
        resolved.notes.push(format!("no effect {}: {names}", same[0].0));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_follow_the_step_cannot_be_excluded_alone() {
        let note = |parts: &[&str]| {
            let mut config = Config::default();
            config.checkpoint.load_step = 4;
            config.checkpoint.exclude_from_loading.0.extend(parts.iter().map(ToString::to_string));
            exclusion_note(&config)
        };
        assert!(note(&["dataloader"]).is_some_and(|note| note.contains("exclude train_state")));
        assert_eq!(note(&["dataloader", "train_state"]), None);
        assert_eq!(note(&["optimizer"]), None);
    }

    #[test]
    fn a_mixture_is_plain_text_only_if_every_dataset_is() {
        let is_plain = |path: &str| {
            let mut config = Config::default();
            config.training.dataset_path = path.into();
            is_plain_text(&config)
        };
        let paths = ["a.txt", "1:a.txt,1:b.txt", "1:a.jsonl,1:b.txt"];
        assert_eq!(paths.map(is_plain), [true, true, false]);
    }
}
