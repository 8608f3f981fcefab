//! What this machine has, and what this process took of it.

mod device;
pub mod driver;
mod memory;
mod programs;
mod ranks;

use std::fs;

use actors::agent::processes::oom::cgroup_memory_limit;
use transport::collective::{Gpu, Libraries};

pub(crate) use self::ranks::BFLOAT16_SM;
pub use self::{
    device::{choose_device, cpu_precision_note, precision_note, resolve_device},
    memory::{
        check_memory, check_planned_gpu_memory, check_start, check_usable_gpu_memory, memory_parts,
    },
    programs::{check_health_command, query, worker_program},
    ranks::{
        RankPlan, beside_nccl, gpu_machine, gpu_note, host, nccl_bytes, peer_policy, planned_gpu,
        planned_machine, profile, rank_plan, worker_node,
    },
};

/// Bytes of memory and swap, or of memory alone where a control group has a limit; none where
/// the system does not say.
#[must_use]
pub fn memory() -> Option<u64> {
    let table = fs::read_to_string("/proc/meminfo").ok()?;
    let all = value(&table, "MemTotal:")? + value(&table, "SwapTotal:").unwrap_or(0);
    Some(cgroup_memory_limit().map_or(all, |limit| limit.min(all)))
}

/// Most bytes of memory that this process had so far; 0 where the system does not say.
#[must_use]
pub fn most_used() -> u64 {
    value(&fs::read_to_string("/proc/self/status").unwrap_or_default(), "VmHWM:").unwrap_or(0)
}

/// Bytes of memory that are this process's alone now; 0 where the system does not say.
#[must_use]
pub fn private() -> u64 {
    value(&fs::read_to_string("/proc/self/status").unwrap_or_default(), "RssAnon:").unwrap_or(0)
}

/// A value of one of the system's tables, in bytes.
fn value(table: &str, key: &str) -> Option<u64> {
    let value = table.lines().find_map(|line| line.strip_prefix(key))?;
    let kibibytes: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
    Some(1024 * kibibytes)
}

/// Whether the CUDA driver shows this process a GPU.
#[must_use]
pub fn has_gpu() -> bool {
    gpu_count() > 0
}

/// The number of GPUs that the CUDA driver shows this process.
#[must_use]
pub fn gpu_count() -> usize {
    Gpu::count(&Libraries::default()).map_or(0, |count| count as usize)
}

/// How many visible GPUs, from the first on, are of one model. A workstation may have another one
/// for its display, and other models round differently.
#[must_use]
pub fn equal_gpus() -> u32 {
    let gpus = Gpu::list(&Libraries::default()).unwrap_or_default();
    gpus.iter().take_while(|gpu| gpu.name == gpus[0].name).count() as u32
}

/// The compute capability of the first visible GPU, such as 90.
pub(crate) fn gpu_capability() -> Option<u32> {
    let (major, minor) = Gpu::list(&Libraries::default()).ok()?.first()?.capability;
    Some(10 * major + minor)
}

/// Bytes of memory of the smallest among the first `count` visible GPUs.
pub fn gpu_memory(count: u32) -> Option<u64> {
    let gpus = Gpu::list(&Libraries::default()).ok()?;
    gpus.iter().take(count as usize).map(|gpu| gpu.memory).min()
}

/// The name and the bytes of memory of the first visible GPU.
pub(crate) fn first_gpu() -> Option<(String, u64)> {
    Gpu::list(&Libraries::default()).ok()?.into_iter().next().map(|gpu| (gpu.name, gpu.memory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_less_than_its_machine() {
        let (all, most) = (memory().expect("Linux says"), most_used());
        assert!(private() <= most && most < all && most > 0, "{most} of {all}");
    }
}
