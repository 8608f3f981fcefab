//! Which processes belong to a run, read from `/proc`: it works for processes
//! that hang or that lost their parent, and it needs nobody's answer.

use std::{fs, os::fd::OwnedFd, path::Path};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use procfs::process::{self as proc, all_processes};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{PidfdFlags, pidfd_open},
};

/// Environment variable that every process of a run inherits.
pub(crate) const MARK: &str = "ELASTIC_CHAOS_RUN";

/// What a process of a run is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// `elastic run --standalone`.
    Launcher,
    /// `elastic run` of this node.
    Agent(String),
    /// A worker.
    Worker,
}

/// A process of a run.
#[derive(Clone, Debug)]
pub struct Process {
    /// Its id.
    pub pid: Pid,
    /// Its parent: for a worker, its agent.
    pub parent: Pid,
    /// What it is.
    pub role: Role,
}

impl Process {
    /// Sends a signal; false when the process is gone already.
    #[must_use]
    pub fn signal(&self, signal: Signal) -> bool {
        kill(self.pid, signal).is_ok()
    }

    /// Unlike a process ID, this can never come to mean another process.
    pub(crate) fn pidfd(&self) -> Option<OwnedFd> {
        pidfd_open(rustix::process::Pid::from_raw(self.pid.as_raw())?, PidfdFlags::empty()).ok()
    }
}

/// Whether the last thread of a process has exited. [`processes`] stops listing a process once its
/// main thread has, while the others may still hold its files.
pub(crate) fn has_exited(pidfd: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
}

/// Sends a signal to what `find` finds; false when there was nothing.
pub fn send(found: Option<Process>, signal: Signal) -> bool {
    found.is_some_and(|process| process.signal(signal))
}

/// Every process, zombies aside, that was started for the run in `folder`.
#[must_use]
pub fn processes(folder: &Path) -> Vec<Process> {
    let mark = format!("{MARK}={}", folder.display());
    all().filter_map(|process| look(&process, &mark)).collect()
}

fn all() -> impl Iterator<Item = proc::Process> {
    all_processes().into_iter().flatten().flatten()
}

/// Zombies whose parent is one of these.
pub(super) fn zombies(parents: &[Pid]) -> Vec<Pid> {
    all()
        .filter_map(|process| process.stat().ok())
        .filter(|stat| stat.state == 'Z' && parents.contains(&Pid::from_raw(stat.ppid)))
        .map(|stat| Pid::from_raw(stat.pid))
        .collect()
}

fn look(process: &proc::Process, mark: &str) -> Option<Process> {
    // As bytes, since arguments need not be UTF-8.
    let file = |name: &str| fs::read(format!("/proc/{}/{name}", process.pid)).ok();
    let marked = file("environ")?.split(|byte| *byte == 0).any(|pair| pair == mark.as_bytes());
    if !marked {
        return None;
    }
    let parent = Pid::from_raw(process.stat().ok()?.ppid);
    let command = file("cmdline")?;
    let mut words = command.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    let role = match words.find(|word| word == "--node-id" || word == "--standalone").as_deref() {
        Some("--node-id") => Role::Agent(words.next()?.into_owned()),
        Some(_) => Role::Launcher,
        None => Role::Worker,
    };
    Some(Process { pid: Pid::from_raw(process.pid), parent, role })
}
