//! Checks the machine before a worker starts, which is after a join and after each crash.

mod command;
pub(crate) mod machine;
mod nvml;

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use job_types::NodeId;

use nvml::Gpus;
use settings::Config;

/// Why no worker may start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Problem {
    Unhealthy(String),
    /// A GPU error that the next check, or the next agent on this machine, would not see.
    GpuFault(String),
    /// The check gave no result.
    Unchecked(String),
    /// The command cannot be run.
    Misconfigured(String),
}

static HAS_DEAD_GPU: AtomicBool = AtomicBool::new(false);

/// Whether a GPU of this process is lost, or needs a reset, which cannot happen while it is open.
pub fn has_dead_gpu() -> bool {
    HAS_DEAD_GPU.load(Ordering::Relaxed)
}

/// Checks the GPUs, then runs `elastic.health_command`. `settings` must be this node's own, so that
/// no other machine can make it run a command.
pub(super) async fn check(node: &NodeId, slots: u32, settings: &Config) -> Result<(), Problem> {
    type Checked = (NodeId, Instant, Result<(), Problem>);
    static LATEST: tokio::sync::Mutex<Option<Checked>> = tokio::sync::Mutex::const_new(None);
    if !settings.uses_gpus() && settings.elastic.health_command.is_none() {
        return Ok(());
    }
    // Workers that start together share one check: reuse a result that arrived during the wait.
    let asked = Instant::now();
    let mut latest = LATEST.lock().await;
    if let Some((checked_node, checked_at, result)) = &*latest
        && checked_node == node
        && *checked_at >= asked
    {
        return result.clone();
    }
    let mut result = Ok(());
    let timeout = Duration::from_secs_f64(settings.elastic.health_timeout_s);
    if settings.uses_gpus() {
        result = check_gpus(slots, timeout).await;
    }
    if let (Ok(()), Some(text)) = (&result, &settings.elastic.health_command) {
        result = command::run(text, node, timeout).await;
    }
    *latest = Some((node.clone(), Instant::now(), result.clone()));
    result
}

async fn check_gpus(slots: u32, timeout: Duration) -> Result<(), Problem> {
    /// Open for the life of the process, so that NVML queues the events between two checks.
    static GPUS: tokio::sync::Mutex<Option<Gpus>> = tokio::sync::Mutex::const_new(None);
    let checked = tokio::time::timeout(timeout, async {
        // A call that hangs keeps the lock, and so costs one thread only.
        let mut gpus = GPUS.lock().await;
        let check = move || {
            let (cuda, nvml) = (Path::new("libcuda.so.1"), Path::new("libnvidia-ml.so.1"));
            *gpus = gpus.take().or_else(|| Gpus::open(cuda, nvml, slots));
            let result = gpus.as_mut().map_or(Ok(()), Gpus::check);
            // An Xid is an error event of NVIDIA's driver.
            let is_dead = matches!(result, Err(Problem::Unhealthy(_)))
                || gpus.as_ref().is_some_and(Gpus::has_had_xid);
            HAS_DEAD_GPU.fetch_or(is_dead, Ordering::Relaxed);
            result
        };
        tokio::task::spawn_blocking(check).await.unwrap_or(Ok(()))
    });
    let hangs = || format!("NVML did not answer within {timeout:?} (elastic.health_timeout_s)");
    checked.await.unwrap_or_else(|_| Err(Problem::Unchecked(hangs())))
}
