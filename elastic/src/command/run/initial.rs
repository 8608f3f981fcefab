//! What a new job starts from (`checkpoint.initial_load_path` and the keys beside it).
//!
//! The founder copies it into the job's own checkpoint folder and commits it there, so
//! that the job goes on from it as from any checkpoint of its own: on any mesh, verified,
//! and whatever becomes of the source.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use dcp::{
    Checkpoint, Dir, Dtype, FileDigest, Folder,
    convert::{
        Source, Tensor, cast,
        hugging_face::{Family, from_hf},
        to_dcp,
    },
    folder::{Commit, Record, stage_name},
};
use job::model::{Declaration, Shape};

use crate::{
    command::checkpoint::{Selected, is_model, newest},
    config::Config,
    hugging_face,
};

/// Copies what the job of this configuration starts from into a stage of `folder`.
pub(super) fn initial(config: &str, folder: &Folder) -> Result<Option<Commit>, String> {
    let config: Config = serde_json::from_str(config).map_err(|error| error.to_string())?;
    let Some(path) = source(&config, folder.root())? else { return Ok(None) };
    let commit = copy(&config, &path, folder)
        .map_err(|why| format!("the job cannot start from {}: {why}", path.display()))?;
    eprintln!("elastic: starting from {} at step {}", path.display(), commit.step);
    Ok(Some(commit))
}

/// The checkpoint that is meant; none when a job starts from initial weights.
fn source(config: &Config, own: &Path) -> Result<Option<PathBuf>, String> {
    let keys = &config.checkpoint;
    let step = u64::try_from(keys.load_step).ok();
    let folder = match (&keys.initial_load_path, &config.model.hf_assets_path) {
        (Some(path), _) => PathBuf::from(path),
        (None, Some(assets)) if keys.initial_load_in_hf => return Ok(Some(assets.into())),
        _ if step.is_some() => set_aside(own).ok_or_else(|| {
            format!(
                "checkpoint.load_step: there are no checkpoints of an earlier job next to {}",
                own.display()
            )
        })?,
        _ => return Ok(None),
    };
    match step {
        Some(step) => Ok(Some(folder.join(format!("step-{step}")))),
        None => newest(&folder).map(Some).map_err(|error| error.to_string()),
    }
}

/// Where `--fresh` moved the checkpoints of the job before.
fn set_aside(own: &Path) -> Option<PathBuf> {
    let moved = (1..).map(|n| own.with_extension(format!("old-{n}")));
    moved.take_while(|path| path.exists()).last()
}

fn copy(config: &Config, path: &Path, folder: &Folder) -> Result<Commit, String> {
    let checkpoint = Checkpoint::open(path).map_err(text)?;
    checkpoint.verify().map_err(text)?;
    if !config.checkpoint.initial_load_in_hf {
        let checkpoint = checkpoint.with_torchtitan_names().map_err(text)?;
        return stage(config, &checkpoint, folder);
    }
    let shape = config.shape()?;
    same_model(path, &shape)?;
    let family = Family::named(&shape.name, shape.n_heads as u64);
    let family = family.ok_or("this model has no mapping to Hugging Face parameter names")?;
    let renamed = from_hf(&checkpoint, family, shape.enable_weight_tying).map_err(text)?;
    stage(config, &renamed, folder)
}

/// Writes the parts that are wanted, as what was saved at their step.
fn stage(config: &Config, source: &dyn Source, folder: &Folder) -> Result<Commit, String> {
    let keys = &config.checkpoint;
    // The job's own state is taken whole.
    let model_only = keys.initial_load_model_only
        && (keys.initial_load_path.is_some() || keys.initial_load_in_hf);
    let left_out = |key: &str| {
        key.split('.')
            .next()
            .is_some_and(|part| keys.exclude_from_loading.0.iter().any(|o| o == part))
    };
    let keep = |key: &str| is_model(key) || !model_only && !left_out(key);
    let kept = Selected { source, keep: &keep };
    // A model that only the worker program knows is compared when it is loaded.
    if config.model.footprint.is_none() {
        check(&kept.tensors(), &config.shape()?)?;
    }
    let step = step(&kept)?;
    let name = stage_name(0, 0, step);
    let path = folder.stage(&name);
    // What an interrupted start left.
    let _ = fs::remove_dir_all(&path);
    to_dcp(&cast(&kept, Some(Dtype::F32)), &path, 1, &mut |_, _| {}).map_err(text)?;
    let dir = folder.stage_dir(&name);
    let names = dir.list().map_err(text)?;
    let files = names.iter().map(|name| FileDigest::of(&dir, name)).collect::<Result<_, _>>();
    let files = files.map_err(text)?;
    Ok(Commit { step, stage: name, era: 0, generation: 0, files, micro_batches: None })
}

/// The model's tensors are those of the shape.
fn check(tensors: &[Tensor], shape: &Shape) -> Result<(), String> {
    let model = tensors.iter().filter(|tensor| is_model(&tensor.fqn));
    let mut given: BTreeMap<&str, &[u64]> =
        model.map(|tensor| (tensor.fqn.as_str(), tensor.shape.as_slice())).collect();
    let outline = shape.outline().map_err(text)?;
    for Declaration { name, shape, tied, .. } in outline.parameters() {
        let needed: Vec<u64> = shape.iter().map(|size| *size as u64).collect();
        match given.remove(name.as_str()) {
            Some(shape) if shape == needed => {}
            // torchtitan saves both, and they are equal.
            None if tied.is_some() => {}
            Some(shape) => {
                return Err(format!(
                    "{name} has shape {shape:?} in the checkpoint, but the model needs {needed:?}"
                ));
            }
            None => return Err(format!("it has no {name}, which the model needs")),
        }
    }
    match given.first_key_value() {
        None => Ok(()),
        Some((name, _)) => Err(format!("it has {name}, which the model does not have")),
    }
}

/// Steps that were applied to it.
fn step(source: &dyn Source) -> Result<u64, String> {
    let objects = source.objects();
    let Some(step) = objects.iter().find(|object| object.fqn == "train_state.step") else {
        return Ok(0);
    };
    let value = source.value(step).map_err(text)?;
    let step = value.as_int().and_then(|step| u64::try_from(step).ok());
    step.ok_or_else(|| format!("train_state.step is {value:?}, not a count"))
}

/// A Hugging Face model says what it is, if it has its `config.json`.
fn same_model(path: &Path, shape: &Shape) -> Result<(), String> {
    let Ok(json) = fs::read(path.join("config.json")) else { return Ok(()) };
    let json = serde_json::from_slice(&json).map_err(|error| format!("config.json: {error}"))?;
    let other = hugging_face::differing(&json, shape)?;
    if other.is_empty() {
        return Ok(());
    }
    Err(format!("its model configuration differs; in the section model, set {}", other.join(", ")))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// `checkpoint.load_step` goes back within a job only when a new one is asked for; a job
/// that began so goes on.
pub(super) fn check_load_step(config: &Config) -> Result<(), String> {
    let keys = &config.checkpoint;
    let Ok(step) = u64::try_from(keys.load_step) else { return Ok(()) };
    if keys.initial_load_path.is_some() {
        return Ok(());
    }
    let folder = config.checkpoint_folder();
    let records = match folder.join("ledger").is_dir() {
        true => Folder::look(Dir::at(&folder).map_err(text)?).records().map_err(text)?,
        false => Vec::new(),
    };
    let began = |record: &(u64, Record)| matches!(record, (1, Record::Commit(first)) if (first.generation, first.step) == (0, step));
    if records.is_empty() || records.iter().any(began) {
        return Ok(());
    }
    Err(format!(
        "checkpoint.load_step = {step} would roll back an existing job: add --fresh, which keeps \
         the existing checkpoints, or load others with checkpoint.initial_load_path"
    ))
}
