//! Finds the model, the checkpoint or the job that the settings name as a job's source.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use dcp::{Dir, Folder};
use hub::Files;
use settings::Config;

/// The configuration in the ledger of a checkpoint folder.
pub fn recorded_job(folder: &Path) -> Option<Config> {
    let folder = Folder::look(Dir::at(folder).ok()?);
    serde_json::from_value(actors::agent::restart::recorded_config(&folder)?).ok()
}

/// The model or the other job's checkpoint that the keys name; none for random weights. It
/// downloads the weights of `model.pretrained`.
pub fn initial_source(config: &Config) -> Result<Option<PathBuf>> {
    let keys = &config.checkpoint;
    if let (Some(name), None, true) =
        (&config.model.pretrained, &keys.initial_load_path, keys.initial_load_in_hf)
    {
        let folder = hub::locate(name, config.model.revision.as_deref(), Files::All);
        return folder.map(Some).with_context(|| format!("model.pretrained = {name:?}"));
    }
    match (&keys.initial_load_path, &config.model.hf_assets_path) {
        (Some(path), _) => checkpoint_in(config, Path::new(path)).map(Some),
        (None, Some(assets)) if keys.initial_load_in_hf => Ok(Some(assets.into())),
        _ if keys.load_step >= 0 => bail!(
            "checkpoint.load_step: there are no checkpoints of an earlier job with step-{} next \
             to {}",
            keys.load_step,
            config.checkpoint_folder().display()
        ),
        _ => Ok(None),
    }
}

/// The checkpoint that `checkpoint.load_step` selects in `source`, or else the newest.
pub(crate) fn checkpoint_in(config: &Config, source: &Path) -> Result<PathBuf> {
    match u64::try_from(config.checkpoint.load_step) {
        Ok(step) => Ok(hub::saved::checkpoint_folder(source).join(format!("step-{step}"))),
        Err(_) => Ok(hub::saved::newest(source)?),
    }
}
