//! Makes a disk fill up, fail or hang, without root and without a hook in the job. seccomp passes
//! system calls to a server thread, which fails or blocks those on files in the dump folder.
//!
//! `RLIMIT_FSIZE` would be simpler, but it also fails shared memory, and has the wrong error.

mod ffi;

use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
};

use nix::libc::{self, c_long};
use parking_lot::{Mutex, MutexGuard};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

use ffi::Listener;

/// The intercepted calls. Only the first [`WRITES`] need space, and so fail on a full disk.
const CALLS: [c_long; 16] = [
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_fallocate,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_preadv2,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_ftruncate,
];
const WRITES: usize = 8;

/// How often the server checks whether its `Disk` or an `Outage` was dropped.
const POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// The files below a folder, as the processes of [`Disk::attach`] see them.
pub(crate) struct Disk {
    folder: PathBuf,
    /// The harness's own files and folders in it, which never fail.
    spared: Vec<PathBuf>,
    outages: Mutex<Vec<Weak<Outage>>>,
}

/// What an outage does to a call.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Answer {
    /// ENOSPC fails writes. Any other error also fails reads and syncs.
    Fail(Errno),
    /// The call blocks until the outage is over.
    Hold,
}

/// A disk fault, which lasts until this value is dropped.
pub(crate) struct Outage {
    answer: Answer,
    /// Only processes with this `NAME=value` in their environment are affected.
    env_entry: Option<String>,
    affected: AtomicU64,
}

impl Disk {
    /// `spared` are names in `folder`, which must exist.
    pub(crate) fn new(folder: &std::path::Path, spared: &[&str]) -> io::Result<Arc<Self>> {
        let folder = folder.canonicalize()?;
        let spared = spared.iter().map(|name| folder.join(name)).collect();
        Ok(Arc::new(Self { folder, spared, outages: Mutex::default() }))
    }

    /// Runs `start` on a thread whose descendants, threads and processes, use this disk.
    pub(crate) fn attach<T: Send>(
        self: &Arc<Self>,
        start: impl FnOnce() -> T + Send,
    ) -> io::Result<T> {
        let (disk, (sender, listener)) = (Arc::downgrade(self), mpsc::channel());
        // Start the server before installing the filter, or its own calls would be intercepted.
        let server = move || listener.recv().map(|listener| serve(&disk, &listener));
        thread::Builder::new().name("disk".into()).spawn(server)?;
        let attached = move || {
            _ = sender.send(Listener::install(&CALLS)?);
            Ok(start())
        };
        thread::scope(|scope| scope.spawn(attached).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub(crate) fn fail(&self, answer: Answer, env_entry: Option<String>) -> Arc<Outage> {
        let outage = Arc::new(Outage { answer, env_entry, affected: AtomicU64::new(0) });
        self.outages().push(Arc::downgrade(&outage));
        outage
    }

    fn outages(&self) -> MutexGuard<'_, Vec<Weak<Outage>>> {
        self.outages.lock()
    }

    fn outage_for(&self, call: &libc::seccomp_notif) -> Option<Arc<Outage>> {
        let mut outages = self.outages();
        outages.retain(|outage| outage.strong_count() > 0);
        if outages.is_empty() {
            return None;
        }
        let (thread, number) = (call.pid, c_long::from(call.data.nr));
        // `copy_file_range` writes to its third argument. The other calls act on their first.
        let fd = call.data.args[if number == libc::SYS_copy_file_range { 2 } else { 0 }] as i32;
        let file = fs::read_link(format!("/proc/{thread}/fd/{fd}")).ok()?;
        if !file.starts_with(&self.folder) || self.spared.iter().any(|own| file.starts_with(own)) {
            return None;
        }
        let has_env = |env_entry: &String| {
            let environment = fs::read(format!("/proc/{thread}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|pair| pair == env_entry.as_bytes())
        };
        let outage = outages.iter().filter_map(Weak::upgrade).find(|outage| {
            (outage.answer != Answer::Fail(Errno::NOSPC) || CALLS[..WRITES].contains(&number))
                && outage.env_entry.as_ref().is_none_or(has_env)
        })?;
        outage.affected.fetch_add(1, Relaxed);
        Some(outage)
    }
}

impl Outage {
    /// The number of calls that it failed or held.
    pub(crate) fn affected(&self) -> u64 {
        self.affected.load(Relaxed)
    }

    pub(crate) fn hangs(&self) -> bool {
        self.answer == Answer::Hold
    }
}

/// Answers calls until the disk is dropped or no process is left.
fn serve(disk: &Weak<Disk>, listener: &Listener) {
    // Blocked calls by thread ID: a thread that a signal interrupts repeats its call.
    let mut held: BTreeMap<u32, (libc::seccomp_notif, Weak<Outage>)> = BTreeMap::new();
    while let Some(disk) = disk.upgrade() {
        let mut ready = [PollFd::new(&listener.0, PollFlags::IN)];
        _ = poll(&mut ready, Some(&POLL));
        let mut calls = Vec::new();
        held.retain(|_, (call, outage)| {
            let is_over = outage.strong_count() == 0;
            calls.extend(is_over.then_some(*call));
            !is_over
        });
        if ready[0].revents().contains(PollFlags::IN) {
            calls.extend(listener.receive());
        } else if ready[0].revents().contains(PollFlags::HUP) {
            return;
        }
        for call in calls {
            match disk.outage_for(&call).map(|outage| (outage.answer, Arc::downgrade(&outage))) {
                None => listener.answer(&call, None),
                Some((Answer::Fail(error), _)) => listener.answer(&call, Some(error)),
                Some((Answer::Hold, outage)) => _ = held.insert(call.pid, (call, outage)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_outage_fails_the_calls_of_marked_processes_on_files_in_the_folder() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("dump");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("old"), "text").unwrap();
        let disk = Disk::new(&folder, &["spared"]).unwrap();
        let error = |node: &str, script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]).current_dir(&folder).envs([("NODE", node), ("LC_ALL", "C")]);
            let output = disk.attach(|| shell.output()).unwrap().unwrap();
            String::from_utf8_lossy(&output.stderr).into_owned()
        };
        let full = disk.fail(Answer::Fail(Errno::NOSPC), Some("NODE=a".into()));
        assert!(error("a", "env echo x >new").contains("No space left on device"));
        assert_eq!(error("a", "echo x >spared; echo x >../outside; head old"), "");
        assert_eq!(error("b", "echo x >new"), "");
        assert_eq!(full.affected(), 1);
        drop(full);
        assert_eq!(error("a", "echo x >new"), "");
        let _failing = disk.fail(Answer::Fail(Errno::IO), None);
        assert!(error("b", "head old").contains("Input/output error"));
    }

    #[test]
    fn a_hanging_disk_completes_a_write_only_after_the_outage() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::new(folder.path(), &[]).unwrap();
        let hang = disk.fail(Answer::Hold, None);
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo x >new"]).current_dir(&folder);
        let mut child = disk.attach(|| shell.spawn()).unwrap().unwrap();
        while hang.affected() == 0 {
            assert_eq!(child.try_wait().unwrap(), None);
            thread::sleep(std::time::Duration::from_millis(10));
        }
        thread::sleep(std::time::Duration::from_millis(200));
        assert_eq!(fs::read(folder.path().join("new")).unwrap(), b"");
        drop(hang);
        assert!(child.wait().unwrap().success());
        assert_eq!(fs::read(folder.path().join("new")).unwrap(), b"x\n");
    }
}
