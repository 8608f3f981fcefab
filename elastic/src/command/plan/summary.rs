//! The first lines of a plan: whether the job fits, how long it takes, and what it survives.

use common::{error::describe, print::counted};
use layouts::cost::{HEADROOM, PER_GBIT};
use settings::Config;
use startup::machine;

use super::{Input, Options, Planned, Table, Totals, notice::NoticeEstimate, size, totals};
use crate::{
    cli::PlanArgs,
    command::{grouped, preflight},
};

/// The GPU memory that the CUDA context takes.
const CONTEXT_BYTES: f64 = 1e9;

/// Whether a rank has the memory that it needs.
pub(super) struct Verdict {
    /// `None` if it is too close to tell.
    pub(super) fits: Option<bool>,
    pub(super) text: String,
    /// Why `elastic run` would refuse the job.
    pub(super) warning: Option<String>,
    /// Whether `elastic run` would accept these GPUs. It does not count dropout.
    pub(super) may_start: bool,
    /// The fewest nodes whose GPUs hold the model.
    fewest: Option<u32>,
}

impl Verdict {
    pub(super) fn of(config: &Config, planned: &Planned) -> Self {
        let (layout, needs) = (&planned.layout, planned.layout.memory.total());
        if config.is_script() {
            return match config.script_sizes().ok().and_then(|sizes| sizes.activations) {
                Some(activations) => Self::of_bytes(planned, [needs + activations as f64; 2], ""),
                None => Self::of_bytes(planned, [needs; 2], ", plus the script's activations,"),
            };
        }
        let Some(gpu) = planned.gpu else {
            return Self::of_bytes(planned, [needs, layout.peak.total()], "");
        };
        // The estimate of NCCL's buffers is for NVLink.
        let nccl = if gpu.has_nvlink() { machine::nccl_bytes(config, layout.mesh) } else { 0.0 };
        let usable = (gpu.memory * 1e9 - CONTEXT_BYTES - nccl) as u64;
        let mut verdict = Self::of_bytes(planned, [needs, layout.peak.total()], "");
        if let Err(error) = machine::check_planned_gpu_memory(config, layout.mesh, usable) {
            verdict.warning = Some(format!("on {}s, {}", gpu.name, describe(error)));
            verdict.fits = Some(false);
        }
        verdict.may_start = verdict.warning.is_none()
            || machine::check_usable_gpu_memory(config, layout.mesh, usable).is_ok();
        let holds = |nodes: &u32| {
            let mesh = preflight::mesh(config, nodes * layout.on_node);
            mesh.is_ok_and(|it| planned.costs.model.least_gpu_memory(it).total() <= usable as f64)
        };
        // Shrink the layout's nodes (`order`) by a sixteenth at a time, while the model still fits.
        let smaller = |nodes: &u32| Some(nodes - nodes.div_ceil(16)).filter(|it| *it > 0);
        let sizes = std::iter::successors(Some(layout.order.len() as u32), smaller);
        verdict.fewest = sizes.take_while(holds).last();
        let host: f64 =
            planned.costs.model.host_parts(layout.mesh).iter().map(|(_, bytes)| bytes).sum();
        let [host, has] = [host, planned.costs.machine.host_bytes as f64]
            .map(|of| of * f64::from(layout.on_node));
        if host > has && verdict.fits != Some(false) {
            let text = format!(
                "a node needs {} of host memory, and has {} (--host-memory)",
                size(host),
                size(has)
            );
            verdict = Self { fits: Some(false), text, fewest: None, ..verdict };
        }
        verdict
    }

    /// Judges a rank that `needs` some bytes at least, and uses up to `peak` if they are free.
    fn of_bytes(planned: &Planned, [needs, peak]: [f64; 2], besides: &str) -> Self {
        let machine = &planned.costs.machine;
        let usable = machine.gpu_bytes.unwrap_or(machine.host_bytes) as f64;
        let (device, has) = planned.gpu.map_or(("rank", usable), |gpu| ("GPU", gpu.memory * 1e9));
        let fits =
            if HEADROOM * needs <= usable { Some(true) } else { (needs > has).then_some(false) };
        let takes_more = peak > HEADROOM * needs;
        let needs = size(if takes_more || fits != Some(true) { needs } else { peak });
        let mut text = format!("a {device} needs {needs}{besides} of its {}", size(has));
        if takes_more {
            text += &format!(", and takes {} to save traffic", size(peak));
        }
        Self { fits, text, warning: None, may_start: fits != Some(false), fewest: None }
    }
}

pub(super) fn text(
    Input { args, config, size_origin: origin, .. }: &Input,
    planned: &Planned,
    (verdict, totals): (&Verdict, &Totals),
    cost: Option<String>,
    assumptions: &[String],
) -> String {
    let mut table = Table::default();
    let layout = &planned.layout;
    let run = &planned.costs.model.run;
    let devices = devices(args, planned);
    table.row("cluster", format!("{} × {devices}{origin}", counted(args.nodes as usize, "node")));
    let answer = verdict.fits.map_or("barely, if at all", |fits| if fits { "yes" } else { "no" });
    table.row("fits", format!("{answer}: {}", verdict.text));
    let batch = u64::from(run.micro_batches) * u64::from(config.training.local_batch_size);
    let each = match config.is_script() {
        true => format!("{} samples", grouped(batch)),
        false => format!("{} tokens", grouped(planned.tokens_per_step().round() as u64)),
    };
    match steps(config) {
        Some(1) => table.row("steps", format!("1 step of {each}")),
        Some(steps) => table.row("steps", format!("{} steps, {each} each", grouped(steps))),
        None => table.row("steps", format!("unknown until the data is read; each has {each}")),
    }
    totals.add_rows(&mut table);
    let seconds = args.step_seconds.or(planned.step().map(|step| step.total()));
    let time = match (seconds, totals.training_seconds) {
        _ if verdict.fits == Some(false) => "none, until the job fits".into(),
        (_, Some(all)) => format!("about {} without failures", duration(all)),
        (Some(step), None) => format!("about {} for each step", duration(step)),
        (None, _) => "unknown: measure a step, and pass --step-seconds".into(),
    };
    let nodes = layout.order.len() as u32;
    table.row("training time", time);
    if let Some(validation) = totals.validation.filter(|_| verdict.fits != Some(false)) {
        table.row("  of which validation", validation.describe());
    }
    if let Some(cost) = cost {
        table.row("cost", cost);
    }
    if verdict.fits != Some(false) {
        assumptions.iter().for_each(|assumption| table.row("  assuming", assumption));
    }
    if nodes > 1 {
        table.row("survives", survives(planned));
    }
    NoticeEstimate::of(config, planned).inspect(|notice| notice.add_rows(&mut table, config));
    if let Some(fewest @ 2..) = verdict.fewest {
        table.row("fewest nodes", format!("about {fewest}: on fewer, the job does not fit"));
    }
    if let idle @ 1.. = args.nodes - nodes {
        table.row("idle nodes", format!("{idle} of {}: see the mesh below", args.nodes));
    }
    table.0 + "\n"
}

/// Describes the GPUs or CPU workers of one node.
pub(super) fn devices(args: &PlanArgs, planned: &Planned) -> String {
    match planned.gpu {
        Some(gpu) if args.gpus_per_node == 1 => format!("1 {}", gpu.name),
        Some(gpu) => format!(
            "{} {}s {} NVLink",
            args.gpus_per_node,
            gpu.name,
            if gpu.has_nvlink() { "with" } else { "without" }
        ),
        None => format!(
            "{} (--gpu NAME plans for GPUs)",
            counted(args.gpus_per_node as usize, "CPU worker")
        ),
    }
}

/// What the times and costs on up to `nodes` nodes rest on, although neither flags nor data say so.
pub(super) fn assumptions(
    input: &Input,
    options: &Options,
    planned: &Planned,
    nodes: u32,
) -> Vec<String> {
    let Input { args, config, .. } = input;
    let mut all = Vec::new();
    // A measured step needs no model of the hardware, unless it is scaled to other sizes.
    if planned.step().is_some() && (args.step_seconds.is_none() || nodes > args.nodes) {
        if options.cluster.chosen_gpu().is_none()
            && let Some(gpu) = planned.gpu
        {
            all.push(format!("{} GPUs (--instance-type or --gpu)", gpu.name));
        }
        if planned.assumes_link && nodes > 1 {
            let gbit = grouped((planned.speeds.link / PER_GBIT).round() as u64);
            all.push(format!("{gbit} Gbit/s for each node (--instance-type or --gbit)"));
        }
    }
    if let Some(work) =
        config.script_work().filter(|_| planned.step().is_some() && args.step_seconds.is_none())
    {
        all.push(
            "a rough step time, from the model's matrices alone (--step-seconds replaces it)"
                .into(),
        );
        if work.is_float32 && !config.is_trainer_script() {
            all.push("float32, which the script has chosen on this machine".into());
        }
        if config.script_sizes().is_ok_and(|sizes| sizes.uses_fla) {
            all.push(
                "that the nodes have flash-linear-attention, which a new fleet installs".into(),
            );
        }
    }
    match planned.lengths.as_ref().map(|lengths| lengths.sampling) {
        None if config.sft.enable => all.push(format!(
            "that all examples have {} tokens (training.seq_len), because they were not read",
            grouped(config.training.seq_len.into())
        )),
        Some(Some(one_in)) => all.push(format!("that a sample of 1 record in {one_in} is typical")),
        _ => {}
    }
    all.extend(totals::assumption(input));
    all
}

/// The job's steps. `None` if they follow from epochs of data that has not been read, in which
/// case `training.steps` is `u32::MAX`.
pub(super) fn steps(config: &Config) -> Option<u64> {
    let training = &config.training;
    Some(training.steps).filter(|steps| training.epochs.is_none() || *steps != u64::from(u32::MAX))
}

/// Describes which node and zone losses the job survives without a rollback.
fn survives(planned: &Planned) -> String {
    let (tolerance, model) = (planned.layout.tolerance, &planned.costs.model);
    let mut text = match tolerance.nodes {
        0 => "a lost node only by a rollback to the last checkpoint".into(),
        nodes => format!(
            "the loss of any {} at once without a rollback",
            counted(nodes as usize, "node")
        ),
    };
    match tolerance.domains.filter(|_| tolerance.nodes > 0) {
        Some(0) => text += ", but not that of a zone",
        Some(zones) => text += &format!(", or of any {}", counted(zones as usize, "zone")),
        None => {}
    }
    // Host memory limits a rank's peer copies, which matters if the mesh has only one replica.
    let room = planned.layout.capacities[0] / planned.layout.on_node;
    let wanted = model.max_copies.min(planned.layout.order.len() as u32 - 1);
    if tolerance.nodes < wanted && room < wanted && planned.layout.mesh.copies() == 1 {
        let has = planned.costs.machine.host_bytes as f64 * f64::from(planned.layout.on_node);
        text += &format!(
            "; {} of host memory are too few for {wanted} peer {} (--host-memory)",
            size(has),
            if wanted == 1 { "copy" } else { "copies" }
        );
    }
    text
}

pub(super) fn duration(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3600.0, "hours"), (60.0, "minutes")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| seconds >= 2.0 * unit).unwrap_or((1.0, "seconds"));
    format!("{:.1} {name}", seconds / unit)
}
