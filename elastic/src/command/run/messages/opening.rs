//! The summary of model, data, batch and devices that `elastic run` prints at its start.

use anyhow::Result;
use common::{console, print::quoted};
use job::state::JobState;
use layouts::{mesh::Mesh, model::PRETRAINED};
use settings::{Config, value::Field};
use startup::cost;

use crate::{
    command::{counted, grouped, run::start::restart::Restart},
    launch::role,
};

/// Describes the job that this node has entered. The node may have left the job's keys out, and
/// `state` may be an old snapshot, so this says nothing about the job's progress.
pub(crate) fn summary(node: &Restart, state: &JobState) -> String {
    let mine = &node.resolved.config;
    let job = serde_json::from_str(&state.spec.config);
    let job = job.as_ref().unwrap_or(mine);
    let rows = [
        ("model", Some(model(job))),
        ("data", (!job.is_script()).then(|| node.data.clone())),
        ("batch", Some(batch(node, job, state))),
        ("steps", Some(grouped(state.spec.total_steps.0))),
        ("devices", Some(devices(mine, job, state))),
        ("watch", Some(format!("elastic status --dump-folder {}", quoted(&mine.job.dump_folder)))),
    ];
    let rows = rows.into_iter().filter_map(|(name, text)| Some(format!("  {name:<8} {}", text?)));
    Vec::from_iter(rows).join("\n")
}

fn model(job: &Config) -> String {
    let built_in = match job.model.flavor.0.as_str() {
        // The sizes come from other keys.
        PRETRAINED => job.model.name.0.clone(),
        _ if job.model.dim.is_some() => job.model.name.0.clone(),
        flavor => format!("{} {flavor}", job.model.name.0),
    };
    let script = job.trainer_argument("model").or(job.job.script.clone());
    let name = script.or(job.model.pretrained.clone()).unwrap_or(built_in);
    let Ok((all, trained)) = parameters(job) else { return name };
    let trained = match (trained == all, job.uses_lora()) {
        (_, true) => format!("{} trained in LoRA adapters", grouped(trained)),
        (true, _) => "all trained".into(),
        (false, _) => format!("{} trained", grouped(trained)),
    };
    format!("{name}: {} parameters, {trained}", grouped(all))
}

/// The model's parameters, and those that the optimizer updates.
fn parameters(job: &Config) -> Result<(u64, u64)> {
    if job.is_script() {
        return job.script_sizes().map(|sizes| (sizes.parameters, sizes.trained));
    }
    let trained = cost::model(job, Mesh::SOLO)?.run.model.parameters;
    Ok((job.footprint()?.parameters as u64, trained as u64))
}

fn batch(node: &Restart, job: &Config, state: &JobState) -> String {
    let size = |micro_batches: u32| {
        let samples = micro_batches as usize * job.micro_batch_size() as usize;
        match job.is_script() {
            true => counted(samples, "sample"),
            false => format!("{} of {} tokens", counted(samples, "sequence"), job.training.seq_len),
        }
    };
    let Some(micro_batches) = state.micro_batches else {
        return format!("micro-batches of {}; the job's first mesh decides how many", size(1));
    };
    let origin = if job.is_trainer_script() {
        "not packed".into()
    } else if job.is_script() {
        "set by the script".into()
    } else if let Some(examples) = job.sft.examples_per_step {
        format!("packed from {examples} examples on average (sft.examples_per_step)")
    } else if job.micro_batches().is_some() {
        "the value of training.global_batch_size".into()
    } else {
        let nodes = node.sized_for(state).unwrap_or("the ranks that the job started with".into());
        format!("sized for {nodes}; training.global_batch_size sets it")
    };
    format!("{}, {}", size(micro_batches), console::with_flags(&origin))
}

fn devices(mine: &Config, job: &Config, state: &JobState) -> String {
    let unit = if mine.uses_gpus() { "GPU" } else { "CPU worker" };
    let workers = counted(mine.elastic.nproc_per_node as usize, unit);
    let least = counted(state.spec.min_nodes as usize, "node");
    let has_precision = !job.is_script() || job.is_trainer_script();
    let backend = match (mine.uses_gpus(), has_precision) {
        (true, true) => format!(", {}, backend nccl", job.precision().text()),
        (true, false) => ", backend nccl".into(),
        (false, _) => String::new(),
    };
    match role().group() {
        Some(group) => {
            let nodes = counted(group.nodes as usize, "node");
            format!("{nodes} on this machine, with {workers} per node{backend}")
        }
        None => format!("{workers} on this node{backend}; training needs {least}"),
    }
}
