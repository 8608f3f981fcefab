//! The weights alone, when a job is finished (`checkpoint.last_save_model_only` and
//! `last_save_in_hf`). The last checkpoint stays whole: the job can go on from it.

use std::path::PathBuf;

use dcp::{
    Dir,
    convert::{cast, to_dcp},
};

use super::{
    Error, Selected,
    convert::{dtype, verified},
    hugging_face::to_hf,
    is_model, newest,
};
use crate::{
    cli::{HfModel, ToHfArgs},
    config::Config,
    hugging_face::CONFIG_FILE,
};

/// Bytes of a file of weights, as Hugging Face's programs cut them.
const FILE: u64 = 5_000_000_000;

/// Writes what the configuration asks for beside the checkpoints, unless it is there.
pub(crate) fn export(config: &Config) -> Result<Option<PathBuf>, String> {
    let keys = &config.checkpoint;
    if !keys.last_save_model_only && !keys.last_save_in_hf {
        return Ok(None);
    }
    let folder = config.checkpoint_folder();
    let work = || -> Result<PathBuf, Error> {
        let last = newest(&folder)?;
        let step = last.to_str().and_then(|path| path.rsplit('-').next()).unwrap_or_default();
        // torchtitan takes whatever has `step-N` in its name for a checkpoint.
        let target = folder.join(format!("export-{step}"));
        let dir = Dir::at(&target)?;
        if target.exists() || dir.exists(CONFIG_FILE)? || dir.exists(".metadata")? {
            return Ok(target);
        }
        if !dir.storage().renames() {
            // An object store keeps the files of an interrupted export.
            dir.remove("")?;
        }
        if keys.last_save_in_hf {
            let model = HfModel {
                heads: None,
                hf_assets_path: config
                    .model
                    .hf_assets_path
                    .as_ref()
                    .map(PathBuf::from)
                    .filter(|path| path.is_dir()),
                model_name: None,
                model_flavor: None,
            };
            let (source, export_dtype) = (last, Some(keys.export_dtype));
            let target = target.clone();
            let args = ToHfArgs { source, target, model, export_dtype, max_shard_size: FILE };
            to_hf(&args, &mut |_, _| {})?;
        } else {
            let whole = verified(&last)?;
            let model = Selected { source: &whole, keep: &is_model };
            to_dcp(&cast(&model, Some(dtype(keys.export_dtype))), &target, 1, &mut |_, _| {})?;
        }
        Ok(target)
    };
    work().map(Some).map_err(|error| format!("cannot export the model weights: {error}"))
}
