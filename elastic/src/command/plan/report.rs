//! The table and the JSON of `elastic plan` for a built-in model. A rank's `turns` are the
//! micro-batches that it runs in a step, and a `round` is a group of them that runs together.

use layouts::estimate::{best_interval, goodput, tree_cost};
use serde_json::json;
use settings::{Config, value::Field};
use startup::{cost, machine::memory_parts};

use super::{
    Planned, Table,
    cluster::seconds_between_saves,
    notice::NoticeEstimate,
    size,
    summary::{Verdict, steps},
};
use crate::{cli::PlanArgs, command::grouped};

pub(super) fn figures(
    args: &PlanArgs,
    config: &Config,
    planned: &Planned,
    verdict: &Verdict,
) -> serde_json::Value {
    let (layout, run) = (&planned.layout, &planned.costs.model.run);
    let mesh = layout.mesh;
    let step = planned.step().map(|step| {
        let [zones, saved] = planned.per_hour(config, step.total());
        json!({
            "seconds": step.total(),
            "tokens_per_s_per_gpu": planned.tokens_per_s_per_gpu(step.total()),
            "parts": step,
            "rates": planned.costs.machine.rates,
            "bytes_between_zones_per_hour": zones as u64,
            "checkpoint_bytes_per_hour": saved as u64,
        })
    });
    let model = config.footprint().unwrap_or_else(|_| run.model.clone());
    json!({
        "fits": verdict.fits,
        "steps": steps(config),
        "standby_ranks": args.nodes * args.gpus_per_node - mesh.ranks(),
        "gpu": planned.gpu.map(|gpu| gpu.name),
        "tolerance": layout.tolerance,
        "parameters": model.parameters,
        "layers": model.layers,
        "mesh": mesh,
        "micro_batches": run.micro_batches,
        "micro_batches_per_round": layout.round,
        "recomputes_activations": layout.recomputes,
        "device_bytes_per_rank": layout.peak.total() as u64,
        "nccl_bytes_per_rank": config.uses_gpus().then(|| startup::machine::nccl_bytes(config, mesh) as u64),
        "sent_bytes_per_step": layout.traffic.total() as u64,
        "bytes_between_nodes_per_step": layout.bytes_between_nodes() as u64,
        "bytes_between_zones_per_step": layout.bytes_between_zones() as u64,
        "pipeline_bubble": run.bubble(mesh),
        "checkpoint_bytes": run.checkpoint_bytes() as u64,
        "estimated_step": step,
        "estimated_notice": NoticeEstimate::of(config, planned),
    })
}

pub(super) fn text(args: &PlanArgs, config: &Config, planned: &Planned) -> String {
    let mut table = Table::default();
    model_rows(&mut table, config, planned);
    table.mesh(args, planned);
    batch_rows(&mut table, planned);
    memory_rows(&mut table, config, planned);
    traffic_rows(&mut table, config, planned);
    peer_copy_rows(&mut table, config, planned);
    step_rows(&mut table, args, config, planned);
    goodput_rows(&mut table, args, config, planned);
    table.0 + &notes(config, planned)
}

fn model_rows(table: &mut Table, config: &Config, planned: &Planned) {
    let model = &planned.costs.model;
    let run = &model.run;
    let mesh = planned.layout.mesh;
    let parameters = config.footprint().map_or(0, |model| model.parameters);
    table.row("model", format!("{} parameters", grouped(parameters as u64)));
    if let Some(text) = cost::describe_experts(config) {
        table.row("experts", text);
    }
    if let Some(frozen) = &model.frozen {
        table.row("LoRA adapters", format!("{} parameters", grouped(run.model.parameters as u64)));
        let total = size(4.0 * frozen.run.model.parameters as f64);
        let shard = size(model.frozen_shard(mesh));
        table.row("frozen weights", format!("{total}, {shard} per rank"));
    }
    let backend = if config.uses_gpus() { ", backend nccl" } else { "" };
    table.row("device", format!("{}{backend}", config.elastic.device.text()));
}

fn batch_rows(table: &mut Table, planned: &Planned) {
    let run = &planned.costs.model.run;
    let layout = &planned.layout;
    let mesh = layout.mesh;
    let global = u64::from(run.micro_batches) * u64::from(run.local_batch);
    table.row(
        "global batch",
        format!(
            "{global} sequences = {} micro-batches of {}, {} per {}",
            run.micro_batches,
            run.local_batch,
            run.turns(mesh),
            if mesh.stages > 1 { "pipeline" } else { "rank" }
        ),
    );
    if let Some(lengths) = &planned.lengths {
        let slowest = lengths.fill(run.turns(mesh), mesh.degree()).length;
        table.row(
            "  tokens of a sequence",
            format!(
                "{:.0} on average, {:.0} with the padding that is computed, and {slowest:.0} on \
                 average on a step's slowest rank",
                lengths.useful(),
                lengths.computed(),
            ),
        );
    }
    let shards_gradients = run.sharding.cuts_gradients() && mesh.cuts() > 1;
    if shards_gradients && run.turns(mesh) > 1 {
        let text = format!("up to {} (parallelism.fsdp_max_micro_batches)", layout.round);
        table.row("  run together", text);
    }
    if run.reshards && !layout.reshards {
        table.row("  weights", "stay gathered during a step, as under ZeRO-2");
    }
    if planned.costs.model.auto_recompute {
        let choice = if layout.recomputes { "are recomputed" } else { "fit, and are kept" };
        table.row("  activations", format!("{choice} (activation_checkpoint.mode = auto)"));
    }
}

fn memory_rows(table: &mut Table, config: &Config, planned: &Planned) {
    let model = &planned.costs.model;
    let mesh = planned.layout.mesh;
    let state = size(model.run.state_bytes(mesh));
    let text = format!("{state} per rank: weights, gradients and optimizer state in float32");
    table.row("training state", text);
    let memory = planned.layout.peak;
    if config.uses_gpus() {
        table.breakdown("GPU memory per rank", &memory_parts(memory));
        table.breakdown("host memory per rank", &model.host_parts(mesh));
        table.row(
            "NCCL's GPU buffers",
            format!("about {} per rank", size(startup::machine::nccl_bytes(config, mesh))),
        );
    } else {
        table.breakdown("host memory per rank", &memory_parts(memory));
    }
}

fn traffic_rows(table: &mut Table, config: &Config, planned: &Planned) {
    let run = &planned.costs.model.run;
    let mesh = planned.layout.mesh;
    let traffic = planned.layout.traffic;
    let sent = size(traffic.total());
    table.row("communication per step", format!("{sent} sent by the busiest rank"));
    table.part("intra-node", traffic.total() - traffic.to_other_nodes);
    table.part("inter-node", traffic.to_other_nodes);
    table.part("weight all-gather", traffic.gather);
    table.part("gradient reduction (DP)", traffic.reduce);
    table.part("replica all-reduce (HSDP)", traffic.replicas);
    table.part("pipeline parallel (PP)", traffic.pipeline);
    table.part("context parallel (CP)", traffic.context);
    let has_experts = config.expert_batches() > 1;
    let tensor = if has_experts { "expert parallel (EP)" } else { "tensor parallel (TP)" };
    table.part(tensor, traffic.tensor);
    if !run.sharding.cuts_gradients() && !cost::gpu_options(config).fast_reduction {
        let cost = tree_cost(run.micro_batches, mesh.degree());
        table.row("  ordered reduction", format!("{cost:.2} times the bytes of a ring all-reduce"));
    }
}

fn peer_copy_rows(table: &mut Table, config: &Config, planned: &Planned) {
    let layout = &planned.layout;
    if layout.copies > 0 {
        let key = config.elastic.peer_copies.text();
        let copies = layout.copies;
        let [memory, peak] = layout.copy_memory().map(size);
        let sent = size(f64::from(copies) * layout.gradient);
        let text =
            format!("{copies} per rank (elastic.peer_copies = {key}), in addition to the above");
        table.row("peer copies", text);
        table.row("  host memory per rank", format!("{memory}, {peak} while resharding"));
        table.row("  inter-node per step", format!("{sent} sent by each rank"));
    }
    let copies = if layout.copies > 0 { ", with peer copies" } else { "" };
    let sent = size(layout.bytes_between_nodes());
    table.row("on a node's network link", format!("{sent} per step{copies}"));
}

fn step_rows(table: &mut Table, args: &PlanArgs, config: &Config, planned: &Planned) {
    let run = &planned.costs.model.run;
    let mesh = planned.layout.mesh;
    if mesh.stages > 1 {
        table.row("pipeline bubble", format!("{:.1} %", 100.0 * run.bubble(mesh)));
    }
    let step = planned.step();
    let seconds = args.step_seconds.or(step.map(|step| step.total()));
    planned.bills(table, config, seconds);
    if let Some((step, gpu)) = step.zip(planned.gpu) {
        let seconds = step.total();
        let rate = grouped(planned.tokens_per_s_per_gpu(seconds) as u64);
        table.row(
            "estimated step time",
            format!("{seconds:.3} s on {}s, {rate} tokens/s per GPU", gpu.name),
        );
        for (name, seconds) in step.parts().into_iter().filter(|(_, seconds)| *seconds > 0.0) {
            table.row(&format!("  {name}"), format!("{seconds:.3} s"));
        }
    }
}

fn goodput_rows(table: &mut Table, args: &PlanArgs, config: &Config, planned: &Planned) {
    let Some(step) = args.step_seconds else { return };
    let run = &planned.costs.model.run;
    let layout = &planned.layout;
    let mtbf = 3600.0 / (args.failures_per_node_hour * f64::from(args.nodes)).max(1e-12);
    let recovery = args.recovery_seconds.unwrap_or(config.elastic.failure_budget_ms as f64 / 1e3);
    let interval = seconds_between_saves(config, step);
    let nodes = layout.order.len();
    let from_memory = layout.tolerance.nodes > 0 || (nodes == 1 && run.survives_live(layout.mesh));
    let redo = if from_memory { step } else { interval };
    let share = goodput(mtbf, recovery, redo, args.save_seconds, interval);
    table.row(
        "goodput",
        format!(
            "{:.2} % with a failure every {:.0} s; a lost rank's state is {}",
            100.0 * share,
            mtbf,
            match (from_memory, layout.copies) {
                (true, 0) => "restored from a replica",
                (true, _) => "restored from a peer copy",
                (false, _) => "read from a checkpoint",
            }
        ),
    );
    if !from_memory && args.save_seconds > 0.0 {
        let best = (best_interval(args.save_seconds, mtbf) / step).max(1.0);
        table.row("best checkpoint.interval", format!("{best:.0} steps (Young's formula)"));
    }
}

/// What follows the table.
fn notes(config: &Config, planned: &Planned) -> String {
    let run = &planned.costs.model.run;
    let mesh = planned.layout.mesh;
    let mut out = String::new();
    if config.uses_gpus() {
        out += "\nGPU memory counts the live tensors at the peak, which may come before any \
                gradient exists.\nLeave room for NCCL's buffers, the CUDA context and fragmentation.\n";
        out +=
            "The step time is a roofline estimate that has been checked only on a single H200.\n";
    }
    if mesh.stages > 1 {
        let turns = run.turns(mesh).min(3 * mesh.stages);
        out += &format!("\nthe first {turns} micro-batches of the pipeline schedule:\n");
        out += &run.schedule.timeline(mesh.stages, run.chunks, turns).text();
    }
    out
}
