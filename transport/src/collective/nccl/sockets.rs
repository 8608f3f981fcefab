//! Finds the TCP connections on which NCCL moves data, so that an abort can shut them down.
//!
//! On the network cards of AWS and GCP, NCCL sends and receives in helper threads. They ignore the
//! abort flag until their chunk is complete, and `ncclCommAbort` joins them (NCCL's
//! `src/transport/net_socket.cc`). If the peer has gone silent, or has itself aborted and no longer
//! reads, only a socket error ends that wait.
//!
//! NCCL does not list its sockets, and may use any interface and address family. So they are
//! recognized by how NCCL sets them up and uses them:
//!
//! - They lack `FD_CLOEXEC`, which Rust and Python set on all of theirs.
//! - They are non-blocking, and have `TCP_NODELAY`.
//! - Data flows in one direction only. That excludes TLS, HTTP and any other protocol with
//!   replies, as well as NCCL's own proxy and RAS connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{Shutdown, SocketAddr, TcpStream},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::fs::MetadataExt,
    },
};

use rustix::fs::{OFlags, fcntl_getfl};

/// A connection that has never moved data has carried at most this: NCCL's 13 bytes of handshake,
/// and the SYN and FIN, which Linux counts as bytes.
const HANDSHAKE_BYTES: u64 = 15;

#[derive(Clone, Debug, Default)]
pub(super) struct Sockets(BTreeSet<Descriptor>);

impl Sockets {
    /// The sockets that a helper thread may be waiting on.
    ///
    /// A channel with helper threads has a control socket and at least one data socket, all
    /// connected to one listener. A communicator that has launched nothing has no such sockets.
    pub(super) fn in_use() -> Self {
        let mut channels: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for connection in connections() {
            channels.entry(connection.listener).or_default().push(connection);
        }
        let used = channels.into_values().filter(|channel| {
            channel.len() > 1 && channel.iter().any(|socket| socket.bytes > HANDSHAKE_BYTES)
        });
        Self(used.flatten().map(|connection| connection.descriptor).collect())
    }

    /// Also the sockets of channels without helper threads or without traffic, and some of NCCL's
    /// bootstrap sockets.
    pub(super) fn all() -> Self {
        Self(connections().map(|connection| connection.descriptor).collect())
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(&self.0 & &other.0)
    }

    /// Makes every send and receive on these sockets fail, except on those in `spared`. The
    /// descriptors stay open, for NCCL to close. Returns how many were shut down.
    pub(super) fn shut_down(&self, spared: &Self) -> usize {
        let sockets = self.0.difference(&spared.0).filter_map(|descriptor| descriptor.open());
        sockets.filter(|socket| socket.shutdown(Shutdown::Both).is_ok()).count()
    }
}

/// A socket that other threads own. They may close it, and its number may then be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Descriptor {
    number: RawFd,
    inode: u64,
}

impl Descriptor {
    /// The descriptor with this number, if it is a socket without `FD_CLOEXEC`.
    fn inheritable(number: RawFd) -> Option<Self> {
        let target = std::fs::read_link(format!("/proc/self/fd/{number}")).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?;
        // SAFETY: it only reads flags, and fails if the descriptor is not open.
        let flags = unsafe { libc::fcntl(number, libc::F_GETFD) };
        (flags == 0).then_some(Self { number, inode })
    }

    /// A duplicate, unless the number no longer stands for this socket.
    fn open(self) -> Option<TcpStream> {
        // SAFETY: it leaves the descriptor as it is, and fails if that is not open.
        let duplicate = unsafe { libc::fcntl(self.number, libc::F_DUPFD_CLOEXEC, 0) };
        if duplicate < 0 {
            return None;
        }
        // SAFETY: it was just opened, and has no other owner.
        let file = unsafe { File::from_raw_fd(duplicate) };
        (file.metadata().ok()?.ino() == self.inode).then(|| OwnedFd::from(file).into())
    }
}

/// A one-way connection with NCCL's socket options.
struct Connection {
    descriptor: Descriptor,
    /// Identifies the channel: `(whether this end receives, the receiving end's address)`.
    listener: (bool, SocketAddr),
    /// The bytes received, or handed to the kernel for sending.
    bytes: u64,
}

impl Connection {
    fn inspect(descriptor: Descriptor) -> Option<Self> {
        let socket = descriptor.open()?;
        let is_non_blocking = fcntl_getfl(&socket).ok()?.contains(OFlags::NONBLOCK);
        if !is_non_blocking || !socket.nodelay().ok()? {
            return None;
        }
        let info = tcp_info(&socket)?;
        let sent = info.tcpi_bytes_acked + u64::from(info.tcpi_notsent_bytes);
        let (listener, bytes) = match (info.tcpi_data_segs_in, info.tcpi_data_segs_out) {
            // A listening socket has no peer.
            (0, _) => ((false, socket.peer_addr().ok()?), sent),
            (_, 0) => ((true, socket.local_addr().ok()?), info.tcpi_bytes_received),
            _ => return None,
        };
        Some(Self { descriptor, listener, bytes })
    }
}

fn connections() -> impl Iterator<Item = Connection> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    // Listed first, because inspecting opens descriptors.
    let numbers: Vec<RawFd> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    numbers.into_iter().filter_map(Descriptor::inheritable).filter_map(Connection::inspect)
}

fn tcp_info(socket: &TcpStream) -> Option<libc::tcp_info> {
    // SAFETY: it consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: it writes at most `length` bytes.
    let result = unsafe {
        let place = (&raw mut info).cast();
        libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, place, &mut length)
    };
    (result == 0).then_some(info)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{ErrorKind, Read, Write},
        net::TcpListener,
    };

    use rustix::io::{FdFlags, fcntl_setfd};

    use super::*;

    /// The two ends of a connection.
    struct Ends {
        sender: TcpStream,
        receiver: TcpStream,
    }

    /// Connections to one listener, set up as NCCL does. The first one also carries `bytes`.
    fn channel(address: &str, sockets: usize, bytes: usize) -> Vec<Ends> {
        let listener = TcpListener::bind(address).unwrap();
        let connect = |index| {
            let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let mut receiver = listener.accept().unwrap().0;
            let mut data = vec![0; if index == 0 { 13 + bytes } else { 13 }];
            sender.write_all(&data).unwrap();
            receiver.read_exact(&mut data).unwrap();
            for socket in [&sender, &receiver] {
                socket.set_nonblocking(true).unwrap();
                socket.set_nodelay(true).unwrap();
                fcntl_setfd(socket, FdFlags::empty()).unwrap();
            }
            Ends { sender, receiver }
        };
        (0..sockets).map(connect).collect()
    }

    /// A channel in use, whose sockets then stop looking like NCCL's.
    fn foreign(change: impl Fn(&TcpStream)) -> Vec<Ends> {
        let channel = channel("127.0.0.1:0", 2, 100);
        for ends in &channel {
            change(&ends.sender);
            change(&ends.receiver);
        }
        channel
    }

    /// How many of the sockets can still send.
    fn working(channel: &[Ends]) -> usize {
        let sockets = channel.iter().flat_map(|ends| [&ends.sender, &ends.receiver]);
        let works = |mut socket: &TcpStream| match socket.write(&[]) {
            Err(error) => error.kind() != ErrorKind::BrokenPipe,
            Ok(_) => true,
        };
        sockets.filter(|socket| works(socket)).count()
    }

    /// A single test, because it shuts down sockets of the whole process.
    #[test]
    fn only_the_data_sockets_of_aborted_communicators_are_shut_down() {
        let older = channel("127.0.0.1:0", 2, 100);
        let spared = Sockets::in_use();
        // A message's size, and nothing of its data yet.
        let stalled = channel("127.0.0.1:0", 3, 4);
        let ipv6 = if TcpListener::bind("[::1]:0").is_ok() { "[::1]:0" } else { "127.0.0.1:0" };
        let stalled_ipv6 = channel(ipv6, 2, 100);
        let unused = channel("127.0.0.1:0", 2, 0);
        let bootstrap = channel("127.0.0.1:0", 1, 100);
        let others = [
            foreign(|socket| fcntl_setfd(socket, FdFlags::CLOEXEC).unwrap()),
            foreign(|socket| socket.set_nodelay(false).unwrap()),
            foreign(|socket| socket.set_nonblocking(false).unwrap()),
            foreign(|mut socket| socket.write_all(b"a request, or its reply").unwrap()),
        ];

        Sockets::in_use().shut_down(&spared);
        let channels = [&older, &stalled, &stalled_ipv6, &unused, &bootstrap];
        assert_eq!(channels.map(|channel| working(channel)), [4, 0, 0, 4, 2]);
        assert_eq!((&stalled[1].receiver).read(&mut [0]).unwrap(), 0);

        Sockets::all().shut_down(&spared);
        assert_eq!(channels.map(|channel| working(channel)), [4, 0, 0, 0, 0]);
        assert_eq!(others.each_ref().map(|channel| working(channel)), [4; 4]);

        let closed = Descriptor::inheritable(older[0].sender.as_raw_fd()).unwrap();
        let reused = Descriptor { number: older[1].sender.as_raw_fd(), ..closed };
        assert!(closed.open().is_some() && reused.open().is_none());
    }
}
