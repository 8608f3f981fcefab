//! This machine's GPUs: waits for their driver, assigns them to nodes, and ends a node whose GPU
//! is dead.

use std::{
    env,
    os::unix::process::CommandExt,
    process::Command,
    time::{Duration, Instant},
};

use actors::agent::core::status::{Leader, Vitals};
use anyhow::{Result, anyhow, bail};
use common::{console, error::describe, exit::Exit};
use job::hosts::Cause;
use job_types::NodeId;
use settings::Config;
use startup::machine::driver;

use super::unfit::cannot_train;
use crate::{
    cli::RunArgs,
    command::{ExitError, doctor, usage},
    launch::{self, role},
};

/// The environment variable with the seconds to wait for a driver that is still starting.
const WAIT: &str = "ELASTIC_DRIVER_WAIT_S";
const DEFAULT_WAIT_S: u64 = 180;
const RETRY_S: u64 = 5;
/// How long an exclusion may be a replaced machine's, until the leader sees the new machine's ID.
const EXCLUSION_GRACE: Duration = Duration::from_secs(30);

/// Fails if the GPU driver is broken, unless the job `wants_cpu`. A retry re-executes this program.
pub(crate) fn check_driver(wants_cpu: impl FnOnce() -> bool) -> Result<()> {
    let Some(driver::Failure { why, is_starting }) = driver::failure().filter(|_| !wants_cpu())
    else {
        return Ok(());
    };
    let left = match env::var(WAIT) {
        Ok(text) => text.parse().map_err(|_| anyhow!("{why}, and {WAIT} = {text} is no number"))?,
        Err(_) => DEFAULT_WAIT_S,
    };
    if is_starting
        && left > 0
        && let Ok(program) = env::current_exe()
    {
        eprintln!("elastic: {why}; retrying for {left} s");
        std::thread::sleep(Duration::from_secs(left.min(RETRY_S)));
        let left = left.saturating_sub(RETRY_S).to_string();
        let _ = Command::new(program).args(env::args_os().skip(1)).env(WAIT, left).exec();
    }
    bail!("{why}: repair or replace this machine, or pass --elastic.device cpu")
}

/// Decides when a node leaves because of its GPU. Schedulers replace only processes that end.
#[derive(Default)]
pub(crate) struct DeadGpu {
    excluded_since: Option<Instant>,
}

impl DeadGpu {
    /// Why `node` should exit, once the job has excluded it for a permanent GPU fault.
    pub(crate) fn reason(&mut self, vitals: &Vitals, node: &NodeId) -> Option<String> {
        let state = &vitals.state;
        let has_leader = matches!(vitals.leader, Leader::Here { .. } | Leader::Elsewhere);
        let exclusion = state.exclusions().get(node);
        // ECC errors, or a fault that an earlier agent of this machine has seen.
        let is_stored = exclusion.is_some_and(|it| it.cause == Cause::GpuFault);
        // The grace period runs only while the job can do without the node (`stays_out`).
        self.excluded_since = (is_stored && has_leader && state.stays_out(node))
            .then(|| self.excluded_since.unwrap_or_else(Instant::now));
        let has_lasted = self.excluded_since.is_some_and(|since| since.elapsed() > EXCLUSION_GRACE);
        (actors::agent::processes::health::has_dead_gpu() || has_lasted)
            .then_some(exclusion?.reason.clone())
    }
}

/// The GPUs of each node on this machine; none on the CPU.
pub(crate) fn assign(
    args: &RunArgs,
    config: &Config,
    node: &NodeId,
    nodes: u32,
    workers: u32,
) -> Result<Vec<String>, Exit> {
    if !config.uses_gpus() {
        return Ok(Vec::new());
    }
    let assigned = launch::gpus::assign(nodes, workers, "--standalone").map_err(|error| {
        cannot_train(args, config, node, ExitError::new(Exit::DoNotRequeue, error))
    })?;
    if role().prints_notes() {
        let gpus = startup::machine::gpu_count();
        let used = nodes * workers;
        let unused = match nodes {
            1 => usage::unused_gpus("this machine", gpus, used as usize),
            _ => (gpus > used as usize).then(|| {
                format!(
                    "the nodes use {used} of {gpus} GPUs: raise --standalone or --nproc-per-node"
                )
            }),
        };
        for note in unused.into_iter().chain(startup::machine::gpu_note(config, None)) {
            console::err(&format!("elastic: note: {note}"));
        }
        let is_networked = args.standalone.is_none() && config.elastic.max_nodes > 1;
        let rdma = is_networked.then(transport::collective::Gpu::rdma_warning).flatten();
        let shm_error =
            if is_networked || used > 1 { doctor::shared_memory(used).0.err() } else { None };
        for warning in rdma.into_iter().chain(shm_error.map(describe)) {
            console::err(&format!("elastic: warning: {warning}"));
        }
    }
    Ok(assigned)
}
