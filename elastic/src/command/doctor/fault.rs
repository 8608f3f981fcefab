//! The faults that `doctor --cluster` injects into its test jobs.

use std::{
    fs,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use actors::agent::{Request, Response, request_blocking};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// A machine that sends this much within [`TRAFFIC_POLL`] is in a transfer: about 1 Gbit/s.
const TRAFFIC_BYTES: u64 = 256 << 10;
const TRAFFIC_POLL: Duration = Duration::from_millis(2);
const MAX_TRAFFIC_WAIT: Duration = Duration::from_secs(30);

/// What happens to the node of rank 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Rank 0 is killed, which closes its connections.
    Kill,
    /// All its workers are stopped. Their connections stay open, as those of a vanished machine do.
    Freeze,
}

/// Kills rank 0, if it is on the node with this folder. Returns the worker, as events name it.
pub(super) fn kill_rank_0(node: &Path) -> Option<String> {
    let Ok(Response::Status(status)) = request_blocking(node, &Request::Status) else {
        return None;
    };
    let pid = status.workers.iter().find(|worker| worker.rank == Some(0) && worker.pid > 0)?.pid;
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).ok()?;
    Some(format!("worker {pid} of node {} ", status.node))
}

/// The stopped workers of a node. They continue when this is dropped.
pub(super) struct Frozen {
    pub(super) node: String,
    workers: Vec<Pid>,
}

impl Frozen {
    /// Stops the workers of the `node` folder, after waiting up to one `step` for a transfer.
    pub(super) fn new(node: &Path, step: Duration) -> Option<Self> {
        let Ok(Response::Status(status)) = request_blocking(node, &Request::Status) else {
            return None;
        };
        // Signals to the id 0 would go to this process's group.
        let pids = status.workers.iter().map(|worker| worker.pid).filter(|pid| *pid > 0);
        let mut workers: Vec<_> = pids.map(|pid| Pid::from_raw(pid.cast_signed())).collect();
        wait_for_traffic(step.min(MAX_TRAFFIC_WAIT));
        workers.retain(|pid| kill(*pid, Signal::SIGSTOP).is_ok());
        (!workers.is_empty()).then(|| Self { node: status.node.to_string(), workers })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for pid in &self.workers {
            // Its agent may have killed it.
            let _ = kill(*pid, Signal::SIGCONT);
        }
    }
}

/// Waits for a transfer. RDMA and shared memory bypass the counters, and then take all of `limit`.
fn wait_for_traffic(limit: Duration) {
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        let before = bytes_sent();
        sleep(TRAFFIC_POLL);
        if bytes_sent().saturating_sub(before) >= TRAFFIC_BYTES {
            return;
        }
    }
}

/// The bytes sent so far on all network interfaces.
fn bytes_sent() -> u64 {
    let table = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let sent = |line: &str| line.split_once(':')?.1.split_whitespace().nth(8)?.parse::<u64>().ok();
    table.lines().filter_map(sent).sum()
}
