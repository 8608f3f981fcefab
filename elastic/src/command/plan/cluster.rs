//! The machines that a job is planned for, its layout on them, and the traffic that clouds bill.

use std::sync::Arc;

use anyhow::{Result, bail};
use clap::Args;
use layouts::{
    cost::{Conditions, Costs, Evaluation, GPUS, GpuModel, HEADROOM, PER_GBIT, Speeds},
    estimate::{Rates, StepTime},
    mesh::Mesh,
};
use settings::Config;
use startup::machine::{gpu_machine, planned_gpu};

use super::{InstanceType, Table, size};
use crate::{
    cli::{PlanArgs, cloud_name, quantity},
    command::run::start::lengths::Lengths,
};

/// The bandwidth of an unknown machine type. Fleets have no RDMA, so InfiniBand's is far too high.
const CLOUD_GBIT: f64 = 25.0;

#[derive(Default, Args)]
pub(in crate::command) struct ClusterArgs {
    /// Plan for this AWS machine, such as p5.48xlarge: its GPUs, host memory and bandwidth. Other
    /// flags and the job's settings take precedence.
    #[arg(long, value_name = "TYPE", value_parser = cloud_name)]
    pub(in crate::command) instance_type: Option<String>,
    #[arg(long, value_name = "NAME", value_parser = GpuModel::named, help = gpu_help())]
    pub(in crate::command) gpu: Option<GpuModel>,
    /// Host memory of a node. By default it is this machine's, or with other GPUs that of a typical
    /// cloud machine.
    #[arg(long, value_name = "GB", value_parser = quantity)]
    pub(in crate::command) host_memory: Option<f64>,
    /// Network bandwidth of a node in Gbit/s. Without --instance-type, it is by default 450 for each
    /// GPU, as with InfiniBand.
    #[arg(long, value_name = "RATE", value_parser = quantity)]
    pub(in crate::command) gbit: Option<f64>,
    /// Number of zones (--failure-domain) that the nodes are spread over.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(in crate::command) zones: Option<u32>,
}

/// A job's layout on a cluster.
pub(super) struct Planned {
    pub(super) layout: Arc<Evaluation>,
    pub(super) costs: Costs,
    /// `None` on CPUs.
    pub(super) gpu: Option<GpuModel>,
    pub(super) speeds: Speeds,
    /// Why automatic sharding has chosen this layout.
    pub(super) reason: Option<String>,
    /// The network's speed is a default, because no flag gives it.
    pub(super) assumes_link: bool,
    /// The lengths of a fine-tune's examples, if they were read.
    pub(super) lengths: Option<Lengths>,
    /// The bytes of a script's state that its checkpoints leave out.
    omitted_bytes: u64,
}

fn gpu_help() -> String {
    let names = |nvlink| {
        let gpus = GPUS.iter().filter(|gpu| gpu.has_nvlink() == nvlink);
        gpus.map(|gpu| gpu.name).collect::<Vec<_>>().join(", ")
    };
    format!(
        "Plan for this GPU. With NVLink: {}. Without: {}. A GPU job is otherwise planned for this \
         machine's GPU, or for H100s",
        names(true),
        names(false)
    )
}

impl ClusterArgs {
    pub(super) fn known_type(&self) -> Option<InstanceType> {
        InstanceType::named(self.instance_type.as_deref()?)
    }

    pub(super) fn chosen_gpu(&self) -> Option<GpuModel> {
        self.gpu.or(self.known_type().map(|it| it.gpu))
    }

    /// Refuses an unknown machine type without `--gpu`. Otherwise, it returns a warning for one.
    pub(in crate::command) fn check(&self) -> Result<Option<String>> {
        let unknown = self.instance_type.as_ref().filter(|_| self.known_type().is_none());
        let Some(name) = unknown else { return Ok(None) };
        if self.gpu.is_none() {
            bail!(
                "--instance-type {name} is not a known GPU machine of AWS, such as p4de.24xlarge: \
                 correct it, or add --gpu NAME and --nproc-per-node N"
            );
        }
        Ok(self.gbit.is_none().then(|| {
            format!(
                "the plan does not know {name}, and assumes {CLOUD_GBIT} Gbit/s: give its baseline \
                 bandwidth as --gbit, not an \"up to\" figure"
            )
        }))
    }

    /// Estimates memory, traffic and time. Automatic sharding may replace the configured `mesh`.
    pub(super) fn plan(
        &self,
        args: &PlanArgs,
        config: &Config,
        mesh: Mesh,
        lengths: Option<Lengths>,
        prints_notes: bool,
    ) -> Result<Planned> {
        let (ranks, on_node) = (args.gpus_per_node, f64::from(args.gpus_per_node));
        let gpu = self.chosen_gpu();
        let known = self.known_type();
        let host_memory = self.host_memory.or(known.map(|it| it.host_memory));
        let known_gbit = self.gbit.or(known.map(|it| it.gbit));
        let gbit = known_gbit.or(self.instance_type.as_ref().map(|_| CLOUD_GBIT));
        let mut machine = gpu.map_or_else(
            || startup::machine::planned_machine(config),
            |gpu| gpu_machine(&gpu, ranks),
        );
        machine.host_bytes =
            host_memory.map_or(machine.host_bytes, |gb| (gb * 1e9 / on_node) as u64);
        machine.rates.network = gbit.map_or(Rates::H100.network, |gbit| gbit * PER_GBIT / on_node);
        machine.zones = self.zones.unwrap_or(1);
        if machine.zones > args.nodes {
            bail!("--zones {} exceeds --nodes {}: lower it", machine.zones, args.nodes);
        }
        let mut costs = startup::cost::on_machine(config, mesh, machine)?;
        // Shorter examples lower `turn`, the estimated seconds of compute for one micro-batch.
        if let Some((lengths, kernels)) = lengths.as_ref().zip(costs.model.kernels.as_mut()) {
            kernels.fill = Some(lengths.fill(costs.model.run.turns(mesh), mesh.degree()));
            costs.model.turn = costs.model.turn_at(&costs.parallel, &machine.rates);
        }
        // As in a job, no node stands by unless the speeds are known. A rough time does not count.
        let has_step_time = costs.model.turn.is_some();
        if let Some(work) = config.script_work().filter(|_| config.uses_gpus()) {
            costs.model.turn = Some(work.seconds(&machine.rates));
        }
        let speeds = Speeds { link: machine.rates.network * on_node, ..costs.assumed_speeds() };
        let conditions = Conditions::new(speeds);
        let most = mesh.ranks();
        let fewest = config.elastic.min_nodes.max(2).saturating_mul(ranks);
        let rank_range = if has_step_time { fewest } else { most }..=most;
        let chosen =
            costs.model.auto.then(|| costs.choose(rank_range.clone(), &conditions)).flatten();
        let mesh = chosen.unwrap_or(mesh);
        let hints = if !prints_notes {
            Vec::new()
        } else if has_step_time {
            costs.hints(mesh, rank_range, &conditions)
        } else {
            costs.script_hints(mesh, &conditions)
        };
        hints.iter().for_each(|hint| eprintln!("elastic: note: {hint}"));
        if prints_notes && costs.model.turn.is_none() && self.gbit.is_some() {
            eprintln!("elastic: note: --gbit gives a step time only for a built-in model on GPUs");
        }
        let reason = chosen.map(|mesh| costs.explain(mesh, most, &conditions, has_step_time));
        let costs = for_fullest_micro_batch(costs, mesh, lengths.as_ref());
        Ok(Planned {
            omitted_bytes: config.omitted_bytes(),
            layout: costs.price(mesh),
            gpu: config.uses_gpus().then(|| gpu.or_else(planned_gpu).unwrap_or(GPUS[0])),
            speeds,
            assumes_link: known_gbit.is_none(),
            reason,
            costs,
            lengths,
        })
    }
}

/// A job reserves memory for micro-batches that are full of its longest example. Those of several
/// examples hardly ever are, so they take less, and may keep their activations.
fn for_fullest_micro_batch(costs: Costs, mesh: Mesh, lengths: Option<&Lengths>) -> Costs {
    let Some(length) = lengths.map(Lengths::fullest) else { return costs };
    // With shards or stages, the reserved memory also decides what ranks send.
    if costs.model.run.local_batch == 1 || mesh.cuts() > 1 || mesh.stages > 1 {
        return costs;
    }
    // The sample may lack the longest example.
    let length = length.max(costs.model.run.seq_len.div_ceil(costs.model.run.local_batch));
    let layout = costs.price(mesh);
    let usable = costs.machine.gpu_bytes.unwrap_or(costs.machine.host_bytes) as f64;
    let is_close = HEADROOM * layout.memory.total() > usable;
    if is_close || layout.recomputes && costs.short_length(&layout) < length {
        return costs;
    }
    let model = costs.model.with_seq_len(length);
    Costs::new(model, costs.machine, costs.parallel, costs.micro_batches)
}

impl Planned {
    /// The tokens of a step, without a fine-tune's padding.
    pub(super) fn tokens_per_step(&self) -> f64 {
        let run = &self.costs.model.run;
        let length = self.lengths.as_ref().map_or(f64::from(run.seq_len), Lengths::useful);
        f64::from(run.micro_batches) * f64::from(run.local_batch) * length
    }

    pub(super) fn tokens_per_s_per_gpu(&self, step_seconds: f64) -> f64 {
        self.tokens_per_step() / f64::from(self.layout.mesh.ranks()) / step_seconds
    }

    pub(super) fn checkpoint_bytes(&self) -> f64 {
        let model = &self.costs.model;
        let saved = model.script.map(|script| script.state.saturating_sub(self.omitted_bytes));
        saved.map_or_else(|| model.run.checkpoint_bytes(), |bytes| bytes as f64)
    }

    /// `None` where the compute cannot be estimated.
    pub(super) fn step(&self) -> Option<StepTime> {
        self.costs.model.turn.map(|_| self.layout.time(self.speeds))
    }

    /// The bytes per hour between zones and to the checkpoint folder, at `step` seconds per step.
    pub(super) fn per_hour(&self, config: &Config, step: f64) -> [f64; 2] {
        let interval = seconds_between_saves(config, step);
        let saved = if config.checkpoint.enable { self.checkpoint_bytes() / interval } else { 0.0 };
        [3600.0 * self.layout.bytes_between_zones() / step, 3600.0 * saved]
    }

    /// Adds the lines on the checkpoint and on billed traffic.
    pub(super) fn bills(&self, table: &mut Table, config: &Config, step: Option<f64>) {
        let checkpoint = self.checkpoint_bytes();
        table.row("checkpoint", size(checkpoint));
        let hourly = step.map(|step| self.per_hour(config, step));
        if let Some([_, mut saved]) = hourly.filter(|_| config.checkpoint.enable) {
            let mut text = format!("{} per hour", size(saved));
            if config.checkpoint.recovery {
                saved = saved.max(3600.0 * checkpoint / shortest_recovery_interval());
                text += &format!(", up to {} with recovery checkpoints", size(saved));
            }
            table.row("  to the bucket or disk", text);
        }
        if self.costs.machine.zones > 1 {
            let hourly = hourly.map(|[sent, _]| format!(", {} per hour", size(sent)));
            let sent = size(self.layout.bytes_between_zones());
            let hourly = hourly.unwrap_or_default();
            table.row("between zones", format!("{sent} per step{hourly}, which clouds bill"));
        }
    }
}

pub(super) fn shortest_recovery_interval() -> f64 {
    job::recovery::interval(Default::default(), Default::default()).as_secs_f64()
}

pub(super) fn seconds_between_saves(config: &Config, step_seconds: f64) -> f64 {
    let keys = &config.checkpoint;
    let by_time = keys.interval_minutes.map_or(f64::INFINITY, |minutes| 60.0 * minutes);
    by_time.min(step_seconds * keys.interval as f64).max(step_seconds)
}
