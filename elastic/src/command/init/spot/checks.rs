//! Finds what would fail on a fleet's machines, or waste them, before any is rented.

use std::{collections::BTreeMap, path::Path, process::Stdio};

use common::print::{counted, quoted};
use serde::Deserialize;
use settings::{Config, schema::Device};
use startup::python_module;

use super::{Job, SpotArgs};
use crate::command::{
    init::REQUIREMENTS,
    plan::{Input, Sizes},
    preflight,
};

/// Why the nodes would not train.
pub(super) fn failures(
    args: &SpotArgs,
    job: &Job,
    needs: Needs,
    planned: &Input,
    sizes: &Sizes,
) -> Vec<String> {
    let lacking = packages_and_files(args, job, needs);
    let mut all = [planned.data.refusals.clone(), secrets(args, job), lacking].concat();
    let keys = &planned.config.elastic;
    all.extend(unfit_size(&planned.config, sizes).filter(|_| sizes.fails_at_first()));
    if let Some(model) = job.config.model.pretrained.as_deref().map(Path::new)
        && model.is_dir()
        && job.config.checkpoint.initial_load_path.is_none()
        && !hub::weights::is_model(model)
    {
        all.push(format!("{} has no weights: give the model's name on the hub", model.display()));
    }
    if let Some(gpus) = args.machine().map(|it| it.gpus).filter(|it| *it < keys.nproc_per_node)
        && job.config.elastic.device != Device::Cpu
    {
        all.push(format!(
            "{} has {}, but elastic.nproc_per_node = {}: add --nproc-per-node {gpus}",
            args.instance_type.as_deref().unwrap_or_default(),
            counted(gpus as usize, "GPU"),
            keys.nproc_per_node
        ));
    }
    all
}

/// What may fail, or costs too much. `planned` is the fully loaded job.
pub(super) fn warnings(args: &SpotArgs, job: &Job, planned: &Config, sizes: &Sizes) -> Vec<String> {
    let mut all = gpus(args, job, planned);
    all.extend(unfit_size(planned, sizes));
    let is_unknown = |name: &String| hub::needs_token(name).is_none();
    if lacks_token(args)
        && hub::has_token()
        && (job.config.is_script() || job.on_hub.iter().any(is_unknown))
    {
        all.push(format!(
            "the nodes do not get this machine's token for the hub. For a gated or private model \
             or dataset, {TOKEN_ADVICE}"
        ));
    }
    if let Some(fastest) = sizes.fastest().filter(|nodes| *nodes < planned.elastic.max_nodes) {
        all.push(format!(
            "the fleet grows to {} nodes, but is no faster than with {fastest}: lower its size",
            planned.elastic.max_nodes
        ));
    }
    if let Some((cap, hours)) = args.max_node_hours.zip(sizes.node_hours().reduce(f64::min))
        && cap < hours
    {
        all.push(format!("--max-node-hours is {cap}, but the job needs about {hours:.1}"));
    }
    if planned.metrics.enable_tensorboard || planned.profiling.enable_profiling {
        all.push("TensorBoard files and traces are lost with their nodes".into());
    }
    all
}

/// What to change if the job does not fit the size at which the fleet starts.
fn unfit_size(planned: &Config, sizes: &Sizes) -> Option<String> {
    let min_nodes = planned.elastic.min_nodes;
    match sizes.fewest_nodes() {
        None if sizes.lacks_gpu_memory && planned.lora.dropout > 0.0 => Some(
            "full batches do not fit with LoRA's dropout: set lora.dropout = 0, or \
             activation_checkpoint.mode = \"auto\""
                .into(),
        ),
        None => {
            Some("by the estimates above, the job fits no size: choose a larger machine".into())
        }
        Some(fewest) => (fewest > min_nodes).then(|| {
            format!(
                "the fleet starts at elastic.min_nodes = {min_nodes}, where the job does not fit: \
                 raise it to {fewest}"
            )
        }),
    }
}

const TOKEN_ADVICE: &str = "export HF_TOKEN, and add --secret HF_TOKEN";

fn passes_any(args: &SpotArgs, variables: &[&str]) -> bool {
    args.secret.iter().any(|secret| variables.contains(&secret.as_str()))
}

fn lacks_token(args: &SpotArgs) -> bool {
    !passes_any(args, &["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"])
}

/// The secrets that the nodes would lack.
fn secrets(args: &SpotArgs, job: &Job) -> Vec<String> {
    let mut all = Vec::new();
    if lacks_token(args)
        && let Some(name) = job.on_hub.iter().find(|name| hub::needs_token(name) == Some(true))
    {
        all.push(format!("{name} is gated or private, and the nodes get no token: {TOKEN_ADVICE}"));
    }
    let metrics = &job.config.metrics;
    if metrics.enable_wandb && !passes_any(args, &["WANDB_API_KEY", "WANDB_MODE"]) {
        all.push("metrics.enable_wandb needs a key: add --secret WANDB_API_KEY".into());
    }
    if metrics.enable_mlflow && !passes_any(args, &["MLFLOW_TRACKING_URI"]) {
        all.push("metrics.enable_mlflow needs a server: add --secret MLFLOW_TRACKING_URI".into());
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

fn packages_and_files(
    args: &SpotArgs,
    job: &Job,
    Needs { mut packages, paths, .. }: Needs,
) -> Vec<String> {
    let file = job.requirements.as_ref().map_or(REQUIREMENTS, |[here, _]| here);
    let requirements = std::fs::read_to_string(file).unwrap_or_default().to_lowercase();
    let is_below = |name: &str, parent: &String| {
        Path::new(".").join(name).starts_with(Path::new(".").join(parent))
    };
    let is_needed = |name: &str| !args.without.iter().any(|other| is_below(name, other));
    let is_copied =
        |path: &str| !path.starts_with("..") && job.files.iter().any(|other| is_below(path, other));
    let mut all = Vec::new();
    packages.retain(|package| is_needed(package));
    if job.config.metrics.enable_wandb && !requirements.contains("wandb") {
        packages.retain(|package| package != "wandb");
        all.push(format!("the nodes would lack wandb, for metrics.enable_wandb: add it to {file}"));
    }
    if let Some(first) = packages.first() {
        all.push(format!(
            "the nodes would lack {}: add that to {file}. For one that is optional, add a flag \
             such as --without {first}",
            packages.join(", ")
        ));
    }
    for (path, script) in paths.iter().filter(|(path, _)| is_needed(path) && !is_copied(path)) {
        let word = quoted(path);
        let remedy = match path.starts_with('/') || path.starts_with("..") {
            true => "it needs a relative path, and you must --include it from a folder that contains both".into(),
            false => format!("add --include {word}"),
        };
        all.push(format!(
            "{script} names {path}, which the nodes lack. If it reads that, {remedy}. Otherwise, \
             add --without {word}"
        ));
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

/// The GPUs that are planned wrongly, or rented in vain.
fn gpus(args: &SpotArgs, job: &Job, planned: &Config) -> Vec<String> {
    let name = args.instance_type.as_deref().unwrap_or_default();
    let keys = &planned.elastic;
    let workers = keys.nproc_per_node;
    let mut all = Vec::new();
    let machine = args.machine();
    if let Some((given, real)) = args.gpu.zip(machine).map(|(gpu, it)| (gpu.name, it.gpu.name))
        && given != real
    {
        all.push(format!("{name} has {real} GPUs, but the plan is for the {given}: remove --gpu"));
    }
    match machine.map(|it| it.gpus) {
        _ if job.config.elastic.device == Device::Cpu => {}
        Some(gpus) if gpus > workers => all.push(format!(
            "each node uses {workers} of its {gpus} GPUs: add --nproc-per-node {gpus}"
        )),
        None if workers == 1 => {
            all.push("the plan is for one GPU on each node: --nproc-per-node sets more".into())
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
