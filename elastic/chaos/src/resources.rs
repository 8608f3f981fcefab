//! What a process holds, read from `/proc`: descriptors and sockets by kind,
//! threads by name, shared memory, resident memory (LIVE-2).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use procfs::{
    net::TcpState,
    process::{self as proc, FDTarget},
};

use super::process::Process;

/// What one process holds.
#[derive(Clone, Debug, Default)]
pub struct Resources {
    /// Descriptors by kind: `file`, `pidfd`, `tcp listening`, `udp`, `unix`, …
    pub descriptors: BTreeMap<String, usize>,
    /// Threads by name.
    pub threads: BTreeMap<String, usize>,
    /// Mappings that other processes can share: memfd, `/dev/shm`, System V.
    pub shared: usize,
    /// Resident memory in KiB.
    pub kib: u64,
}

/// A socket of the kernel's tables.
#[derive(Clone, Debug)]
struct Socket {
    kind: &'static str,
    port: Option<u16>,
}

/// Sockets by inode.
#[derive(Clone, Debug, Default)]
pub struct Sockets(BTreeMap<u64, Socket>);

impl Process {
    /// What it holds now; `None` when it is gone.
    #[must_use]
    pub fn resources(&self) -> Option<Resources> {
        let process = self.open()?;
        let sockets = Sockets::of(&process);
        let mut found = Resources::default();
        for descriptor in process.fd().ok()?.flatten() {
            *found.descriptors.entry(sockets.kind(&descriptor.target).into()).or_default() += 1;
        }
        for task in process.tasks().ok()?.flatten() {
            let name = task.stat().map(|stat| stat.comm).unwrap_or_default();
            *found.threads.entry(name).or_default() += 1;
        }
        let maps = fs::read_to_string(format!("/proc/{}/maps", self.pid)).ok()?;
        let shared =
            |line: &&str| ["/memfd:", "/dev/shm/", "/SYSV"].iter().any(|at| line.contains(at));
        found.shared = maps.lines().filter(shared).count();
        found.kib = process.statm().ok()?.resident * procfs::page_size() / 1024;
        // A zombie has no memory.
        (found.kib > 0).then_some(found)
    }

    /// Ports on which it listens or that its datagram sockets have.
    #[must_use]
    pub fn ports(&self) -> BTreeSet<u16> {
        let sockets = self.open().as_ref().map(Sockets::of).unwrap_or_default();
        let own = self.socket_inodes().filter_map(|inode| sockets.0.get(&inode));
        own.filter(|socket| socket.kind == "tcp listening" || socket.kind == "udp")
            .filter_map(|socket| socket.port)
            .collect()
    }

    pub(crate) fn socket_inodes(&self) -> impl Iterator<Item = u64> {
        let descriptors = self.open().and_then(|process| process.fd().ok());
        descriptors.into_iter().flatten().flatten().filter_map(|it| match it.target {
            FDTarget::Socket(inode) => Some(inode),
            _ => None,
        })
    }

    fn open(&self) -> Option<proc::Process> {
        proc::Process::new(self.pid.as_raw()).ok()
    }
}

impl Resources {
    /// All descriptors.
    #[must_use]
    pub fn open(&self) -> usize {
        self.descriptors.values().sum()
    }

    /// All threads.
    #[must_use]
    pub fn running(&self) -> usize {
        self.threads.values().sum()
    }

    /// Kinds of which there are more than `more` beyond `before`.
    #[must_use]
    pub fn grown(&self, before: &Self, more: usize) -> Vec<String> {
        let kinds = [(&self.descriptors, &before.descriptors), (&self.threads, &before.threads)];
        let mut grown = Vec::new();
        for (after, before) in kinds {
            for (kind, count) in after {
                let was = before.get(kind).copied().unwrap_or_default();
                if *count > was + more {
                    grown.push(format!("{kind}: {was} -> {count}"));
                }
            }
        }
        if self.shared > before.shared {
            grown.push(format!("shared mappings: {} -> {}", before.shared, self.shared));
        }
        grown
    }
}

impl Sockets {
    /// Of this machine.
    #[must_use]
    pub fn all() -> Self {
        proc::Process::myself().as_ref().map(Self::of).unwrap_or_default()
    }

    /// Connections at these ports that no process owns, those aside that the
    /// kernel keeps for a minute on purpose. An owned one is somebody else's, who
    /// was given the port since.
    #[must_use]
    pub fn orphans(&self, ports: &BTreeSet<u16>) -> Vec<u16> {
        let sockets = self.0.iter().filter(|(inode, _)| **inode > u64::MAX / 2);
        sockets.filter_map(|(_, socket)| socket.port).filter(|port| ports.contains(port)).collect()
    }

    /// As a process sees them, whose network may be its own.
    fn of(process: &proc::Process) -> Self {
        let mut sockets = BTreeMap::new();
        let mut add = |inode: u64, kind: &'static str, port: Option<u16>| {
            // Orphans of the kernel have inode 0 in common.
            let key = if inode == 0 { u64::MAX - sockets.len() as u64 } else { inode };
            sockets.insert(key, Socket { kind, port });
        };
        for tcp in [process.tcp(), process.tcp6()].into_iter().flatten().flatten() {
            let kind = match tcp.state {
                TcpState::TimeWait => continue,
                TcpState::Listen => "tcp listening",
                _ => "tcp",
            };
            add(tcp.inode, kind, Some(tcp.local_address.port()));
        }
        for udp in [process.udp(), process.udp6()].into_iter().flatten().flatten() {
            add(udp.inode, "udp", Some(udp.local_address.port()));
        }
        for unix in process.unix().unwrap_or_default() {
            add(unix.inode, "unix", None);
        }
        Self(sockets)
    }

    fn kind<'a>(&self, target: &'a FDTarget) -> &'a str {
        match target {
            FDTarget::Socket(inode) => self.0.get(inode).map_or("socket", |found| found.kind),
            FDTarget::AnonInode(kind) => kind.trim_matches(['[', ']']),
            FDTarget::Pipe(_) => "pipe",
            FDTarget::MemFD(_) => "memfd",
            _ => "file",
        }
    }
}

/// Shared memory of this machine that outlives processes: files of `/dev/shm` and
/// segments of System V.
#[must_use]
pub fn shared_memory() -> BTreeSet<String> {
    let entries = fs::read_dir("/dev/shm").into_iter().flatten().flatten();
    let files = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let segments = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
    let id = |line: &str| line.split_whitespace().nth(1).map(|id| format!("segment {id}"));
    files.chain(segments.lines().skip(1).filter_map(id)).collect()
}
