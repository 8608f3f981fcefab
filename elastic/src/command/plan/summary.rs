//! The first lines of a plan: whether the job fits, how long it takes, and what it survives.

use common::print::counted;
use config::Config;
use job::unstable::cost::HEADROOM;

use super::{Planned, Table, size};
use crate::{cli::PlanArgs, command::grouped};

/// What the CUDA context takes of a GPU.
const CONTEXT_BYTES: f64 = 1e9;

/// Whether a rank has the memory that it needs.
pub(super) struct Verdict {
    /// `None` if it is too close to tell.
    pub(super) fits: Option<bool>,
    text: String,
}

impl Verdict {
    /// For a built-in model. It warns if `elastic run` would refuse the job.
    pub(super) fn of(config: &Config, planned: &Planned) -> Self {
        let (layout, needs) = (&planned.layout, planned.layout.memory.total());
        let Some(gpu) = planned.gpu else {
            return Self::of_bytes(planned, [needs, layout.peak.total()], "");
        };
        // The estimate of NCCL's buffers is for NVLink.
        let nccl = if gpu.has_nvlink() { config.nccl_bytes(layout.mesh) } else { 0.0 };
        let usable = (gpu.memory * 1e9 - CONTEXT_BYTES - nccl) as u64;
        let mut verdict = Self::of_bytes(planned, [needs, layout.peak.total()], "");
        if let Err(why) = config.check_usable_gpu_memory(layout.mesh, usable) {
            eprintln!("elastic: warning: on {}s, {why}", gpu.name);
            verdict.fits = Some(false);
        }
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
            verdict = Self { fits: Some(false), text };
        }
        verdict
    }

    /// For a rank that `needs` so many bytes, and takes up to its `peak` if they are free.
    pub(super) fn of_bytes(planned: &Planned, [needs, peak]: [f64; 2], besides: &str) -> Self {
        let machine = &planned.costs.machine;
        let usable = machine.gpu_bytes.unwrap_or(machine.host_bytes) as f64;
        let (device, has) = planned.gpu.map_or(("rank", usable), |gpu| ("GPU", gpu.memory * 1e9));
        let fits =
            if HEADROOM * needs <= usable { Some(true) } else { (needs > has).then_some(false) };
        let mut text = format!("a {device} needs {}{besides} of its {}", size(needs), size(has));
        if peak > HEADROOM * needs {
            text += &format!(", and takes {} to save traffic", size(peak));
        }
        Self { fits, text }
    }
}

/// `origin` says where the number of nodes comes from.
pub(super) fn text(
    args: &PlanArgs,
    config: &Config,
    (planned, origin): (&Planned, &str),
    verdict: &Verdict,
) -> String {
    let (mut table, layout, run) = (Table::default(), &planned.layout, &planned.costs.model.run);
    let devices = match planned.gpu {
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
    };
    table.row("cluster", format!("{} × {devices}{origin}", counted(args.nodes as usize, "node")));
    let answer = verdict.fits.map_or("barely, if at all", |fits| if fits { "yes" } else { "no" });
    table.row("fits", format!("{answer}: {}", verdict.text));
    let (steps, batch) =
        (config.training.steps, u64::from(run.micro_batches) * u64::from(run.local_batch));
    let each = match config.is_script() {
        true => format!("{} samples", grouped(batch)),
        false => format!("{} tokens", grouped(batch * u64::from(run.seq_len))),
    };
    table.row("steps", format!("{} of {each}", grouped(steps)));
    let time = match args.step_seconds.or(planned.step().map(|step| step.total())) {
        Some(step) => format!("about {} without failures", duration(step * steps as f64)),
        None => "unknown: measure a step, and pass --step-seconds".into(),
    };
    table.row("training time", time);
    if layout.order.len() > 1 {
        table.row("survives", survives(planned));
    }
    table.0 + "\n"
}

/// The losses after which training goes on from memory.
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
    let room = planned.layout.capacities[0] / planned.layout.on_node;
    let wanted = model.max_copies.min(planned.layout.order.len() as u32 - 1);
    if tolerance.nodes < wanted && room < wanted && planned.layout.mesh.copies() == 1 {
        let has = planned.costs.machine.host_bytes as f64 * f64::from(planned.layout.on_node);
        text += &format!(
            "; {} of host memory are too few for {wanted} peer copies (--host-memory)",
            size(has)
        );
    }
    text
}

fn duration(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3600.0, "hours"), (60.0, "minutes")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| seconds >= 2.0 * unit).unwrap_or((1.0, "seconds"));
    format!("{:.1} {name}", seconds / unit)
}
