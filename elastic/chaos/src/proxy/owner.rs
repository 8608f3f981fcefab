//! Which node a connection comes from: the kernel knows the process at its other
//! end.

use std::{
    collections::HashMap,
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Instant,
};

use parking_lot::Mutex;

use crate::{Process, Role, nodes::node_index, processes};

/// The node that holds each TCP socket, by its local and remote address.
type Table = HashMap<[SocketAddr; 2], usize>;

/// The latest scan of `/proc`, and when it began.
///
/// A scan takes milliseconds of CPU time, and a mesh opens all of its connections at once. With one
/// scan for each, they would time out on a busy machine, and so would every retry.
#[derive(Debug, Default)]
pub(super) struct Owners(Mutex<Option<(Instant, Table)>>);

impl Owners {
    /// The node whose process holds the other end; `None` for a process outside the job.
    pub(super) fn of(&self, folder: &Path, stream: &TcpStream) -> Option<usize> {
        let accepted = Instant::now();
        let ends = [stream.peer_addr().ok()?, stream.local_addr().ok()?];
        let mut latest = self.0.lock();
        latest.take_if(|(began, _)| *began < accepted);
        latest.get_or_insert_with(|| (Instant::now(), scan(folder))).1.get(&ends).copied()
    }
}

fn scan(folder: &Path) -> Table {
    let processes = processes(folder);
    let mut nodes = HashMap::new();
    for process in &processes {
        if let Some(node) = node_of(process, &processes) {
            nodes.extend(process.socket_inodes().map(|inode| (inode, node)));
        }
    }
    let sockets = procfs::net::tcp().into_iter().flatten();
    sockets
        .filter_map(|it| Some(([it.local_address, it.remote_address], *nodes.get(&it.inode)?)))
        .collect()
}

fn node_of(process: &Process, all: &[Process]) -> Option<usize> {
    let agent = match process.role {
        Role::Worker => all.iter().find(|other| other.pid == process.parent)?,
        _ => process,
    };
    let Role::Agent(name) = &agent.role else { return None };
    node_index(name)
}
