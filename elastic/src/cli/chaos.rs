//! Arguments of `elastic chaos`, `elastic dashboard` and `elastic report`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use chaos::scenario::{Fault, MAX_FAULTS, MAX_NODES, Time};
use clap::{Args, value_parser};
use layouts::cost::GpuModel;

use super::{Target, quantity};

const AFTER_HELP: &str = "\
Faults: kill-worker, kill-node, kill-leader, kill-all, preempt, pause, slow, partition, \
partition-in, partition-out, delay, storage-full, storage-error, damage-shard, flip-gradient, \
add-node, remove-node, pause-worker, pause-workers, pause-agent, pause-agents, starve, \
network-down, packet-loss, stop

Phases: starting, connecting, initializing, loading, resharding, computing, voting, applying, \
saving, validating, finishing, stopping

Outages: disk-full, disk-error, disk-hang, bucket-denied, bucket-expired, bucket-error, \
bucket-hang, bucket-slow; also in the phases launching, committing, stop-saving, final-saving, \
exporting

Examples:
  elastic chaos job.toml --nodes 4 --report chaos.html
  elastic chaos job.toml --nodes 4 --faults kill-node,kill-worker@saving --every 1m --duration 1h
  elastic chaos job.toml --nodes 4 --faults pause-workers:5s,starve:1m,network-down:10s --count 3
  elastic chaos job.toml --nodes 2 --outages disk-full@saving,disk-full@final-saving:30s --count 2
  elastic chaos job.toml --scenario outputs/chaos-1/scenario.toml --shrink
  elastic chaos --trace spot.csv --simulate --step-time 30s --save-time 2m --transfer-time 5s

Every setting is also a flag, as with `elastic run`. The exit code is 0 for pass, 1 for \
fail, 2 for bad input and 3 without a verdict: the job cannot be run even without faults, or the \
faults did not take effect.";

/// Arguments of `elastic chaos`.
#[derive(Clone, Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ChaosArgs {
    /// TOML configuration file. Without one, every setting has its default.
    #[arg(value_name = "CONFIG")]
    pub config: Option<PathBuf>,
    /// Number of nodes at the start, or at the peak of a trace. Without it, a Python script gets
    /// a short dry run.
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    pub nodes: Option<u16>,
    /// Decides the order of faults and their nodes; random by default.
    #[arg(long, value_name = "S")]
    pub seed: Option<u32>,
    /// Faults to draw from, each KIND or KIND@PHASE, with :TIME for its length. By default, a set
    /// that applies to the job.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = fault, conflicts_with = "schedule")]
    pub faults: Vec<Fault>,
    /// Disk and bucket faults to draw from, each KIND or KIND@PHASE, with :TIME for its length.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = outage, conflicts_with = "schedule")]
    pub(crate) outages: Vec<Fault>,
    /// Time between faults. A fault also waits until the job has recovered from the last one.
    #[arg(long, value_name = "T", default_value = "10s", value_parser = positive, conflicts_with = "schedule")]
    pub every: Time,
    /// End after this time, counted from the first step.
    #[arg(long, value_name = "T", value_parser = positive)]
    pub duration: Option<Time>,
    /// End after this many faults; 16 if there is no --duration.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=MAX_FAULTS as i64), conflicts_with_all = ["schedule", "duration"])]
    pub count: Option<u32>,
    /// Replay this TOML scenario.
    #[arg(long, value_name = "FILE", group = "schedule")]
    pub scenario: Option<PathBuf>,
    /// Replay this spot trace, scaled to --nodes and --duration.
    #[arg(long, value_name = "FILE", group = "schedule")]
    pub trace: Option<PathBuf>,
    /// Preemption notice before each removal of the trace; none by default.
    #[arg(long, value_name = "T", value_parser = positive, requires = "trace", conflicts_with_all = ["scenario", "faults", "outages", "every", "count"])]
    pub notice: Option<Time>,
    /// After a failure, search for fewer faults that break the same guarantee.
    #[arg(long)]
    pub shrink: bool,
    /// Longest wait for a step or for a fault's phase; 10 × elastic.step_timeout_s by default.
    #[arg(long, value_name = "T", value_parser = positive)]
    pub timeout: Option<Time>,
    /// Number of nodes of the reference run; --nodes by default.
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    pub reference_nodes: Option<u16>,
    /// Where to create the run's folder, chaos-N (job.dump_folder).
    #[arg(long, value_name = "FOLDER")]
    pub dump_folder: Option<String>,
    /// Write the result to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write an HTML report to this file.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) simulation: SimulationArgs,
    /// Keys of the configuration, as arguments.
    #[arg(skip)]
    pub overrides: Vec<String>,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Simulation")]
#[group(conflicts_with_all = ["scenario", "outages", "count", "shrink", "timeout", "reference_nodes", "dump_folder", "report"])]
pub(crate) struct SimulationArgs {
    /// Replay the trace, or the pauses of --faults, in the simulator, and compare checkpoint
    /// intervals and recovery tiers.
    #[arg(long)]
    pub(crate) simulate: bool,
    /// Network bandwidth of a node in Gbit/s. The times of steps, saves and transfers are then
    /// estimated for the configured model, on elastic.nproc_per_node GPUs a node.
    #[arg(long, value_name = "RATE", value_parser = quantity, requires = "simulate", conflicts_with_all = ["step_time", "save_time", "transfer_time", "tiers"])]
    pub(crate) gbit: Option<f64>,
    /// The model of GPU, as in `elastic plan --gpu` [default: H100].
    #[arg(long, value_name = "NAME", value_parser = GpuModel::named, requires = "gbit")]
    pub(crate) gpu: Option<GpuModel>,
    /// Simulate the configured model as a sharded Python script that computes equally fast.
    #[arg(long, requires = "gbit")]
    pub(crate) as_script: bool,
    /// Speed of a GPU, where that model has 1.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = quantity, requires = "gbit")]
    pub(crate) gpu_speed: f64,
    /// Memory of a GPU. With --gpu, the default is that of its model [default: 85].
    #[arg(long, value_name = "GB", value_parser = quantity, requires = "gbit")]
    pub(crate) gpu_memory: Option<f64>,
    /// Host memory of a node. With --gpu, the default is a typical machine's [default: 768].
    #[arg(long, value_name = "GB", value_parser = quantity, requires = "gbit")]
    pub(crate) host_memory: Option<f64>,
    /// Time of a step at the trace's peak size.
    #[arg(long, value_name = "T", default_value = "30s", value_parser = positive, requires = "simulate")]
    pub(crate) step_time: Time,
    /// Time to write a checkpoint, and to read one.
    #[arg(long, value_name = "T", default_value = "60s", requires = "simulate")]
    pub(crate) save_time: Time,
    /// Time to move state between ranks when the mesh changes.
    #[arg(long, value_name = "T", default_value = "5s", requires = "simulate")]
    pub(crate) transfer_time: Time,
    /// Time to create the communicators of a new mesh.
    #[arg(long, value_name = "T", default_value = "10s", requires = "simulate")]
    pub(crate) connect_time: Time,
    /// Micro-batches of a rank in one step, at the trace's peak size. With --gbit,
    /// training.global_batch_size overrides it.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u32).range(1..=4096), requires = "simulate")]
    pub(crate) micro_batches: u32,
    /// Runs to average, with consecutive seeds.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..=100), requires = "simulate")]
    pub(crate) seeds: u32,
    /// Tiers to simulate; all by default.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = ["checkpoint", "peer", "replica"], requires = "simulate")]
    pub(crate) tiers: Vec<String>,
    /// Time until a new node's worker is ready.
    #[arg(long, value_name = "T", default_value = "30s", requires = "simulate")]
    pub(crate) startup_time: Time,
    /// Checkpoint intervals in steps. By default checkpoint.interval, a 5th and a 25th of it.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = value_parser!(u64).range(1..), requires = "simulate")]
    pub(crate) intervals: Vec<u64>,
}

/// Arguments of `elastic dashboard`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DashboardArgs {
    /// The job.
    #[command(flatten)]
    pub target: Target,
    /// Address to serve on. Anyone who can reach it can read the page.
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:29480")]
    pub listen: String,
}

/// Arguments of `elastic report`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReportArgs {
    /// The job.
    #[command(flatten)]
    pub target: Target,
    /// The HTML file to write; report.html in the output folder by default.
    #[arg(long, short, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

fn positive(text: &str) -> Result<Time> {
    let time = text.parse::<Time>().map_err(anyhow::Error::msg)?;
    ensure!(time.0.as_millis() > 0, "must be at least 1ms");
    Ok(time)
}

fn fault(text: &str) -> Result<Fault> {
    let fault = text.parse::<Fault>().map_err(anyhow::Error::msg)?;
    // `check` needs a step or a phase. The schedule adds the real trigger later.
    let mut triggered = fault.clone();
    triggered.step = fault.phase.is_none().then_some(0);
    triggered.check(MAX_NODES).map_err(anyhow::Error::msg)?;
    Ok(fault)
}

fn outage(text: &str) -> Result<Fault> {
    let fault = text.parse::<Fault>().map_err(anyhow::Error::msg)?;
    let kind = fault.kind;
    ensure!(kind.is_outage(), "{kind} is no disk or bucket fault: give it to --faults");
    Ok(fault)
}
