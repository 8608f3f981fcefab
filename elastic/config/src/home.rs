//! Reads `~/` in a setting as the home folder. No shell does that for a job file, or after `=`.

use std::path::{Path, PathBuf};

use super::{error::Origin, resolve::Resolved, schema::Key, value::Value};

/// The output folder is first, because it is the base of [`IN_OUTPUT_FOLDER`].
const PATHS: [&str; 9] = [
    "job.dump_folder",
    "job.script",
    "model.hf_assets_path",
    "sft.chat_template",
    "training.dataset_path",
    "training.dataset_cache_folder",
    "checkpoint.initial_load_path",
    "elastic.preemption_notice",
    "elastic.worker_bin",
];
const IN_OUTPUT_FOLDER: [&str; 3] =
    ["checkpoint.folder", "metrics.save_tb_folder", "profiling.save_traces_folder"];

/// Replaces a leading `~/`, unless `path` exists in `base` as it is written. A stored job may be in
/// a folder named `~`.
#[must_use]
pub fn expand_home(base: &Path, path: &str) -> PathBuf {
    if base.join(path).exists() { path.into() } else { hub::expand_home(path) }
}

impl Resolved {
    /// A stored configuration stays as it is, because its paths may be another machine's.
    pub(super) fn expand_home(&mut self) {
        for name in PATHS.into_iter().chain(IN_OUTPUT_FOLDER) {
            let is_typed = self.origins.get(name).is_some_and(|it| !matches!(it, Origin::Json));
            let Some(key) = Key::find(name).filter(|_| is_typed) else { continue };
            let Value::Text(text) = (key.get)(&self.config) else { continue };
            let is_relative = IN_OUTPUT_FOLDER.contains(&name);
            let base = if is_relative { &self.config.job.dump_folder } else { "" };
            let expanded = expand_parts(Path::new(base), &text);
            (key.set)(&mut self.config, &Value::Text(expanded));
        }
    }
}

/// A path may follow a weight or a prefix, as in `0.7:~/web,0.3:csv:~/code`.
fn expand_parts(base: &Path, text: &str) -> String {
    const SEPARATORS: [char; 2] = [',', ':'];
    let mut expanded = String::new();
    for part in text.split_inclusive(SEPARATORS) {
        let path = part.trim_end_matches(SEPARATORS).trim();
        expanded += &part.replacen(path, &expand_home(base, path).to_string_lossy(), 1);
    }
    expanded
}
