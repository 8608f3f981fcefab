//! A model's assets: its configuration, tokenizer and chat templates. A job keeps a copy next to
//! its checkpoints, so that restarts and exports do not depend on the source.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use anyhow::{Context, Result, bail};
use dcp::{Dir, convert::write_files, storage::is_url};

/// The job's copy, within the checkpoint folder.
pub const FOLDER: &str = "hf_assets";

const NAMES: [&str; 11] = [
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "config.json",
    "generation_config.json",
    "merges.txt",
    "special_tokens_map.json",
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "vocab.json",
];
const TEMPLATES: &str = "additional_chat_templates";
const MAX_BYTES: u64 = 256 << 20;

/// File contents by name.
pub type Assets = BTreeMap<String, Vec<u8>>;

/// Whether a file of this name is an asset.
pub fn is_asset(name: &str) -> bool {
    NAMES.contains(&name)
        || Path::new(name).parent() == Some(Path::new(TEMPLATES)) && name.ends_with(".jinja")
}

/// The assets that a folder itself has, unchanged.
pub fn stored(folder: &Path) -> Result<Assets> {
    if !is_url(folder) && !folder.is_dir() {
        return Ok(Assets::new());
    }
    let mut files = Assets::new();
    let dir = Dir::at(folder)?;
    for name in list(&dir)? {
        let bytes = if is_url(folder) {
            dir.read(&name, MAX_BYTES)?
        } else {
            read_file(&folder.join(&name))?
        };
        files.insert(name, bytes);
    }
    Ok(files)
}

/// The assets at a path or URL; none if there is no such folder.
pub fn read(folder: &Path) -> Result<Assets> {
    let mut files = stored(folder)?;
    if super::litgpt::is_model(folder) {
        super::litgpt::replace_config(folder, &mut files);
    } else if super::peft::is_adapter(folder)
        // If the base model is unavailable, the adapter's own tokenizer is still useful.
        && let Ok(adapter) = super::peft::Adapter::read(folder, super::Files::Assets)
    {
        files.remove(super::CONFIG_FILE);
        files = overlay(adapter.assets, files);
    }
    Ok(files)
}

/// The assets in a checkpoint, or else those of the job that saved it.
pub fn of_checkpoint(path: &Path) -> Result<Assets> {
    match (read(path)?, path.parent()) {
        (own, Some(job)) if own.is_empty() => read(&job.join(FOLDER)),
        (own, _) => Ok(own),
    }
}

/// Whether the files include a tokenizer.
pub fn has_tokenizer(assets: &Assets) -> bool {
    ["tokenizer.json", "tokenizer.model", "vocab.json"]
        .iter()
        .any(|name| assets.contains_key(*name))
}

/// The files of `over`, completed from `base`, without mixing two tokenizers.
pub fn overlay(mut base: Assets, over: Assets) -> Assets {
    if has_tokenizer(&over) {
        base.retain(|name, _| {
            !is_asset(name) || name == "config.json" || name == "generation_config.json"
        });
    }
    base.extend(over);
    base
}

/// Reads a local file, following symbolic links.
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>> {
    let context = || format!("cannot read {}", path.display());
    let metadata = path.metadata().with_context(context)?;
    if !metadata.is_file() || metadata.len() > MAX_BYTES {
        bail!("{} must be a file of at most {} MiB", path.display(), MAX_BYTES >> 20);
    }
    fs::read(path).with_context(context)
}

/// Replaces the assets at a path or URL.
pub fn write(folder: &Path, assets: Assets) -> Result<(), dcp::Error> {
    let dir = Dir::at(folder)?;
    for stale in list(&dir)?.iter().filter(|name| !assets.contains_key(*name)) {
        dir.remove(stale)?;
    }
    if assets.is_empty() {
        return Ok(());
    }
    dir.make()?;
    write_files(&dir, &Vec::from_iter(assets))?;
    dir.sync()
}

fn list(dir: &Dir) -> Result<Vec<String>, dcp::Error> {
    let mut names = match dir.list() {
        Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    if names.iter().any(|name| name == TEMPLATES) {
        names.extend(dir.join(TEMPLATES).list()?.iter().map(|name| format!("{TEMPLATES}/{name}")));
    }
    names.retain(|name| is_asset(name));
    Ok(names)
}

/// Sorts the file `last` to the end: on an object store, its presence marks a complete export.
#[must_use]
pub fn with_last(files: Assets, last: &str) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::from_iter(files);
    files.sort_by_key(|(name, _)| name == last);
    files
}
