//! Fills the `[model]` keys from a Hugging Face model. The resolved configuration holds sizes and
//! a revision, so that neither workers nor the job's identity depend on a path or on the hub.
//!
//! `derive(key, value, from)` sets `key` unless it is set already (is in `origins`), and attributes
//! it to the key `from`. A *foreign* model is one that only a custom worker program knows.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use common::{error::describe, print::quoted};
use dcp::storage::is_url;
use hub::{CONFIG_FILE, Files, assets, is_commit, peft, weights};
use layouts::model::{Family, PRETRAINED, hugging_face::Pretrained};
use settings::{
    Config, Key, Scope,
    schema::KEYS,
    value::{Field, Value},
};

use crate::{
    Resolved,
    model::{self, config_json},
};

impl Resolved {
    /// Applies the flavor's attention mask, and warns of an export that will be inexact.
    pub(crate) fn complete_architecture(&mut self) -> Result<()> {
        let config = &self.config;
        // An invalid model is reported later.
        let Ok(shape) = config.shape() else { return Ok(()) };
        let Ok(family) = Family::named(&shape.name) else { return Ok(()) };
        // By default, a new job has no bias that its export would lose.
        let is_balanced = config.model.load_balance_coeff.is_some_and(|step| step > 0.0);
        let exports = config.checkpoint.last_save_in_hf || config.checkpoint.last_save_in_litgpt;
        if is_balanced && exports && !config.uses_lora() {
            self.notes.extend(weights::lost_bias_warning(family));
        }
        if family.block_causal.contains(&shape.flavor.as_str()) {
            let mask = Value::Text("block_causal".into());
            self.derive("model.attn_mask_type", &mask, "model.flavor")?;
        }
        Ok(())
    }
}

pub(crate) fn read(resolved: &mut Resolved) -> Result<()> {
    follow_paths(resolved)?;
    if resolved.config.dpo.enable {
        resolved.derive("sft.enable", &Value::Bool(true), "dpo.enable")?;
    }
    let Config { sft, .. } = &resolved.config;
    ensure!(
        sft.enable || !resolved.config.needs_trl(),
        "dpo.enable and sft.images need sft.enable"
    );
    if let Some(name) = resolved.config.model.pretrained.clone() {
        apply_model(resolved, &name).with_context(|| format!("model.pretrained = {name:?}"))?;
    } else {
        ensure!(resolved.config.model.revision.is_none(), "model.revision needs model.pretrained");
        ensure!(!resolved.config.needs_trl(), "dpo.enable and sft.images need model.pretrained");
        from_initial_checkpoint(resolved)?;
        fetch_assets(resolved);
    }
    start_from_export(resolved)?;
    keep_derived(resolved)?;
    resolved.complete_architecture()
}

/// Resolves paths that name a job, a checkpoint or a model's file to the folder of the model.
fn follow_paths(resolved: &mut Resolved) -> Result<()> {
    let text = |it: PathBuf| it.to_string_lossy().into_owned();
    // A checkpoint or a single file of safetensors can be loaded as it is.
    let is_part = |it: &&mut String| Path::new(it).is_file() && !it.ends_with(".safetensors");
    if let Some(name) = resolved.config.checkpoint.initial_load_path.as_mut().filter(is_part) {
        *name = hub::model_behind(name).ok().flatten().map_or_else(|| name.clone(), text);
    }
    if let Some(path) = &mut resolved.config.model.hf_assets_path {
        *path = assets_folder(path).into();
    }
    let job = resolved.config.model.pretrained.as_ref().and_then(|_| own_job(resolved));
    if let Some(name) = &mut resolved.config.model.pretrained {
        // An existing job keeps its model, whatever has become of the job that exported it.
        let kept = job.and_then(|job| job.model.pretrained).filter(|it| resolved_to(name, it));
        let behind = match kept {
            Some(kept) => Ok(Some(kept.into())),
            None => hub::model_behind(name),
        };
        let behind = behind.with_context(|| format!("model.pretrained = {name:?}"))?;
        *name = behind.map_or_else(|| name.clone(), text);
    }
    Ok(())
}

/// The folder that `model.hf_assets_path` means. Like `--tokenizer`, it may name the file in it.
#[must_use]
pub fn assets_folder(path: &str) -> &str {
    match path.strip_suffix(job_types::tokens::TOKENIZER_FILE).filter(|_| Path::new(path).is_file())
    {
        Some("") => ".",
        folder => folder.filter(|it| it.ends_with('/')).unwrap_or(path),
    }
}

/// Replaces a hub name in `model.hf_assets_path`, as `data prepare --tokenizer` takes one. It may
/// also be a missing folder, which a job with prepared data does not need, so a failure is a note.
fn fetch_assets(resolved: &mut Resolved) {
    let config = &mut resolved.config;
    // The weights would then be read from there, and only model.pretrained downloads those.
    let has_weights =
        config.checkpoint.initial_load_in_hf && config.checkpoint.initial_load_path.is_none();
    let is_wanted = |name: &&mut String| !has_weights && hub::is_bare_name(name);
    let Some(name) = config.model.hf_assets_path.as_mut().filter(is_wanted) else {
        return;
    };
    match hub::assets_folder(name) {
        Ok(folder) => *name = folder.display().to_string(),
        Err(error) => resolved
            .notes
            .push(format!("model.hf_assets_path = {name:?} is no folder: {}", describe(error))),
    }
}

/// The stored configuration of the job that is resumed or rolled back.
fn own_job(resolved: &Resolved) -> Option<Config> {
    resolved.start().own_job().cloned()
}

/// Whether [`hub::model_behind`] may once have resolved the path `given` to `model`.
fn resolved_to(given: &str, model: &str) -> bool {
    let (given, model) = (Path::new(given), Path::new(model));
    let name = model.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let step = ["export-", "adapter-"].into_iter().find_map(|kind| name.strip_prefix(kind));
    let is_export =
        |step| model.starts_with(given) || model.with_file_name(format!("step-{step}")) == given;
    step.is_some_and(is_export)
        || given.parent() == Some(model) && !given.is_dir() && given.extension().is_some()
}

/// The advice for a transformers model that no built-in family can express.
pub(crate) fn trainer_advice(model: &str, data: Option<&str>, from_scratch: bool) -> String {
    let data = data.map(|path| format!(" --data {}", quoted(path))).unwrap_or_default();
    let scratch = if from_scratch { " --from-scratch" } else { "" };
    format!(
        "`elastic init trainer --trainer {}{data}{scratch}` writes a script that trains this model \
         with elastic.hf",
        quoted(model)
    )
}

/// Recognizes a Hugging Face model, a LitGPT model or an adapter as what a new job starts from.
fn start_from_export(resolved: &mut Resolved) -> Result<()> {
    let config = resolved.config.clone();
    let Some(start) = initial_path(&config).filter(|it| weights::is_model(it)) else {
        return Ok(());
    };
    let keys = &config.checkpoint;
    if keys.initial_load_path.is_some() && !config.is_foreign() {
        let job = resolved.start().resumed_job().cloned();
        let job = job.filter(|job| job.checkpoint.initial_load_path == keys.initial_load_path);
        if job.is_none() {
            let from = "checkpoint.initial_load_path";
            resolved.derive("checkpoint.initial_load_in_hf", &Value::Bool(true), from)?;
        }
        if config.uses_lora()
            && let Ok(model) = hub::read(start)
        {
            train_added_rows(resolved, &model, job.as_ref())?;
        }
    }
    // Merge when continuing an adapter: no tool could find the base model of the new one.
    if peft::is_adapter(start) && config.uses_lora() && keys.last_save_in_hf {
        resolved.derive("lora.merge", &Value::Bool(true), "lora.r")?;
    }
    Ok(())
}

fn initial_path(config: &Config) -> Option<&Path> {
    config.checkpoint.initial_load_path.as_ref().or(config.model.pretrained.as_ref()).map(Path::new)
}

/// A LoRA job keeps the keys that followed from the local folder that it started from, even if that
/// is gone or the restart leaves it out.
fn keep_derived(resolved: &mut Resolved) -> Result<()> {
    let job = resolved.config.uses_lora().then(|| own_job(resolved)).flatten();
    let Some((job, start)) = job.as_ref().zip(job.as_ref().and_then(initial_path)) else {
        return Ok(());
    };
    let is_hub = job.checkpoint.initial_load_path.is_none()
        && job.model.revision.as_deref().is_some_and(is_commit);
    if is_hub || is_url(start) || !job.checkpoint.initial_load_in_hf {
        return Ok(());
    }
    let lacks_base = peft::is_adapter(start) || !weights::is_model(start);
    if job.lora.merge && lacks_base && resolved.config.checkpoint.last_save_in_hf {
        resolved.derive("lora.merge", &Value::Bool(true), "lora.r")?;
    }
    // `train_added_rows` derives an open range, such as `32000:`.
    let rows = job.lora.trainable_token_indices.clone().filter(|rows| rows.ends_with(':'));
    rows.map_or(Ok(()), |rows| {
        resolved.derive("lora.trainable_token_indices", &Value::Text(rows), "model.vocab_size")
    })
}

/// Under LoRA, trains the embedding rows that `model.vocab_size` adds. A `job` keeps its setting.
fn train_added_rows(
    resolved: &mut Resolved,
    model: &Pretrained,
    job: Option<&Config>,
) -> Result<()> {
    let config = &resolved.config;
    let known = model.shape.vocab_size;
    let grows = config.uses_lora() && config.shape().is_ok_and(|shape| shape.vocab_size > known);
    let rows =
        job.map_or(Some(format!("{known}:")), |job| job.lora.trainable_token_indices.clone());
    if grows && let Some(rows) = rows {
        resolved.derive("lora.trainable_token_indices", &Value::Text(rows), "model.vocab_size")?;
    }
    Ok(())
}

/// Derives the keys of the model `name`. An existing job of that model stays on its revision.
fn apply_model(resolved: &mut Resolved, name: &str) -> Result<()> {
    let asked = resolved.config.model.revision.clone();
    let is_resumed = resolved.start().resumed_job().is_some();
    let job = own_job(resolved).filter(|job| {
        job.model.pretrained.as_deref() == Some(name)
            // A rollback moves the job's copy aside, and only the hub keeps earlier revisions.
            && (is_resumed || job.model.revision.as_deref().is_some_and(is_commit))
            && (!asked.as_deref().is_some_and(is_commit) || asked == job.model.revision)
    });
    let pinned = job.as_ref().and_then(|job| job.model.revision.clone());
    if let (Some(asked), Some(pinned)) = (&asked, &pinned)
        && asked != pinned
    {
        resolved.notes.push(format!("model.revision = {asked:?}: the job stays at {pinned}"));
    }
    if let Some(pinned) = pinned.as_ref().filter(|it| asked.as_ref() != Some(it))
        && job.as_ref().is_some_and(|job| job.checkpoint.initial_load_in_hf)
        && weights::were_replaced(&hub::expand_home(name), pinned)
    {
        bail!(
            "it holds other weights than those that the job began with. To train them, {}. To \
             continue with the earlier ones, add --model.revision {pinned}",
            resolved.config.start_another()
        );
    }
    let copy = if pinned.is_some() && is_resumed { job_copy(&resolved.config)? } else { None };
    let folder = match copy {
        Some(folder) => folder,
        None => hub::locate(name, pinned.as_deref().or(asked.as_deref()), Files::Assets)?,
    };
    if resolved.config.needs_trl() {
        let kind = if resolved.config.dpo.enable { "DPO" } else { "images" };
        return without_engine(resolved, name, &folder, &format!("it has no {kind}"));
    }
    let model = match hub::read(&folder) {
        Ok(model) => model,
        Err(error) => return without_engine(resolved, name, &folder, &describe(error)),
    };
    if let Some(warning) = model::dropout_warning(&resolved.config, &model) {
        bail!("{warning}: add --model.disable_dropout to train without it");
    }

    let path = Value::Text(folder.to_string_lossy().into_owned());
    for (key, value) in
        [("model.flavor", Value::Text(PRETRAINED.into())), ("model.hf_assets_path", path)]
    {
        if resolved.origins.remove(key).is_some() && resolved.get(key) != value {
            resolved.notes.push(format!("{key} has no effect: model.pretrained replaces it"));
        }
        resolved.derive(key, &value, "model.pretrained")?;
    }
    derive_shape(resolved, &model, "model.pretrained")?;
    let padding_idx = model.padding_idx.map(|id| id as u64).to_value();
    resolved.derive("model.padding_idx", &padding_idx, "model.pretrained")?;
    check_overrides(resolved, &model)?;
    train_added_rows(resolved, &model, job.as_ref())?;
    let config = &resolved.config;
    let needs_merge = model.is_nested || model.shape.name == "gpt2";
    if needs_merge && config.uses_lora() && config.checkpoint.last_save_in_hf && !config.lora.merge
    {
        let note = "PEFT could not load adapters into this model, so lora.merge exports it whole";
        resolved.derive("lora.merge", &Value::Bool(true), "lora.r")?;
        resolved.notes.extend(resolved.config.lora.merge.then(|| note.into()));
    }

    let is_chosen = resolved.origins.contains_key("checkpoint.initial_load_in_hf");
    let config = &mut resolved.config;
    config.model.revision = pinned.or_else(|| Some(weights::revision(&folder)));
    if !is_chosen && !config.names_checkpoint() {
        config.checkpoint.initial_load_in_hf =
            job.is_none_or(|job| job.checkpoint.initial_load_in_hf);
    }
    Ok(())
}

/// Hands a fine-tune to the package's script, or else fails with the `reason` that the engine gave.
fn without_engine(resolved: &mut Resolved, name: &str, folder: &Path, reason: &str) -> Result<()> {
    let config = &resolved.config;
    let is_adapter = peft::is_adapter(folder);
    let files = match is_adapter && config.needs_trl() {
        true => peft::merged_assets(folder)?,
        false => assets::read(folder).unwrap_or_default(),
    };
    let model = files.get(CONFIG_FILE).and_then(|file| hub::parse(file).ok());
    let Some(model) = model.filter(|it| it["model_type"].is_string()) else {
        ensure!(!config.needs_trl(), "it has no {CONFIG_FILE} with a model_type");
        bail!("{reason}")
    };
    if is_adapter && !config.needs_trl() {
        bail!("{reason}. Merge this adapter with `elastic ckpt to-hf` first");
    }
    if config.sft.enable && config.elastic.worker_bin.is_none() {
        return resolved.use_trainer_script(folder, &model, reason.into());
    }
    let is_set = |key| resolved.origins.contains_key(key);
    let data = is_set("training.dataset_path").then_some(&*config.training.dataset_path);
    let is_random = is_set("checkpoint.initial_load_in_hf") && !config.loads_weights();
    bail!("{reason}. {}", trainer_advice(name, data, is_random))
}

/// A local folder with the job's copy of the model's assets, if it has one.
fn job_copy(config: &Config) -> Result<Option<PathBuf>> {
    let mut folder = config.checkpoint_folder().join(assets::FOLDER);
    if is_url(&folder) {
        let files = assets::read(&folder)?;
        folder = Path::new(&config.job.dump_folder).join(assets::FOLDER);
        assets::write(&folder, files)?;
    }
    Ok(folder.join(CONFIG_FILE).exists().then_some(folder))
}

fn derive_shape(resolved: &mut Resolved, model: &Pretrained, from: &str) -> Result<()> {
    resolved.derive("model.name", &model.shape.name.to_value(), from)?;
    let keys = config_json::essential_keys(model);
    keys.iter().try_for_each(|(key, value)| resolved.derive(&format!("model.{key}"), value, from))
}

/// Notes the sizes that the user overrides, as for a longer context. Refuses another family.
fn check_overrides(resolved: &mut Resolved, theirs: &Pretrained) -> Result<()> {
    let name = &resolved.config.model.name.0;
    if !config_json::same_type(name, &theirs.shape.name) {
        bail!("it is a {}, but model.name is {name:?}: leave that unset", theirs.shape.name);
    }
    let overridden = config_json::differences(theirs, &resolved.config.description()?).join(", ");
    if !overridden.is_empty() {
        resolved.notes.push(format!("the configuration overrides the model's {overridden}"));
    }
    Ok(())
}

/// Without a flavor, unset sizes come from the `config.json` of the initial checkpoint.
fn from_initial_checkpoint(resolved: &mut Resolved) -> Result<()> {
    let config = &resolved.config;
    let Some((from, folder)) = initial_folder(config) else { return Ok(()) };
    if resolved.origins.contains_key("model.flavor") || config.is_foreign() {
        return Ok(());
    }
    // An existing job keeps its sizes, whatever has become of the folder.
    if let Some(job) = own_job(resolved).filter(|job| initial_folder(job).is_some()) {
        let is_size = |key: &&Key| {
            key.section == "model" && key.scope == Scope::Identity && key.name != "attn_mask_type"
        };
        let mut sizes = KEYS.iter().filter(is_size);
        return sizes.try_for_each(|key| resolved.derive(&key.full_name(), &(key.get)(&job), from));
    }
    if !folder.join(CONFIG_FILE).exists() && !weights::is_model(&folder) {
        return Ok(());
    }
    let theirs = hub::read(&folder)?;
    if config.description().is_ok_and(|ours| config_json::conflicts(&theirs, &ours).is_empty()) {
        return Ok(());
    }
    resolved.derive("model.flavor", &Value::Text(PRETRAINED.into()), from)?;
    derive_shape(resolved, &theirs, from)
}

/// The key that names the initial checkpoint, and its value.
fn initial_folder(config: &Config) -> Option<(&'static str, PathBuf)> {
    match (&config.checkpoint.initial_load_path, &config.model.hf_assets_path) {
        (Some(path), _) => Some(("checkpoint.initial_load_path", path.into())),
        (None, Some(path)) if config.checkpoint.initial_load_in_hf => {
            Some(("model.hf_assets_path", path.into()))
        }
        _ => None,
    }
}
