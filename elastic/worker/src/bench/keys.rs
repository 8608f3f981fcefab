//! Tells the user which of the given configuration keys a benchmark ignores.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use startup::Resolved;

/// The keys that a benchmark uses, as space-separated prefixes. The last prefix that matches a key
/// decides. A prefix that starts with `!` excludes the key.
pub(super) type Uses = &'static [&'static str];

/// The keys that affect an engine which runs without agents, on a prepared dataset.
pub(super) const ENGINE: &str = "model. lora. !lora.merge quantize. optimizer. lr_scheduler. \
    sft.enable activation_checkpoint. parallelism. !parallelism.fsdp_max_micro_batches training. \
    !training.dataset_ training.dataset_path !training.max_ training.max_norm !training.epochs \
    !training.skip_batches elastic.reduction elastic.compute_threads";

/// The keys that were set, but are not among `uses`.
pub(super) fn unused(resolved: &Resolved, uses: Uses) -> Vec<&str> {
    let is_unused = |key: &&str| {
        let mut prefixes = uses.iter().flat_map(|list| list.split(' '));
        let last = prefixes.rfind(|prefix| key.starts_with(prefix.trim_start_matches('!')));
        last.is_none_or(|prefix| prefix.starts_with('!'))
    };
    resolved.origins.keys().map(String::as_str).filter(is_unused).collect()
}

/// Prints the configuration's own notes and the `unused` keys, each once in this process.
pub(super) fn note(resolved: &Resolved, mut unused: Vec<&str>) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.lock();
    let mut is_new = |text: &str| printed.insert(text.to_owned());
    for note in resolved.notes.iter().filter(|note| is_new(note)) {
        eprintln!("elastic: note: {note}");
    }
    unused.retain(|key| is_new(key));
    if !unused.is_empty() {
        eprintln!("elastic: note: this benchmark does not use {}", unused.join(", "));
    }
}
