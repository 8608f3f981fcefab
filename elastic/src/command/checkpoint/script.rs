//! The commands for the results of scripts, which the crate [`script_export`] writes.

use std::path::{Path, PathBuf};

use dcp::{
    Checkpoint, Dir, Folder,
    convert::{Progress, Report},
};
use hub::{CONFIG_FILE, saved::Saved};
use script_export::{Description, Target};
use settings::{Config, schema::ExportDtype};
use startup::RESULT_FOLDER;

use super::{
    Error,
    convert::{chosen, dtype, opened},
    hugging_face::about,
};
use crate::command::checkpoint::args::ToHfArgs;

/// The description in the checkpoint that `path` stands for, if a script has saved one.
pub(in crate::command) fn described(path: &Path) -> Result<Option<Description>, Error> {
    let Ok(Saved::Checkpoint(path)) = Saved::at(path) else { return Ok(None) };
    let Ok(checkpoint) = Checkpoint::open(&path) else { return Ok(None) };
    Description::of(&checkpoint, &path).map_err(about(&path))
}

/// The `config.json` of the model or adapter in a folder, if the engine cannot run that model.
fn foreign_config(folder: &Path) -> Option<serde_json::Value> {
    let model = hub::peft::base(folder).unwrap_or(folder.to_owned());
    let config = hub::parse(&std::fs::read(model.join(CONFIG_FILE)).ok()?).ok()?;
    (config["model_type"].is_string() && hub::read(&model).is_err()).then_some(config)
}

/// `None` if the engine's export applies.
pub(super) fn to_peft(
    source: &Path,
    target: &Path,
    export_dtype: Option<ExportDtype>,
    progress: Progress<'_>,
) -> Result<Option<Report>, Error> {
    let Some(description) = described(source)? else { return Ok(None) };
    let (path, target) = (chosen(source)?, (target, export_dtype.map(dtype)));
    description.export_adapter(&opened(&path)?, target, progress).map(Some).map_err(about(&path))
}

/// `None` if the engine's export applies.
pub(super) fn to_hf(args: &ToHfArgs, progress: Progress<'_>) -> Result<Option<Report>, Error> {
    let target = Target {
        folder: &args.target,
        source: args.model.hf_assets_path.as_deref(),
        dtype: args.export_dtype.map(dtype),
        shard_bytes: args.max_shard_size,
    };
    if let Some(description) = described(&args.source)? {
        let path = chosen(&args.source)?;
        let report = description.export_model(opened(&path)?, &target, progress);
        return report.map(Some).map_err(about(&path));
    }
    let Saved::Model(folder) = Saved::at(&args.source)? else { return Ok(None) };
    let config = foreign_config(&folder);
    let is_movable = target.source.is_some() && hub::peft::base(&folder).is_none();
    if !hub::peft::is_adapter(&folder) || config.is_none() && !is_movable {
        return Ok(None);
    }
    match script_export::merge(&folder, &target, progress) {
        // The engine's merge can also resize or untie the embedding of a family that it knows.
        Err(error) if config.is_some_and(|config| hub::name(&config).is_ok()) => {
            let why = error.root_cause();
            eprintln!(
                "elastic: note: using the engine's merge, which keeps only the text model: {why}"
            );
            Ok(None)
        }
        report => report.map(Some).map_err(about(&folder)),
    }
}

/// If only transformers can run what is at `path`: a local folder to `load`, or a checkpoint and
/// the command that exports it.
pub(in crate::command) fn for_transformers(
    path: &Path,
) -> Result<Option<(&'static str, PathBuf)>, Error> {
    if let Ok(Saved::Model(folder)) = Saved::at(path) {
        return Ok(foreign_config(&folder).map(|_| ("load", folder)));
    }
    if let Some(result) = finished_result(path) {
        return Ok(Some(("load", result)));
    }
    let Some(description) = described(path)? else { return Ok(None) };
    let is_enough = description.is_adapter_enough(&opened(&chosen(path)?)?).map_err(about(path))?;
    Ok(Some((if is_enough { "to-peft" } else { "to-hf" }, path.to_owned())))
}

/// The local result of the fine-tune in a dump folder or a checkpoint folder, if it has finished.
fn finished_result(job: &Path) -> Option<PathBuf> {
    let folder = hub::saved::checkpoint_folder(job);
    let job = actors::agent::restart::previous(&Folder::look(Dir::at(&folder).ok()?))?;
    let is_script =
        serde_json::from_str(&job.config).is_ok_and(|it: Config| it.is_trainer_script());
    let result = folder.join(RESULT_FOLDER);
    (is_script && job.finished.is_some() && hub::weights::is_model(&result)).then_some(result)
}
