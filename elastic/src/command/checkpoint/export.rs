//! The weights alone, when a job is finished (`checkpoint.last_save_model_only` and
//! `last_save_in_*`). The last checkpoint stays whole: the job can go on from it.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use actors::agent::restart::exclusively;
use anyhow::{Context, Result};
use common::{console, error::describe};
use dcp::{
    Digest, Dir, Folder,
    convert::{Source, cast, to_dcp},
};
use hub::{CONFIG_FILE, folders::move_aside};
use settings::{Config, value::Field};
use startup::earlier;

use super::{
    Error, FILE_BYTES, Lines, Selected,
    convert::{Inexact, dtype, opened},
    hugging_face::{Model, NO_FLAGS, ToLitgptArgs, to_hf, to_litgpt},
    is_model_key, lora, newest,
};
use crate::command::checkpoint::args::{HfModel, ToHfArgs};

/// What a job exports when it has finished.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Peft,
    HuggingFace,
    Litgpt,
    /// The trained parameters, which under LoRA are the adapters.
    Dcp,
    MergedDcp,
}

impl Format {
    pub(super) fn of(config: &Config) -> Option<Self> {
        let (keys, uses_lora, merge) = (&config.checkpoint, config.uses_lora(), config.lora.merge);
        if keys.last_save_in_hf {
            Some(if uses_lora && !merge { Self::Peft } else { Self::HuggingFace })
        } else if keys.last_save_in_litgpt {
            Some(Self::Litgpt)
        } else {
            keys.last_save_model_only.then_some(if uses_lora && merge {
                Self::MergedDcp
            } else {
                Self::Dcp
            })
        }
    }

    /// Its name in an export's stamp.
    fn name(self) -> &'static str {
        match self {
            Self::Peft | Self::HuggingFace => "hf",
            Self::Litgpt => "litgpt",
            Self::Dcp => "dcp",
            Self::MergedDcp => "dcp-merged",
        }
    }
}

/// [`export`], repeated after each outage of the checkpoint folder (STORE-1). Two failures in a row
/// on a folder that can be written have another cause.
pub(crate) fn export_patiently(config: &Config) -> Result<Option<PathBuf>> {
    let (folder, began) = (config.checkpoint_folder(), Instant::now());
    let seconds = config.elastic.storage_timeout_s;
    let is_failing = || began.elapsed().as_secs_f64() < seconds && Folder::open(&folder).is_err();
    let mut unexplained = false;
    loop {
        let error = match export(config) {
            Err(error) => error,
            exported => return exported,
        };
        if is_failing() {
            console::err(&format!(
                "elastic: {}; retrying for {seconds} s (elastic.storage_timeout_s)",
                describe(error)
            ));
            while is_failing() {
                std::thread::sleep(Duration::from_secs(1));
            }
            unexplained = false;
        } else if std::mem::replace(&mut unexplained, true) {
            return Err(error);
        }
    }
}

/// Writes what the configuration asks for beside the checkpoints, unless it is there.
fn export(mine: &Config) -> Result<Option<PathBuf>> {
    let folder = mine.checkpoint_folder();
    let asks = Format::of(mine).is_some();
    // A node that joined may have left the job's keys out.
    let config = match asks {
        true => Some(mine.clone()),
        false => earlier::recorded_job(&folder)
            .filter(|job| Format::of(job).is_some())
            .map(|job| mine.adopt(&job)),
    };
    let Some((config, format)) = config.as_ref().zip(config.as_ref().and_then(Format::of)) else {
        return Ok(None);
    };
    actors::breakpoint::Point::Exporting.pass();
    let work = || Ok(ensure(config, format, &folder, asks)?);
    // In a bucket an export is written in place, and each node that starts late attempts it.
    let exported =
        if dcp::storage::is_url(&folder) { locked(mine, work).flatten() } else { work() };
    exported.map(Some).context("cannot export the model weights")
}

/// With `replaces`, an export of another kind or of other weights makes way.
fn ensure(
    config: &Config,
    format: Format,
    folder: &Path,
    replaces: bool,
) -> Result<PathBuf, Error> {
    let (keys, root, last) = (&config.checkpoint, Dir::at(folder)?, newest(folder)?);
    let step = last.to_str().and_then(|path| path.rsplit('-').next()).unwrap_or_default();
    // torchtitan takes whatever has `step-N` in its name for a checkpoint.
    let name = format!("{}-{step}", if format == Format::Peft { "adapter" } else { "export" });
    let (dir, target) = (root.join(&name), root.path_of(&name));
    // It is written before the export, so a purge by age takes it before any of those files.
    let stamp = format!(".{name}.json");
    let wanted = serde_json::json!({
        "index_xxh128": Digest::of(&Dir::at(&last)?.read(".metadata", u64::MAX)?),
        "format": format.name(),
        "dtype": keys.export_dtype.text(),
    });
    let wanted = format!("{wanted:#}\n").into_bytes();
    let names = dir.list()?;
    let last_files = [CONFIG_FILE, lora::ADAPTER_CONFIG, ".metadata"];
    if names.iter().any(|name| last_files.contains(&name.as_str())) {
        let found = root.exists(&stamp)?.then(|| root.read(&stamp, 1 << 20)).transpose()?;
        if !replaces || found.as_ref() == Some(&wanted) {
            return Ok(target);
        }
        let aside = move_aside(&root, &name)?;
        console::err(&format!("elastic: the earlier export is kept in {}", aside.display()));
    } else if !names.is_empty() {
        // What an interrupted export or a purge left.
        root.remove(&name)?;
    }
    root.replace(&stamp, &wanted)?;
    let (export_dtype, lines) = (Some(keys.export_dtype), Lines::new("exporting the weights"));
    let progress = &mut |done, total| lines.set(done, total);
    let assets = config.model.hf_assets_path.as_ref().map(PathBuf::from);
    // The model's files would replace the job's own template.
    let hf_assets_path = assets.filter(|path| path.is_dir() && config.sft.chat_template.is_none());
    let (source, result) = (last, target.clone());
    match format {
        Format::Peft => lora::to_peft(&source, &target, export_dtype, Inexact::Warn, progress)?,
        Format::HuggingFace => {
            let model = HfModel { hf_assets_path, ..NO_FLAGS };
            let args = ToHfArgs {
                source,
                target,
                model,
                export_dtype,
                max_shard_size: FILE_BYTES,
                drop_expert_bias: false,
            };
            to_hf(&args, Inexact::Warn, progress)?
        }
        Format::Litgpt => {
            let drop_expert_bias = true;
            let args =
                ToLitgptArgs { source, target, hf_assets_path, export_dtype, drop_expert_bias };
            to_litgpt(&args, progress)?
        }
        Format::Dcp | Format::MergedDcp => {
            let whole: Box<dyn Source> = match format {
                Format::Dcp => Box::new(opened(&source)?),
                _ => Model::open(&source)?.weights,
            };
            let model = Selected { source: &*whole, keep: &is_model_key };
            to_dcp(&cast(&model, export_dtype.map(dtype)), &target, 1, progress)?
        }
    };
    Ok(result)
}

/// Runs `work` on the checkpoint folder while no other node does.
pub(in crate::command) fn locked<T: Send>(
    config: &Config,
    work: impl FnOnce() -> T + Send,
) -> Result<T> {
    let folder = Folder::look(Dir::at(&config.checkpoint_folder())?);
    let timeouts = config.timeouts()?;
    folder.dir().join("ledger").make()?;
    let locked = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime?.block_on(exclusively(&folder, &timeouts, work)).map_err(anyhow::Error::msg)
    };
    // The caller may be in a runtime already.
    std::thread::scope(|scope| scope.spawn(locked).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
