//! `elastic plan` for a script that calls `elastic.fit`.

use config::Config;
use job::shares::Shares;
use serde_json::json;

use super::{bytes, grouped, plan_network::Network};
use crate::cli::PlanArgs;

pub(super) fn text(
    args: &PlanArgs,
    config: &Config,
    (network, ranks): (&Network, u32),
    as_json: bool,
) -> Result<String, String> {
    if args.svg {
        return Err("--svg needs a built-in model, not a script".into());
    }
    let mesh = network.mesh;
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
        ("gradient sums", cost.gradient * sums as f64),
        (if mesh.sharded { "gathered units" } else { "gradients" }, cost.working),
    ];
    let memory: f64 = parts.iter().map(|(_, part)| part).sum();
    let copies = f64::from(config.planned_copies(mesh).unwrap_or(0));
    let sent = cost.sent[0] * f64::from(turns) + cost.sent[1] + copies * cost.gradient;
    if as_json {
        let figures = json!({
            "parameters": sizes.parameters,
            "trained_parameters": sizes.trained,
            "units": sizes.units,
            "mesh": mesh,
            "micro_batches": total,
            "device_bytes_per_rank_without_activations": memory as u64,
            "peer_copy_bytes_per_rank": (copies * cost.copy()) as u64,
            "sent_bytes_per_step": sent as u64,
            "bytes_between_zones_per_step": network.between_zones() as u64,
            "checkpoint_bytes": cost.checkpoint as u64,
        });
        return Ok(format!("{figures:#}\n"));
    }
    let (size, mut out) = (|count: f64| bytes(count as u64), String::new());
    let mut line = |name: &str, value: String| out += &format!("{name:<28}{value}\n");
    let (all, trained) = (grouped(sizes.parameters), grouped(sizes.trained));
    line("model", format!("{all} parameters, {trained} trained"));
    let sharding = match sizes.units {
        0 => "none (pass shard=True to fit)".into(),
        units => format!("{units} units"),
    };
    line("sharding", sharding);
    line("mesh", format!("{mesh} = {} ranks, {} stand by", mesh.ranks(), ranks - mesh.ranks()));
    network.reason.iter().for_each(|reason| line("  auto", reason.clone()));
    let local = config.training.local_batch_size;
    line("global batch", format!("{total} micro-batches of {local}, at most {turns} per rank"));
    line("memory per rank", format!("{}, plus activations", size(memory)));
    parts.iter().for_each(|(name, part)| line(&format!("  {name}"), size(*part)));
    if copies > 0.0 {
        let memory = size(copies * cost.copy());
        line("peer copies", format!("{copies} per rank, {memory} of host memory"));
    }
    line("communication per step", format!("about {} sent by each rank", size(sent)));
    line("checkpoint", size(cost.checkpoint));
    for (name, value) in network.lines(config, cost.checkpoint, args.step_seconds) {
        line(name, value);
    }
    Ok(out)
}
