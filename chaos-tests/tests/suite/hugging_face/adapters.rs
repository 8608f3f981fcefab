//! LoRA against PEFT, by `oracles/peft_adapters.py`.

use std::{collections::BTreeSet, ops::Range, path::Path};

use chaos_tests::harness::elastic;
use serde::Deserialize;
use startup::Resolved;

use super::{campaign_seeds, python};

/// The weights that PEFT adapts in a model, by their names below the block.
#[derive(Debug, Deserialize)]
struct Targets {
    model: String,
    targets: String,
    adapted: Vec<String>,
}

/// A job adapts the same weights, or its notes name the others.
fn check_targets(case: &Targets) {
    let flags = [
        format!("--model.pretrained={}", case.model),
        format!("--lora.target_modules={}", case.targets),
        format!("--job.dump_folder={}/outputs", case.model),
        "--lora.r=2".into(),
        "--training.seq_len=16".into(),
    ];
    // All matrices of routed experts go by one name.
    let title = |name: &str| {
        let end = name.find(".experts.").map_or(name.len(), |at| at + ".experts".len());
        name[..end].to_owned()
    };
    let theirs = BTreeSet::from_iter(case.adapted.iter().map(|name| title(name)));
    let is_unsupported = |name: &String| {
        let last = name.rsplit('.').next().unwrap_or_default();
        ["experts", "gate", "router", "embed_tokens", "wte", "wpe"].contains(&last)
    };
    let resolved = match Resolved::load(None, &flags) {
        Ok(resolved) => resolved,
        Err(error) => {
            let error = error.to_string();
            if error.contains("get no adapters: remove it") {
                let name = error.split('"').nth(1).expect(&error);
                let mut selected = case.adapted.iter().filter(|module| module.ends_with(name));
                assert!(selected.all(|module| is_unsupported(&title(module))), "{case:?}: {error}");
                return;
            }
            // PEFT ignores names that match nothing, as long as another one matches.
            let is_matched = |target: &str| case.adapted.iter().any(|name| name.ends_with(target));
            let has_unknown = !case.targets.split(',').all(is_matched);
            assert!(has_unknown || theirs.iter().all(is_unsupported), "{case:?}: {error}");
            assert!(error.contains("the model's linear layers are"), "{error}");
            return;
        }
    };
    let names = startup::model::weights::names(&resolved.config).expect("a family");
    let mut ours = BTreeSet::new();
    for factor in startup::model::trained_outline(&resolved.config).expect("adapters").parameters()
    {
        let Some(module) = factor.name.strip_suffix(".lora_A.weight") else { continue };
        let weight = names.in_transformers(&format!("{module}.weight")).pop().expect("a name");
        let below_block = weight.rsplit(|letter: char| letter.is_ascii_digit()).next();
        let name = below_block.unwrap_or_default().trim_end_matches(".weight");
        ours.insert(name.trim_start_matches('.').to_owned());
    }
    let noted = |start: &str| {
        let note = resolved.notes.iter().find_map(|note| note.strip_prefix(start));
        let words = note.unwrap_or_default().split([' ', ',', ':']);
        BTreeSet::from_iter(
            words.map(|word| word.replace("model.", "").replace("transformer.", "")),
        )
    };
    let left_out = noted("lora.target_modules leaves out ");
    let added = noted("lora.target_modules also adapts ");
    let notes = &resolved.notes;
    for name in theirs.difference(&ours) {
        assert!(is_unsupported(name) && left_out.contains(name), "{name}: {case:?}: {notes:?}");
    }
    for name in &ours {
        assert_eq!(added.contains(name), !theirs.contains(name), "{name}: {case:?}: {notes:?}");
        assert!(!left_out.contains(name), "{name}: {case:?}: {notes:?}");
    }
}

/// With `kind = "tied"`, all adapters change a tied head or its embedding. With `"resized"`, they
/// change the size of the vocabulary.
fn compare(seeds: Range<u64>, kind: &str) {
    let scratch = tempfile::tempdir().expect("a folder");
    let first = seeds.start.to_string();
    let end = seeds.end.to_string();
    let arguments = [&elastic(), scratch.path(), first.as_ref(), end.as_ref(), Path::new(kind)];
    let said = python("peft_adapters.py", &arguments);
    eprint!("{said}");
    let cases = Vec::from_iter(said.lines().filter_map(|line| line.strip_prefix("targets ")));
    assert_eq!([cases.len(), said.matches(" matches: ").count()], [seeds.count(); 2]);
    for case in cases {
        check_targets(&serde_json::from_str(case).expect("a case"));
    }
}

#[test]
fn adapters_and_their_targets_mean_what_they_mean_in_peft() {
    compare(0..10, "");
    // An adapter on a tied head, over trained tokens of the embedding.
    compare(3054..3055, "");
    // PEFT does not take GPT-2's `wte` for an embedding: it loses the head's adapter when it loads
    // the first of these, and does not tie the copy of the second.
    compare(14..15, "tied");
    compare(176..177, "tied");
    // The second adapter has only the head of a vocabulary that has shrunk.
    compare(9..11, "resized");
}

#[test]
#[ignore = "campaign: 200 new adapters"]
fn campaign_generated_adapters_mean_what_they_mean_in_peft() {
    compare(campaign_seeds(200), "");
}

#[test]
#[ignore = "campaign: 200 new adapters on tied heads"]
fn campaign_generated_adapters_on_tied_heads_mean_what_they_mean_in_peft() {
    compare(campaign_seeds(200), "tied");
}
