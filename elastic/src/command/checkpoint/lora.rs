//! Exports the adapters of a LoRA job: merged into the frozen weights, or in PEFT's format.

mod names;
mod tokens;

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, anyhow};
use dcp::{
    Checkpoint, Dir, Dtype,
    convert::{self, Progress, Report, Source, Tensor, cast, to_safetensors, write_files},
};
use hub::{CONFIG_FILE, assets, is_commit, merged::Changes};
use serde_json::{Value, json};
use settings::{Config, schema::ExportDtype};
use startup::{earlier, model::BASE_FOLDER};

pub(super) use self::names::with_peft_names;
use super::{
    Error,
    convert::{Inexact, chosen, dtype, opened, verified},
    hugging_face::about,
    newest, whole as absolute_path,
};

/// Written last, so it marks an export as complete.
pub(super) const ADAPTER_CONFIG: &str = hub::peft::CONFIG_FILE;

fn tensor(fqn: &str, dtype: Dtype, shape: &[u64]) -> Tensor {
    Tensor { fqn: fqn.into(), path: vec![fqn.into()], dtype, shape: shape.into() }
}

pub(in crate::command) fn has_adapters(source: &dyn Source) -> bool {
    source.tensors().iter().any(|tensor| tensor.fqn.ends_with(".lora_A.weight"))
}

const NO_JOB: &str = "LoRA adapters can only be exported from within their job's checkpoint folder";

/// The model of the checkpoint at `path`, with any adapters merged in. An adapter on a tied output
/// head unties it in `job`.
pub(super) fn merged(
    checkpoint: Checkpoint,
    path: &Path,
    job: Option<&mut Config>,
) -> Result<Box<dyn Source>, Error> {
    if !has_adapters(&checkpoint) {
        return Ok(Box::new(checkpoint));
    }
    let job = job.context(NO_JOB).map_err(about(path))?;
    startup::model::check_lora_export(job, /* merged */ true).map_err(about(path))?;
    // Verify the small adapters now: the merge reads them without the conversion's checks.
    checkpoint.verify()?;
    let changes = Changes {
        adapters: Some(checkpoint),
        scale: (job.lora.alpha / f64::from(job.lora.r)) as f32,
        tokens: tokens::trained(job),
        is_tied: job.shape().map_err(about(path))?.enable_weight_tying,
        ..Changes::default()
    };
    if changes.head_rows().is_some() {
        job.model.enable_weight_tying = Some(false);
    }
    Ok(Box::new(changes.apply(Box::new(opened(&path.with_file_name(BASE_FOLDER))?))?))
}

/// Writes a folder for `PeftModel.from_pretrained`.
pub(super) fn to_peft(
    source: &Path,
    target: &Path,
    export_dtype: Option<ExportDtype>,
    inexact: Inexact,
    progress: Progress<'_>,
) -> Result<Report, Error> {
    if hub::peft::is_adapter(source) {
        return Err(about(source)(anyhow!(
            "it is a PEFT adapter already, and needs no conversion"
        )));
    }
    if let Some(report) = super::script::to_peft(source, target, export_dtype, progress)? {
        return Ok(report);
    }
    let path = chosen(source)?;
    let adapters = verified(&path)?;
    let path = absolute_path(&path).unwrap_or_else(|_| path.clone());
    let refused = about(&path);
    if !has_adapters(&adapters) {
        let is_of_peft = adapters.tensors().any(|tensor| tensor.fqn.contains(".lora_"));
        return Err(refused(anyhow!(match is_of_peft {
            true =>
                "it lacks PEFT's configuration, as averages and the checkpoints of 0.4.0 do: export a \
                 checkpoint that the job saves now",
            false => "it has no LoRA adapters: export it with `elastic ckpt to-hf`",
        })));
    }
    let job = path.parent().and_then(earlier::recorded_job).context(NO_JOB).map_err(&refused)?;
    startup::model::check_lora_export(&job, /* merged */ false).map_err(&refused)?;
    let cure = "merge them with `elastic ckpt to-hf`";
    if let Some(base) = base_model(&job).filter(|base| hub::peft::is_adapter(Path::new(base))) {
        let why = format!("the job trained on top of the adapter {base}, which PEFT does not load");
        inexact.report(&path, &why, cure)?;
    }
    let keys = &job.checkpoint;
    if let Some(start) = keys.initial_load_path.as_ref().filter(|_| !keys.initial_load_in_hf) {
        let earlier =
            newest(start.as_ref()).ok().and_then(|it| earlier::recorded_job(it.parent()?));
        if earlier.is_some_and(|it| !it.uses_lora() && !it.checkpoint.create_seed_checkpoint) {
            let why =
                format!("the adapters are for the weights of {start}, which PEFT does not load");
            inexact.report(&path, &why, cure)?;
        } else {
            let advice = "check that base_model_name_or_path has its frozen weights";
            common::console::err(&format!("elastic: note: the job started from {start}: {advice}"));
        }
    }
    let dir = Dir::at(target)?;
    if dir.list().is_ok_and(|names| !names.is_empty()) {
        return Err(convert::Error::Exists(target.to_owned()).into());
    }
    let mut files = assets::of_checkpoint(&path).map_err(&refused)?;
    super::hugging_face::add_prompt_format(&job, &mut files);
    // transformers would take the folder for a whole model.
    let base = files.remove(CONFIG_FILE).and_then(|file| hub::parse(&file).ok());
    if base.is_some_and(|it| {
        layouts::model::hugging_face::read(&it).is_ok_and(|model| model.is_nested)
    }) {
        return Err(refused(anyhow!(
            "PEFT would not find these layers in the multimodal model: merge the \
             adapters, with lora.merge or `elastic ckpt to-hf`"
        )));
    }
    let mut files = Vec::from_iter(files);
    let ids = tokens::trained(&job);
    // PEFT stores the embeddings of trained tokens whole, so they are read from the merged model.
    let merge = || merged(opened(&path)?, &path, Some(&mut job.clone()));
    let model = (!ids.is_empty()).then(merge).transpose()?;
    let report = with_peft_names(&job, &adapters, &path, |adapters, modules, rank| {
        let all = tokens::WithTokens { adapters, model, ids };
        let config = adapter_config(&job, modules, rank, all.indices());
        files.push((ADAPTER_CONFIG.into(), config.into_bytes()));
        let weights = cast(&all, export_dtype.map(dtype));
        Ok(to_safetensors(&weights, &target.join("adapter_model.safetensors"), progress)?)
    })?;
    write_files(&dir, &files)?;
    dir.sync()?;
    Ok(report)
}

fn base_model(job: &Config) -> Option<&String> {
    let (keys, model) = (&job.checkpoint, &job.model);
    let path = keys.initial_load_path.as_ref().filter(|_| keys.initial_load_in_hf);
    path.or(model.pretrained.as_ref()).or(model.hf_assets_path.as_ref())
}

fn adapter_config(job: &Config, modules: &[String], rank: u64, tokens: Value) -> String {
    // A short name would match the layers of routed experts too.
    let is_dense = startup::model::extensions(job).is_ok_and(|model| model.moe.is_none());
    let modules =
        modules.iter().map(|name| name.rsplit('.').next().filter(|_| is_dense).unwrap_or(name));
    let model = &job.model;
    // PEFT scales by alpha / rank, so alpha must grow with the rank of fused adapters.
    let alpha = job.lora.alpha * (rank / u64::from(job.lora.r)) as f64;
    let mut config = json!({
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base_model(job),
        "revision": model.revision.as_deref().filter(|revision| is_commit(revision)),
        "r": rank,
        "lora_alpha": if alpha.fract() == 0.0 { json!(alpha as u64) } else { json!(alpha) },
        "lora_dropout": job.lora.dropout,
        "target_modules": BTreeSet::from_iter(modules),
        "bias": "none",
        "inference_mode": true,
    });
    if !tokens.is_null() {
        config["trainable_token_indices"] = tokens;
    }
    format!("{config:#}\n")
}
