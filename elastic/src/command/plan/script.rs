//! `elastic plan` for a script that calls `elastic.fit`.

use anyhow::Result;
use serde_json::json;
use settings::{Config, ScriptSizes};

use super::{Planned, Table, notice::NoticeEstimate, size, summary::Verdict};
use crate::{cli::PlanArgs, command::grouped};

/// An allowance for the host memory of Python, PyTorch, transformers and CUDA's libraries.
const PROCESS_BYTES: f64 = 3e9;

pub(super) fn figures(
    config: &Config,
    planned: &Planned,
    verdict: &Verdict,
) -> Result<serde_json::Value> {
    let layout = &planned.layout;
    let sizes = config.script_sizes()?;
    let total = config.micro_batches().unwrap_or(1);
    Ok(json!({
        "fits": verdict.fits,
        "steps": config.training.steps,
        "gpu": planned.gpu.map(|gpu| gpu.name),
        "tolerance": layout.tolerance,
        "parameters": sizes.parameters,
        "trained_parameters": sizes.trained,
        "units": sizes.units,
        "mesh": layout.mesh,
        "micro_batches": total,
        "micro_batches_per_round": layout.round,
        "device_bytes_per_rank_without_activations": layout.memory.total() as u64,
        "estimated_activation_bytes": sizes.activations,
        "estimated_host_bytes_per_rank": host_bytes(planned, &sizes).map(|bytes| bytes as u64),
        "peer_copy_bytes_per_rank": layout.copy_memory()[0] as u64,
        "sent_bytes_per_step": sent_bytes(planned) as u64,
        "bytes_between_nodes_per_step": layout.bytes_between_nodes() as u64,
        "bytes_between_zones_per_step": layout.bytes_between_zones() as u64,
        "checkpoint_bytes": planned.checkpoint_bytes() as u64,
        "estimated_step": planned.step().map(|step| json!({"seconds": step.total(), "is_rough": true})),
        "estimated_notice": NoticeEstimate::of(config, planned),
    }))
}

/// A GPU rank's host memory. It is known only for an `elastic.Pretrained`, which maps its files.
fn host_bytes(planned: &Planned, sizes: &ScriptSizes) -> Option<f64> {
    planned.gpu.and(sizes.activations)?;
    let layout = &planned.layout;
    // A checkpoint or a resharding takes the rank's state through host memory.
    Some(PROCESS_BYTES + layout.memory.optimizer + layout.copy_memory()[0])
}

fn sent_bytes(planned: &Planned) -> f64 {
    let layout = &planned.layout;
    layout.traffic.total() + f64::from(layout.copies) * layout.gradient
}

pub(super) fn text(args: &PlanArgs, config: &Config, planned: &Planned) -> Result<String> {
    let layout = &planned.layout;
    let sizes = config.script_sizes()?;
    let total = config.micro_batches().unwrap_or(1);
    let turns = total.div_ceil(layout.mesh.ranks());
    let parts = [
        ("weights and optimizer", layout.memory.optimizer),
        ("gradients", layout.memory.gradients),
        ("gathered units", layout.memory.weights),
    ];
    let memory = layout.memory.total();
    let [copy_memory, _while_resharding] = layout.copy_memory();
    let copies = f64::from(layout.copies);
    let sent = sent_bytes(planned);
    let mut table = Table::default();
    let (all, trained) = (grouped(sizes.parameters), grouped(sizes.trained));
    table.row("model", format!("{all} parameters, {trained} trained"));
    let generates = config.rollout_steps() > 0;
    let sharding = match sizes.units {
        0 if generates || sizes.activations.is_some() => "none".into(),
        0 => "none (pass shard=True in the script)".into(),
        units => format!("{units} units"),
    };
    table.row("sharding", sharding);
    table.mesh(args, planned);
    let local = config.training.local_batch_size;
    table
        .row("global batch", format!("{total} micro-batches of {local}, at most {turns} per rank"));
    table.row("memory per rank", format!("{}, plus activations", size(memory)));
    parts.into_iter().for_each(|(name, bytes)| table.part(name, bytes));
    if let Some(bytes) = sizes.activations {
        table.row("activations", format!("about {} for the longest example", size(bytes as f64)));
    }
    if generates {
        table.row("not included", "generation, and any reference, reward or teacher model");
    }
    if let Some(bytes) = host_bytes(planned, &sizes) {
        table.row("host memory per rank", format!("about {}", size(bytes)));
    }
    if layout.round > 1 {
        let round = layout.round;
        let peak = size(layout.peak.total());
        table.row(
            "rounds",
            format!(
                "up to {round} micro-batches; a rank then needs {peak} in all, plus activations"
            ),
        );
    }
    if copies > 0.0 {
        let memory = size(copy_memory);
        table.row("peer copies", format!("{copies} per rank, {memory} of host memory"));
    }
    table.row("communication per step", format!("about {} sent by each rank", size(sent)));
    let step = planned.step().map(|step| step.total());
    planned.bills(&mut table, config, args.step_seconds.or(step));
    if let Some((seconds, gpu)) = step.zip(planned.gpu) {
        table.row("estimated step time", format!("roughly {seconds:.2} s on {}s", gpu.name));
    }
    Ok(table.0)
}
