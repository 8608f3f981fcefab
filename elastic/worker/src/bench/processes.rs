//! Other processes of this machine: what they have computed, and where they do.

use anyhow::Result;
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    time::clock_getcpuclockid,
    unistd::Pid,
};
use procfs::process::{Process, all_processes};
use rustix::process::{getpriority_process, setpriority_process};

fn of(id: u32) -> Option<Process> {
    Process::new(id.cast_signed()).ok()
}

fn pid(id: u32) -> Pid {
    Pid::from_raw(id.cast_signed())
}

/// A process and all that come from it.
pub(super) fn family(first: u32) -> Vec<u32> {
    let mut family = vec![first];
    let processes = all_processes().into_iter().flatten().flatten();
    let stats: Vec<_> = processes.filter_map(|process| process.stat().ok()).collect();
    let mut at = 0;
    while let Some(parent) = family.get(at).copied() {
        let children = stats.iter().filter(|stat| stat.ppid == parent.cast_signed());
        family.extend(children.map(|stat| stat.pid.cast_unsigned()));
        at += 1;
    }
    family
}

/// The threads of processes that have this name.
pub(super) fn threads(processes: &[u32], name: &str) -> Vec<u32> {
    let tasks = processes.iter().filter_map(|id| of(*id)?.tasks().ok()).flatten().flatten();
    let named = tasks.filter(|task| task.stat().is_ok_and(|stat| stat.comm == name));
    named.map(|task| task.tid.cast_unsigned()).collect()
}

/// Seconds that processes were computing, with all threads that they had: by their own clocks,
/// since the kernel's tables count in hundredths of a second.
pub(super) fn processor_time(processes: &[u32]) -> f64 {
    let seconds = |id: &u32| -> Option<f64> {
        let time = clock_getcpuclockid(pid(*id)).ok()?.now().ok()?;
        Some(time.tv_sec() as f64 + time.tv_nsec() as f64 / 1e9)
    };
    processes.iter().filter_map(seconds).sum()
}

/// The same of threads, from the scheduler's nanoseconds: their clocks are for their own
/// process alone.
pub(super) fn thread_time(threads: &[u32]) -> f64 {
    let seconds = |id: &u32| Some(of(*id)?.schedstat().ok()?.sum_exec_runtime as f64 / 1e9);
    threads.iter().filter_map(seconds).sum()
}

/// Has two threads share a processor, the `nth` of those there are, with the priority of the
/// first.
pub(super) fn share_processor(nth: usize, first: u32, second: u32) -> Result<()> {
    let own = sched_getaffinity(Pid::this())?;
    let there = (0..CpuSet::count()).filter(|cpu| own.is_set(*cpu).unwrap_or(false));
    let there: Vec<usize> = there.collect();
    let mut place = CpuSet::new();
    place.set(there[nth % there.len()])?;
    for thread in [first, second] {
        sched_setaffinity(pid(thread), &place)?;
    }
    let id = |thread: u32| rustix::process::Pid::from_raw(thread.cast_signed());
    let priority = getpriority_process(id(first))?;
    Ok(setpriority_process(id(second), priority)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_computes_and_is_of_its_own_family() {
        let own = std::process::id();
        assert!(family(own).contains(&own));
        let thread = std::thread::Builder::new().name("busy".into()).spawn(move || {
            let busy = threads(&[own], "busy");
            let before = (processor_time(&[own]), thread_time(&busy));
            let begun = std::time::Instant::now();
            while begun.elapsed().as_millis() < 30 {}
            (processor_time(&[own]) - before.0, thread_time(&busy) - before.1)
        });
        let (process, thread) = thread.unwrap().join().unwrap();
        assert!(process > 1e-3 && thread > 1e-3, "{process} s, of them {thread} s in the thread");
    }
}
