//! `elastic plan` for a script that calls `elastic.fit`.

use config::Config;
use job::shares::Shares;
use serde_json::json;

use super::{
    Planned, Table, size,
    summary::{self, Verdict},
};
use crate::{cli::PlanArgs, command::grouped};

pub(super) fn text(
    args: &PlanArgs,
    config: &Config,
    (planned, origin): (&Planned, &str),
    as_json: bool,
) -> Result<String, String> {
    if args.svg {
        return Err("--svg needs a built-in model, not a script".into());
    }
    let (layout, mesh) = (&planned.layout, planned.layout.mesh);
    let (sizes, total) = (config.script_sizes()?, config.micro_batches().unwrap_or(1));
    let (cost, turns) = (sizes.cost(mesh), total.div_ceil(mesh.ranks()));
    // The most partial sums of the reduction tree that a rank holds at once.
    let sums = if mesh.sharded {
        total.ilog2().max(1) as usize
    } else {
        let shares = Shares::even(total, mesh.ranks());
        let pieces = (0..shares.ranks()).map(|rank| shares.pieces(rank).len());
        pieces.max().unwrap_or(1).max(turns.ilog2() as usize)
    };
    let parts = [
        ("weights and optimizer", cost.state),
        (
            "gradient sums",
            cost.gradient * (sums as f64 * planned.costs.model.run.sum_bytes() / 4.0).max(1.0),
        ),
        (if mesh.sharded { "gathered units" } else { "gradients" }, cost.working),
    ];
    let memory: f64 = parts.iter().map(|(_, part)| part).sum();
    let copies = f64::from(layout.copies);
    let sent = layout.traffic.total() + copies * layout.gradient;
    let verdict = Verdict::of_bytes(planned, [memory; 2], ", plus the script's activations,");
    if as_json {
        let figures = json!({
            "fits": verdict.fits,
            "steps": config.training.steps,
            "gpu": planned.gpu.map(|gpu| gpu.name),
            "tolerance": layout.tolerance,
            "parameters": sizes.parameters,
            "trained_parameters": sizes.trained,
            "units": sizes.units,
            "mesh": mesh,
            "micro_batches": total,
            "device_bytes_per_rank_without_activations": memory as u64,
            "peer_copy_bytes_per_rank": (copies * cost.copy()) as u64,
            "sent_bytes_per_step": sent as u64,
            "bytes_between_nodes_per_step": layout.bytes_between_nodes() as u64,
            "bytes_between_zones_per_step": layout.bytes_between_zones() as u64,
            "checkpoint_bytes": cost.checkpoint as u64,
        });
        return Ok(format!("{figures:#}\n"));
    }
    let mut table = Table(summary::text(args, config, (planned, origin), &verdict));
    let (all, trained) = (grouped(sizes.parameters), grouped(sizes.trained));
    table.row("model", format!("{all} parameters, {trained} trained"));
    let sharding = match sizes.units {
        0 => "none (pass shard=True to fit)".into(),
        units => format!("{units} units"),
    };
    table.row("sharding", sharding);
    table.mesh(args, planned);
    let local = config.training.local_batch_size;
    table
        .row("global batch", format!("{total} micro-batches of {local}, at most {turns} per rank"));
    table.row("memory per rank", format!("{}, plus activations", size(memory)));
    parts.iter().for_each(|(name, part)| table.row(&format!("  {name}"), size(*part)));
    if copies > 0.0 {
        let memory = size(copies * cost.copy());
        table.row("peer copies", format!("{copies} per rank, {memory} of host memory"));
    }
    table.row("communication per step", format!("about {} sent by each rank", size(sent)));
    planned.bills(&mut table, config, cost.checkpoint, args.step_seconds);
    Ok(table.0)
}
