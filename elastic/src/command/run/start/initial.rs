//! What a new job starts from (`checkpoint.initial_load_path` and the keys beside it).
//!
//! The founder copies it into the job's own checkpoint folder and commits it there, so
//! that the job goes on from it as from any checkpoint of its own: on any mesh, verified,
//! and whatever becomes of the source. Only safetensors in a bucket stay where they are, as
//! [`RemoteWeights`].

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use common::{console, error::describe};
use dcp::{
    Checkpoint, Dir, Dtype, FileDigest, Folder,
    convert::{Source, Tensor, cast, to_dcp_with},
    folder::{Commit, live, stage_name},
};
use hub::{
    CONFIG_FILE,
    assets::{self, Assets},
    folders,
    saved::step_of,
    torchtitan, weights,
};
use layouts::model::{Declaration, Outline};
use settings::Config;
use startup::{
    Resolved, Start, earlier, import::RECIPE_ADVICE, model::RemoteWeights, model::config_json,
};

use super::{fresh, frozen};
use crate::command::checkpoint::{FILE_BYTES, Lines, Selected, has_adapters, is_model_key, locked};

/// Copies what the job of this configuration starts from into a stage of `folder`.
pub(crate) fn initial(config: &str, folder: &Folder) -> Result<Option<Commit>> {
    let config: Config = serde_json::from_str(config)?;
    let start = Start::read_initial(&config, folder)?;
    if let Start::Adopt(_) = start {
        if inherits(&config, folder)? {
            return Ok(None);
        }
        if let Some(step) = latest_step(folder.root()).filter(|_| config.checkpoint.enable) {
            let path = folder.step(step).display().to_string();
            let commit = adopt(&config, step, folder).map_err(|error| {
                let why = describe(error);
                anyhow!("the job cannot resume from {path}: {why}; move it away, or add --fresh")
            })?;
            keep_assets(&config, assets::read(&folder.root().join(assets::FOLDER))?, folder)?;
            console::err(&format!("elastic: resuming from {path}"));
            return with_batch(commit, &config, &start).map(Some);
        }
    }
    let keys = match &start {
        Start::Rollback(_) => config.for_own_state(),
        _ if frozen::is_stored(&config, folder)? => return Ok(None),
        _ if restarts_from_bucket(&config, folder)? => return Ok(None),
        _ => config.clone(),
    };
    let Some(path) = start.source(&config)? else {
        return keep_assets(&keys, Assets::new(), folder).map(|()| None);
    };
    if let Start::Rollback(_) = start {
        keep_best_model(&path, folder)?;
    }
    let commit = copy(&keys, &path, folder)
        .with_context(|| format!("the job cannot start from {}", path.display()))?;
    let commit = commit.map(|commit| with_batch(commit, &config, &start)).transpose()?;
    let step = commit.as_ref().map_or(0, |commit| commit.step);
    console::err(&format!("elastic: starting from {} at step {step}", path.display()));
    Ok(commit)
}

/// Takes a `Trainer`'s best model along from the folder that a rollback to `step` has set aside.
fn keep_best_model(step: &Path, folder: &Folder) -> Result<()> {
    let Some(earlier) = step.parent().filter(|_| !folder.is_bucket()) else { return Ok(()) };
    let Some(name) = folders::best_model(earlier) else { return Ok(()) };
    let model = earlier.join(&name);
    // Its name has the Trainer's step, which may count from another origin than the job's.
    let pointer = fs::read(model.join("elastic.json")).unwrap_or_default();
    let pointer: serde_json::Value = serde_json::from_slice(&pointer).unwrap_or_default();
    if pointer["step"].as_u64() <= step.file_name().and_then(|name| step_of(name.to_str()?)) {
        folders::upload(&model, folder.root(), &name, Duration::ZERO)?;
    }
    Ok(())
}

/// DATA-2: records the batch with which the job goes on from `commit`.
fn with_batch(commit: Commit, config: &Config, start: &Start) -> Result<Commit> {
    let step = commit.step;
    if step == 0 {
        return Ok(commit);
    }
    let micro_batches = config.micro_batches().or_else(|| start.micro_batches(config));
    // A script has a batch of its own.
    ensure!(micro_batches.is_some() || config.is_script(), Start::UNKNOWN_BATCH);
    if config.micro_batches().is_none()
        && let Some(warning) = start.batch_warning(config)
    {
        console::err(&format!("elastic: warning: {warning}"));
    }
    Ok(Commit { micro_batches, ..commit })
}

/// Whether the job exists, and has not saved since it started from weights in a bucket.
fn restarts_from_bucket(config: &Config, folder: &Folder) -> Result<bool> {
    if !config.checkpoint.initial_load_in_hf || earlier::recorded_job(folder.root()).is_none() {
        return Ok(false);
    }
    let Some(weights) = RemoteWeights::read(folder.dir())? else { return Ok(false) };
    weights.with(config, |_| ())?;
    console::err(&format!("elastic: starting from {} at step 0", weights.url().display()));
    Ok(true)
}

/// Downloads the weights that a new job starts from, while a signal can still interrupt that.
/// Returns whether it has any. `start` may read a bucket, so it is only called if that matters.
pub(crate) fn prefetch(config: &Config, start: impl FnOnce() -> Start) -> Result<bool> {
    let loads = config.model.pretrained.is_some() && config.checkpoint.initial_load_in_hf;
    let is_needed = loads && matches!(start(), Start::New);
    if is_needed {
        earlier::initial_source(config)?;
    }
    Ok(is_needed)
}

/// The assets and the frozen weights are as old as the job, so a purge by age takes them first.
pub(crate) fn replace_purged(mine: &Config) -> Result<()> {
    if !mine.uses_lora() && mine.model.hf_assets_path.is_none() {
        return Ok(());
    }
    let Some(job) = &earlier::recorded_job(&mine.checkpoint_folder()) else {
        return Ok(());
    };
    let folder = fresh::folder(mine)?;
    let has_assets = || folder.dir().join(assets::FOLDER).list().map(|names| !names.is_empty());
    let same_model = (&mine.model.pretrained, &mine.model.revision)
        == (&job.model.pretrained, &job.model.revision);
    let lacks_assets = || {
        same_model
            && mine.model.hf_assets_path.is_some()
            && matches!(has_assets(), Ok(false))
            && assets_with(mine, Assets::new()).is_ok_and(|files| !files.is_empty())
    };
    if !lacks_assets() && !frozen::is_lost(job, &folder) {
        return Ok(());
    }
    let replace = || {
        if lacks_assets() {
            keep_assets(mine, Assets::new(), &folder)?;
        }
        if !frozen::is_lost(job, &folder) {
            return Ok(());
        }
        store_frozen_again(job, &folder).map_err(|error| {
            let why = describe(error);
            let path = folder.root().join(startup::model::BASE_FOLDER);
            anyhow!(
                "the frozen weights in {} are gone, and cannot be copied again: {why}; restore \
                 that folder",
                path.display()
            )
        })
    };
    locked(mine, replace).flatten()
}

fn store_frozen_again(job: &Config, folder: &Folder) -> Result<()> {
    let (job, path) = Start::first_of(job, folder)?;
    with_weights(&job, &path, Verify::All, |source| {
        frozen::store(&job, source, &path, folder).map(drop)
    })
}

/// Whether the ledger has checkpoints without a job, whose record was lost. The new job continues
/// them, and verifies them as its own.
fn inherits(config: &Config, folder: &Folder) -> Result<bool> {
    let records = folder.history()?;
    let commits = live(&records);
    let open = |commit: &&Commit| match Checkpoint::open_in(folder.dir_of(commit)) {
        Err(error) if !error.is_unavailable() => None,
        opened => Some(opened.map(|checkpoint| (commit.step, checkpoint))),
    };
    let Some((step, checkpoint)) = commits.values().rev().find_map(open).transpose()? else {
        return Ok(false);
    };
    // A later one without digests is another program's, and is adopted.
    if latest_step(folder.root())
        .is_some_and(|latest| !commits.contains_key(&latest) && latest > step)
    {
        return Ok(false);
    }
    let path = folder.step(step).display().to_string();
    let fits = check_steps(config, step).and_then(|()| Start::check_adoption(config, step, folder));
    let fits = fits.and_then(|()| check_adopted(config, checkpoint, folder));
    fits.map_err(|error| {
        let why = describe(error);
        anyhow!("the job cannot resume from {path}: {why}; to start over, add --fresh")
    })?;
    keep_assets(config, assets::read(&folder.root().join(assets::FOLDER))?, folder)?;
    console::err(&format!(
        "elastic: resuming from {path}; the job's status file is lost, so only the model's shape \
         is checked against the configuration"
    ));
    Ok(true)
}

/// Stores the assets of the initial checkpoint and of `model.hf_assets_path` with the job.
fn keep_assets(config: &Config, files: Assets, folder: &Folder) -> Result<()> {
    Ok(assets::write(&folder.root().join(assets::FOLDER), assets_with(config, files)?)?)
}

fn assets_with(config: &Config, mut files: Assets) -> Result<Assets> {
    if let Some(path) = &config.model.hf_assets_path {
        files = assets::overlay(files, assets::read(Path::new(path))?);
    }
    files.extend(chat::custom_template(config)?);
    Ok(files)
}

/// The highest N of the `step-N` folders in a checkpoint folder.
fn latest_step(folder: &Path) -> Option<u64> {
    let names = fs::read_dir(folder).ok()?.flatten().map(|entry| entry.file_name());
    names.filter_map(|name| step_of(name.to_str()?)).max()
}

/// Verifies a `step-N` folder that came without its ledger, to commit it where it is (RES-1).
fn adopt(config: &Config, named: u64, folder: &Folder) -> Result<Commit> {
    Start::check_adoption(config, named, folder)?;
    let checkpoint = Checkpoint::open(&folder.step(named))?;
    checkpoint.verify()?;
    match step(&check_adopted(config, checkpoint, folder)?)? {
        step if step != named => bail!(
            "it has no training state of step {named} (checkpoint.initial_load_path loads weights \
             alone)"
        ),
        step => {
            let era = folder.next_era()?;
            let dir = Dir::at(&folder.step(step))?;
            let names = dir.list()?;
            let files: Result<_, _> = names.iter().map(|name| FileDigest::of(&dir, name)).collect();
            commit(config, era, step, files?)
        }
    }
}

fn check_adopted(config: &Config, checkpoint: Checkpoint, folder: &Folder) -> Result<Checkpoint> {
    if needs_split(config, &checkpoint) {
        bail!(
            "it has the keys of torchtitan 0.4.0, so a job in another output folder must copy \
                    it, with checkpoint.initial_load_path and initial_load_model_only = false"
        );
    }
    let checkpoint = checkpoint.with_torchtitan_names()?;
    check_model(&Source::tensors(&checkpoint), config)?;
    frozen::check_adopted(config, folder).map(|()| checkpoint)
}

fn check_steps(config: &Config, step: u64) -> Result<()> {
    if step > config.training.steps {
        let epochs = config.training.epochs.map(|epochs| format!(" (training.epochs = {epochs})"));
        let epochs = epochs.unwrap_or_default();
        bail!("step {step} is past training.steps = {}{epochs}", config.training.steps);
    }
    Ok(())
}

fn commit(config: &Config, era: u32, step: u64, files: Vec<FileDigest>) -> Result<Commit> {
    check_steps(config, step)?;
    let stage = stage_name(era, 0, step);
    Ok(Commit { step, stage, era, generation: 0, files, micro_batches: None })
}

/// Checks that what a new job starts from exists, before `--fresh` moves anything.
pub(crate) fn check_source(config: &Config, rollback: Option<&Path>) -> Result<()> {
    let path =
        rollback.map_or_else(|| earlier::initial_source(config), |path| Ok(Some(path.to_owned())));
    let Some(path) = path? else { return Ok(()) };
    let opened = match config.checkpoint.initial_load_in_hf && rollback.is_none() {
        true => weights::open(&path).map(drop),
        false => Checkpoint::open(&path).map(drop).map_err(Into::into),
    };
    opened.with_context(|| format!("the job cannot start from {}", path.display()))
}

/// The checks of [`copy`] that need only names and shapes. Returns what is not checked.
pub(crate) fn preview(resolved: &Resolved) -> Result<Option<String>> {
    let (config, keys) = (&resolved.config, &resolved.config.checkpoint);
    let assets = config.model.hf_assets_path.as_ref().filter(|_| keys.initial_load_in_hf);
    let Some(named) = keys.initial_load_path.as_ref().or(assets).map(Path::new) else {
        return Ok(None);
    };
    // A job that resumes or rolls back does not read them.
    if config.is_script() || !matches!(resolved.start(), Start::New | Start::Branch(_)) {
        return Ok(None);
    }
    // `initial_source` would download the weights of `model.pretrained`.
    let selects = keys.initial_load_path.is_some() && named.exists();
    let path =
        if selects { earlier::initial_source(config)? } else { None }.unwrap_or(named.into());
    if !named.exists() || keys.initial_load_in_hf && !weights::are_local(&path) {
        let name = keys.initial_load_path.as_ref().or(config.model.pretrained.as_ref()).or(assets);
        return Ok(
            name.map(|it| format!("the initial weights in {it}, which are not on this machine"))
        );
    }
    let check = |source: &dyn Source| {
        let is_trained =
            !config.uses_lora() || frozen::check_source(config, source, &path)?.is_some();
        is_trained.then(|| check_loaded(config, source)).transpose()
    };
    check_description(config, &path)
        .and_then(|()| with_weights(config, &path, Verify::Index, check))
        .with_context(|| format!("the job cannot start from {}", path.display()))?;
    Ok(None)
}

/// `None` if the model only becomes the frozen weights of new adapters, or the ranks read it.
fn copy(config: &Config, path: &Path, folder: &Folder) -> Result<Option<Commit>> {
    let files = assets::of_checkpoint(path)?;
    if config.is_script() {
        // Only the script knows its model, and its tensors keep their types.
        let checkpoint = Checkpoint::open(path)?;
        checkpoint.verify()?;
        keep_assets(config, files, folder)?;
        return write_stage(config, &checkpoint, step(&checkpoint)?, folder).map(Some);
    }
    check_description(config, path)?;
    if let Some(weights) = RemoteWeights::pin(config, path)? {
        startup::model::weights::names(config)?.check_head(&*hub::weights::open(path)?)?;
        weights.with(config, |source| check_model(&source.tensors(), config))??;
        keep_assets(config, files, folder)?;
        return weights.write(folder.dir()).map(|()| None);
    }
    RemoteWeights::remove(folder.dir())?;
    with_weights(config, path, Verify::All, |source| {
        frozen::check_tokens(config, source)?;
        keep_assets(config, files, folder)?;
        let is_trained = !config.uses_lora() || frozen::store(config, source, path, folder)?;
        is_trained.then(|| stage(config, source, folder)).transpose()
    })
}

/// Compares the `config.json` at `path`, if there is one, with the job's model.
fn check_description(config: &Config, path: &Path) -> Result<()> {
    let own = assets::read(path)?;
    // `model.pretrained` was checked when it was resolved, and its sizes may be overridden.
    let is_checked =
        config.model.pretrained.is_some() && config.checkpoint.initial_load_path.is_none();
    let json = own.get(CONFIG_FILE).filter(|_| !is_checked && !config.is_foreign());
    json.map_or(Ok(()), |json| same_model(json, config))
}

/// How much of a checkpoint is read when it is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verify {
    Index,
    All,
}

/// Opens the checkpoint or Hugging Face model at `path`, under this model's names.
fn with_weights<T>(
    config: &Config,
    path: &Path,
    verify: Verify,
    store: impl FnOnce(&dyn Source) -> Result<T>,
) -> Result<T> {
    if config.checkpoint.initial_load_in_hf {
        let model = weights::open(path)?;
        if verify == Verify::All {
            startup::model::weights::names(config)?.check_head(&*model)?;
        }
        startup::model::weights::with_imported(config, &*model, store)?
    } else {
        let checkpoint = Checkpoint::open(path)?;
        if verify == Verify::All {
            checkpoint.verify()?;
            if let Ok(names) = startup::model::weights::names(config) {
                names.check_head(&checkpoint)?;
            }
        }
        let loaded = Selected { source: &checkpoint, keep: &|key| is_loaded(config, key) };
        if needs_split(config, &loaded) {
            check_flavor(config)?;
            let split = torchtitan::split(&loaded, &startup::model::weights::names(config)?)?;
            return store(&startup::model::weights::fitted(&split, config)?);
        }
        let checkpoint = checkpoint.with_torchtitan_names()?;
        match has_adapters(&checkpoint) {
            true if !config.uses_lora() && !config.is_foreign() => bail!(
                "it holds only LoRA adapters: merge them with `elastic ckpt to-hf`, and start \
                     from that model"
            ),
            true => store(&checkpoint),
            false => store(&startup::model::weights::fitted(&checkpoint, config)?),
        }
    }
}

/// A custom model may have fused projections itself.
fn needs_split(config: &Config, source: &dyn Source) -> bool {
    !config.is_foreign() && !config.is_script() && torchtitan::is_fused(source)
}

/// torchtitan 0.4.0 changed these flavors in ways that no tensor shows.
fn check_flavor(config: &Config) -> Result<()> {
    let keys = &config.model;
    let is_stated = keys.norm_eps.is_some()
        && keys.score_func.is_some()
        && keys.route_norm.is_some()
        && keys.yarn_factor.is_some();
    if keys.name.0 != "deepseek_v3" || keys.pretrained.is_some() || is_stated {
        return Ok(());
    }
    bail!(
        "model.flavor = {:?} follows torchtitan 0.2.2, and 0.4.0's DeepSeek differs: set \
         model.norm_eps, score_func, route_norm and yarn_factor, or {RECIPE_ADVICE}",
        keys.flavor.0
    )
}

/// Writes the parts that are wanted, as what was saved at their step.
fn stage(config: &Config, source: &dyn Source, folder: &Folder) -> Result<Commit> {
    let step = check_loaded(config, source)?;
    let kept = Selected { source, keep: &|key| is_loaded(config, key) };
    write_stage(config, &cast(&kept, Some(Dtype::F32)), step, folder)
}

fn write_stage(config: &Config, source: &dyn Source, step: u64, folder: &Folder) -> Result<Commit> {
    let era = folder.next_era()?;
    let name = stage_name(era, 0, step);
    let path = folder.stage(&name);
    // What an interrupted start left.
    let _ = folder.stage_dir(&name).remove("");
    write_dcp(source, &path, &[])?;
    commit(config, era, step, folder.staged_files(&name)?)
}

/// Whether a new job takes this key of its initial checkpoint.
fn is_loaded(config: &Config, key: &str) -> bool {
    is_model_key(key) || config.loads_part(key.split('.').next().unwrap_or_default())
}

/// Checks the parts that are wanted, and returns their step.
fn check_loaded(config: &Config, source: &dyn Source) -> Result<u64> {
    let kept = Selected { source, keep: &|key| is_loaded(config, key) };
    check_model(&kept.tensors(), config)?;
    let step = step(&kept)?;
    let keys = &config.checkpoint;
    if step == 0 && keys.initial_load_path.is_some() && !keys.initial_load_model_only {
        console::err(
            "elastic: note: checkpoint.initial_load_model_only = false, but no step is loaded: \
             training starts at step 0",
        );
    }
    check_steps(config, step).map(|()| step)
}

/// Writes a checkpoint with `extra` files, and reports progress if that takes long.
pub(crate) fn write_dcp(
    weights: &dyn Source,
    path: &Path,
    extra: &[(String, Vec<u8>)],
) -> Result<()> {
    let files = weights.tensors().iter().map(Tensor::bytes).sum::<u64>().div_ceil(FILE_BYTES);
    let lines = Lines::new("writing the initial checkpoint");
    let mut progress = |done, total| lines.set(done, total);
    to_dcp_with(weights, path, files as u32, extra, &mut progress)?;
    Ok(())
}

/// A model that only the worker program knows is compared when it is loaded.
fn check_model(tensors: &[Tensor], config: &Config) -> Result<()> {
    if config.model.footprint.is_some() || config.elastic.worker_bin.is_some() {
        return Ok(());
    }
    check(tensors, &startup::model::trained_outline(config)?)
}

/// The model's tensors are those of the outline.
pub(crate) fn check(tensors: &[Tensor], outline: &Outline) -> Result<()> {
    let model = tensors.iter().filter(|tensor| is_model_key(&tensor.fqn));
    let mut given: BTreeMap<&str, &[u64]> =
        model.map(|tensor| (tensor.fqn.as_str(), tensor.shape.as_slice())).collect();
    for Declaration { name, shape, tied, .. } in outline.parameters() {
        let needed: Vec<u64> = shape.iter().map(|size| *size as u64).collect();
        match given.remove(name.as_str()) {
            Some(shape) if shape == needed => {}
            // torchtitan saves both, and they are equal.
            None if tied.is_some() => {}
            Some(shape) => bail!(
                "{name} has shape {shape:?} in the checkpoint, but the model needs {needed:?}"
            ),
            None => bail!("it has no {name}, which the model needs"),
        }
    }
    match given.first_key_value() {
        None => Ok(()),
        Some((name, _)) => bail!("it has {name}, which the model does not have"),
    }
}

/// Steps that were applied to it.
fn step(source: &dyn Source) -> Result<u64> {
    let objects = source.objects();
    let Some(step) = objects.iter().find(|object| object.fqn == "train_state.step") else {
        return Ok(0);
    };
    let value = source.value(step)?;
    let step = value.as_int().and_then(|step| u64::try_from(step).ok());
    step.with_context(|| format!("train_state.step is {value:?}, not a count"))
}

/// A Hugging Face model says what it is, if it has its `config.json`.
fn same_model(json: &[u8], config: &Config) -> Result<()> {
    let model = hub::parse(json)
        .and_then(|json| layouts::model::hugging_face::read(&json).map_err(anyhow::Error::msg));
    let mut model = model.context(CONFIG_FILE)?;
    let (rows, wanted) = (&mut model.shape.vocab_size, config.model.vocab_size.unwrap_or(0));
    if *rows < wanted as usize {
        console::err(&format!(
            "elastic: note: the vocabulary grows from {rows} to {wanted} tokens"
        ));
        *rows = wanted as usize;
    }
    if config.checkpoint.initial_load_in_hf
        && let Some(why) = startup::model::dropout_warning(config, &model)
    {
        bail!("{why}: add --model.disable_dropout to train without it");
    }
    let other = config_json::conflicts(&model, &config.description()?);
    if other.is_empty() {
        return Ok(());
    }
    bail!("its model configuration differs; in the section model, set {}", other.join(", "))
}
