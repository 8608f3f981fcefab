//! The most memory that this process had, as Linux counts it.

use anyhow::{Context, Result};
use procfs::process::{ClearRefs, Process};

/// Bytes that `work` needed at its peak beyond what was there before.
pub(super) fn extra(work: impl FnOnce() -> Result<()>) -> Result<u64> {
    let process = Process::myself()?;
    process.clear_refs(ClearRefs::PeakRSS).context("cannot write /proc/self/clear_refs")?;
    let before = process.status()?.vmrss.context("/proc/self/status has no VmRSS")?;
    work()?;
    let peak = process.status()?.vmhwm.context("/proc/self/status has no VmHWM")?;
    Ok(peak.saturating_sub(before) << 10)
}
