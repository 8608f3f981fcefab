//! Finds what would fail on a fleet's machines, or waste them, before any is rented.

use std::{collections::BTreeMap, path::Path, process::Stdio};

use common::print::{counted, quoted};
use config::{Config, python_module, schema::Device};
use serde::Deserialize;

use super::{Job, SpotArgs};
use crate::command::{
    init::REQUIREMENTS,
    plan::{InstanceType, Sizes},
    preflight,
};

/// `planned` is the fully loaded job.
pub(super) fn warnings(
    args: &SpotArgs,
    job: &Job,
    needs: Needs,
    planned: &Config,
    sizes: &Sizes,
) -> Vec<String> {
    let mut all =
        [access(args, job), packages_and_files(job, needs), gpus(args, job, planned)].concat();
    let min_nodes = planned.elastic.min_nodes;
    match sizes.fewest_nodes() {
        None if sizes.lacks_gpu_memory && planned.lora.dropout > 0.0 => all.push(
            "full batches do not fit with LoRA's dropout: set lora.dropout = 0, or \
             activation_checkpoint.mode = \"auto\""
                .into(),
        ),
        None => all.push("by the estimates above, the job fits no size: choose a larger machine".into()),
        Some(fewest) if fewest > min_nodes => all.push(format!(
            "the fleet starts at elastic.min_nodes = {min_nodes}, where the job does not fit: raise \
             it to {fewest}"
        )),
        Some(_) => {}
    }
    if let Some(fastest) = sizes.fastest().filter(|nodes| *nodes < planned.elastic.max_nodes) {
        all.push(format!(
            "the fleet grows to {} nodes, but is no faster than with {fastest}: lower its size",
            planned.elastic.max_nodes
        ));
    }
    if let Some(model) = job.config.model.pretrained.as_deref().map(Path::new)
        && model.is_dir()
        && job.config.checkpoint.initial_load_path.is_none()
        && !hub::weights::is_model(model)
    {
        all.push(format!("{} has no weights: give the model's name on the hub", model.display()));
    }
    if let Some((cap, hours)) = args.max_node_hours.zip(sizes.fewest_node_hours())
        && cap < hours
    {
        all.push(format!("--max-node-hours is {cap}, but the job needs about {hours:.1}"));
    }
    if planned.metrics.enable_tensorboard || planned.profiling.enable_profiling {
        all.push("TensorBoard files and traces are lost with their nodes".into());
    }
    all
}

/// The secrets that the nodes would lack.
fn access(args: &SpotArgs, job: &Job) -> Vec<String> {
    let lacks = |name: &str| !args.secret.iter().any(|secret| secret == name);
    let mut all = Vec::new();
    if lacks("HF_TOKEN") && lacks("HUGGING_FACE_HUB_TOKEN") {
        let advice = "export HF_TOKEN, and add --secret HF_TOKEN";
        let answers = Vec::from_iter(job.on_hub.iter().map(|name| (name, hub::needs_token(name))));
        let is_unknown = job.config.is_script() || answers.iter().any(|(_, it)| it.is_none());
        if let Some((name, _)) = answers.iter().find(|(_, it)| *it == Some(true)) {
            all.push(format!("{name} is gated or private, and the nodes get no token: {advice}"));
        } else if is_unknown && hub::has_token() {
            all.push(format!(
                "the nodes do not get this machine's token for the hub. For a gated or private \
                 model or dataset, {advice}"
            ));
        }
    }
    if job.config.metrics.enable_wandb && lacks("WANDB_API_KEY") {
        all.push("metrics.enable_wandb needs a key: add --secret WANDB_API_KEY".into());
    }
    all
}

/// What `_elastic.needs` finds in a script.
#[derive(Default, Deserialize)]
pub(super) struct Needs {
    /// The packages that it imports.
    pub(super) imports: Vec<String>,
    /// Those of them that the nodes would not install.
    packages: Vec<String>,
    /// The existing paths that it names or imports, each with the file that does so.
    paths: BTreeMap<String, String>,
}

fn packages_and_files(job: &Job, Needs { mut packages, paths, .. }: Needs) -> Vec<String> {
    let file = job.requirements.as_ref().map_or(REQUIREMENTS, |[here, _]| here);
    let requirements = std::fs::read_to_string(file).unwrap_or_default();
    let is_copied =
        |path: &str| job.files.iter().any(|it| Path::new(".").join(path).starts_with(it));
    let mut all = Vec::new();
    let metrics = &job.config.metrics;
    if metrics.enable_wandb
        && !requirements.contains("wandb")
        && !packages.contains(&"wandb".into())
    {
        packages.push("wandb".into());
    }
    if !packages.is_empty() {
        all.push(format!("the nodes would lack {}: add that to {file}", packages.join(", ")));
    }
    for (path, script) in paths {
        if path.starts_with('/') || path.starts_with("..") {
            all.push(format!(
                "{script} names {path}, which the nodes lack. If it reads that, it needs a \
                 relative path, and you must --include it from a folder that contains both"
            ));
        } else if !is_copied(&path) {
            all.push(format!(
                "{script} names {path}, which the nodes lack. If it reads that, add --include {}",
                quoted(&path)
            ));
        }
    }
    all
}

pub(super) fn needs(job: &Job) -> Option<Needs> {
    let config = &job.config;
    let requirements = job.requirements.as_ref().map_or(REQUIREMENTS, |[here, _]| here);
    let mut command = python_module("_elastic.needs");
    command.arg(config.job.script.as_ref()?).arg(requirements);
    command.args(shlex::split(&config.job.script_args).unwrap_or_default());
    serde_json::from_slice(&command.stderr(Stdio::inherit()).output().ok()?.stdout).ok()
}

/// The GPUs that are missing, or rented in vain.
fn gpus(args: &SpotArgs, job: &Job, planned: &Config) -> Vec<String> {
    let name = args.instance_type.as_deref().unwrap_or_default();
    let keys = &planned.elastic;
    let workers = keys.nproc_per_node;
    let mut all = Vec::new();
    let machine = InstanceType::named(name);
    if let Some((given, real)) = args.gpu.zip(machine).map(|(gpu, it)| (gpu.name, it.gpu.name))
        && given != real
    {
        all.push(format!("{name} has {real} GPUs, but the plan is for the {given}: remove --gpu"));
    }
    match machine.map(|it| it.gpus) {
        _ if job.config.elastic.device == Device::Cpu => {}
        Some(gpus) if gpus < workers => all.push(format!(
            "{name} has {}, but elastic.nproc_per_node = {workers}: add --nproc-per-node {gpus}",
            counted(gpus as usize, "GPU")
        )),
        Some(gpus) if gpus > workers => all.push(format!(
            "each node uses {workers} of its {gpus} GPUs: add --nproc-per-node {gpus}"
        )),
        None if workers == 1 => {
            all.push("each node uses one GPU: --nproc-per-node sets more".into())
        }
        _ => {}
    }
    let rented = keys.max_nodes.saturating_mul(workers);
    if planned.micro_batches().is_some()
        && let Ok(widest) = preflight::mesh(planned, u32::MAX)
        && widest.ranks() < rented
    {
        let remedy = match planned.training.local_batch_size {
            2.. if !job.config.is_script() => "lower training.local_batch_size",
            _ => "raise the batch size",
        };
        all.push(format!(
            "a step has micro-batches for at most {} of the {rented} GPUs: {remedy}, or rent fewer",
            widest.ranks()
        ));
    }
    all
}
