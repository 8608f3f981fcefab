//! The dialling side: this rank calls its higher peers, all at once, again and
//! again until each has answered, while the lower ones arrive at the listener.
//! The same loop runs the TLS handshakes of both, under its deadline and abort handle.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    net::{SocketAddr, TcpStream},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};

use job_types::Token;
use rustix::{
    event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll},
    io::Errno,
    net::{AddressFamily, SendFlags, SocketFlags, SocketType, sockopt},
};

use super::{
    handshake::{ANSWER, Answer, HELLO, Hello, Key, nonce},
    tls,
};
use crate::collective::{
    AbortHandle, Error, Listener,
    host::wire::{exchange::Wire, path, stream::Stream},
};

/// Pauses between attempts grow from the first to the last, doubling.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// The kernel's long stop for bytes that nobody takes. A vanished host is found
/// by the agents' beats, a cut by [`path`] and a hang by the deadline of a call, all
/// sooner. It must be longer than any stall that is none: Linux counts a receiver that
/// is alive but busy (a closed window) as well.
const USER_TIMEOUT: Duration = Duration::from_secs(600);

/// Bytes on their way within a machine: what the sender writes is still in the caches when
/// the receiver reads it.
const LOOPBACK: usize = 256 << 10;

/// How long a rank that is out of descriptors or ports waits for some to become free. Those of the
/// previous generation are closed well within it.
const SHORTAGE: Duration = Duration::from_secs(3);

/// The peers to connect with, and the connections made so far.
pub(crate) type Streams = BTreeMap<usize, Option<Stream>>;

/// When to give up connecting.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    at: Instant,
    /// The time that is left again after each new peer.
    renewal: Duration,
}

/// A rank and the mesh that it joins. Errors have the names of ranks.
#[derive(Clone)]
pub(crate) struct Party {
    pub(crate) token: Token,
    pub(crate) key: Key,
    pub(crate) rank: usize,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) names: Vec<usize>,
    pub(crate) encrypted: bool,
}

/// Wakes a poll loop of another thread or process.
#[derive(Debug)]
pub(crate) struct Wake(pub(crate) OwnedFd);

/// One peer to call.
struct Call {
    rank: usize,
    address: SocketAddr,
    retries: u32,
    stage: Stage,
    /// Why this machine opened no socket for it.
    refused: Option<Errno>,
}

enum Stage {
    Pause { until: Instant },
    Connecting(TcpStream),
    Answering { stream: TcpStream, hello: Box<[u8; HELLO]>, answer: [u8; ANSWER], filled: usize },
    Connected,
}

impl Deadline {
    pub(crate) fn at(at: Instant) -> Self {
        Self { at, renewal: Duration::ZERO }
    }

    pub(crate) fn without_progress(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, renewal: timeout }
    }

    /// The deadline after so many more renewals.
    pub(crate) fn extended(self, renewals: u32) -> Instant {
        self.at + self.renewal * renewals
    }
}

/// Fills in a connection to every peer of `streams`. A failure in the mesh of `parent` ends it.
pub(crate) fn connect(
    party: &Party,
    arrivals: &Arc<Wake>,
    listener: &Listener,
    streams: &mut Streams,
    mut parent: Option<&mut Wire>,
    deadline: &mut Deadline,
    abort: &AbortHandle,
) -> Result<(), Error> {
    let mut calls: Vec<_> = streams
        .range(party.rank + 1..)
        .map(|(&rank, _)| Call {
            rank,
            address: party.addresses[rank],
            retries: 0,
            stage: Stage::Pause { until: Instant::now() },
            refused: None,
        })
        .collect();
    let (mut fewest_missing, mut progressed) = (streams.len(), Instant::now());
    loop {
        abort.check()?;
        parent.as_deref_mut().map_or(Ok(()), Wire::check_alive)?;
        arrivals.clear();
        let mut new = listener.arrived(party.token, |rank| streams.contains_key(&rank))?;
        for call in &mut calls {
            new.extend(call.proceed(party)?.map(|stream| (call.rank, stream)));
        }
        for (rank, stream) in new {
            configure(stream.socket()).map_err(|errno| Error::system("setsockopt", errno))?;
            streams.insert(rank, Some(stream));
        }
        for (&rank, slot) in streams.iter_mut() {
            match slot.as_mut().map_or(Ok(()), Stream::handshake) {
                Ok(()) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(errno) => {
                    *slot = None;
                    calls
                        .iter_mut()
                        .filter(|call| call.rank == rank)
                        .for_each(|call| call.pause(&errno));
                }
            }
        }
        let pending = |stream: &Stream| stream.handshake_interest().is_some();
        let missing = streams.iter().filter(|(_, stream)| stream.as_ref().is_none_or(pending));
        let waiting_for: Vec<_> = missing.map(|(rank, _)| party.names[*rank]).collect();
        let now = Instant::now();
        if waiting_for.len() < fewest_missing {
            (fewest_missing, progressed) = (waiting_for.len(), now);
            deadline.at = deadline.at.max(now + deadline.renewal);
        }
        if waiting_for.is_empty() {
            return Ok(());
        }
        // Whoever is out of sockets accuses nobody.
        let refused = calls.iter().find_map(|call| call.refused).or_else(|| listener.refused());
        match refused.and_then(Error::exhausted) {
            Some(error) if now >= deadline.at.min(progressed + SHORTAGE) => return Err(error),
            _ if now >= deadline.at => return Err(Error::Deadline { op: "connect", waiting_for }),
            _ => {}
        }
        let next =
            calls.iter().fold(deadline.at.min(now + SHORTAGE), |next, call| match call.stage {
                Stage::Pause { until } => next.min(until),
                _ => next,
            });
        let timeout = next.saturating_duration_since(now);
        wait(&calls, streams, arrivals, parent.as_deref(), abort, timeout)?;
    }
}

/// Writes a message that a fresh connection's buffer holds whole.
pub(crate) fn write_at_once(stream: &TcpStream, message: &[u8]) -> bool {
    rustix::net::send(stream, message, SendFlags::NOSIGNAL) == Ok(message.len())
}

fn wait(
    calls: &[Call],
    streams: &Streams,
    arrivals: &Wake,
    parent: Option<&Wire>,
    abort: &AbortHandle,
    timeout: Duration,
) -> Result<(), Error> {
    let mut set = Vec::with_capacity(calls.len() + 2);
    set.push(PollFd::new(abort, PollFlags::IN));
    set.push(PollFd::new(arrivals, PollFlags::IN));
    set.extend(parent.into_iter().flat_map(Wire::ends));
    for stream in streams.values().flatten() {
        set.extend(stream.handshake_interest().map(|events| PollFd::new(stream, events)));
    }
    for call in calls {
        match &call.stage {
            Stage::Connecting(stream) => set.push(PollFd::new(stream, PollFlags::OUT)),
            Stage::Answering { stream, .. } => set.push(PollFd::new(stream, PollFlags::IN)),
            Stage::Pause { .. } | Stage::Connected => {}
        }
    }
    let timeout =
        Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
    match poll(&mut set, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(Error::system("poll", errno)),
    }
}

fn configure(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT.as_millis() as u32)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, path::QUESTION)?;
    sockopt::set_tcp_keepintvl(stream, path::QUESTION)?;
    let ends = [stream.local_addr(), stream.peer_addr()];
    if let [Ok(own), Ok(peer)] = ends.map(|end| end.map(|end| end.ip()))
        && own == peer
    {
        sockopt::set_socket_send_buffer_size(stream, LOOPBACK)?;
    }
    Ok(())
}

impl Call {
    /// Goes on as far as possible without waiting; the stream, once proven.
    fn proceed(&mut self, party: &Party) -> Result<Option<Stream>, Error> {
        loop {
            match std::mem::replace(&mut self.stage, Stage::Connected) {
                Stage::Pause { until } if until > Instant::now() => {
                    self.stage = Stage::Pause { until };
                }
                Stage::Pause { .. } => match start(self.address) {
                    Ok(stream) => {
                        self.refused = None;
                        self.stage = Stage::Connecting(stream);
                    }
                    Err(errno) => {
                        self.refused = Some(errno);
                        self.pause(&errno);
                    }
                },
                Stage::Connecting(stream) => match is_connected(&stream) {
                    Ok(false) => self.stage = Stage::Connecting(stream),
                    Ok(true) => {
                        self.greet(stream, party)?;
                        continue;
                    }
                    Err(errno) => self.pause(&errno),
                },
                Stage::Answering { stream, hello, mut answer, mut filled } => {
                    match (&stream).read(&mut answer[filled..]) {
                        Ok(0) => self.pause(&"it closed the connection"),
                        Ok(bytes) => {
                            filled += bytes;
                            if filled == ANSWER {
                                return self.judge(stream, &hello, &answer, party);
                            }
                            self.stage = Stage::Answering { stream, hello, answer, filled };
                            continue;
                        }
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                            self.stage = Stage::Answering { stream, hello, answer, filled };
                        }
                        Err(error) => self.pause(&error),
                    }
                }
                Stage::Connected => {}
            }
            return Ok(None);
        }
    }

    fn greet(&mut self, stream: TcpStream, party: &Party) -> Result<(), Error> {
        let hello = Hello {
            token: party.token,
            from: party.rank as u32,
            to: self.rank as u32,
            size: party.addresses.len() as u32,
            encrypted: party.encrypted,
        };
        let hello = Box::new(hello.encode(nonce()?, &party.key));
        if write_at_once(&stream, &hello[..]) {
            self.stage = Stage::Answering { stream, hello, answer: [0; ANSWER], filled: 0 };
        } else {
            self.pause(&"it takes no hello");
        }
        Ok(())
    }

    fn judge(
        &mut self,
        stream: TcpStream,
        hello: &[u8; HELLO],
        answer: &[u8; ANSWER],
        party: &Party,
    ) -> Result<Option<Stream>, Error> {
        match party.key.read(hello, answer) {
            Answer::Genuine(confirm) if write_at_once(&stream, &confirm) => {
                let tls = party.encrypted.then(|| tls::client(party.key.seeds(hello, answer)));
                let tls = tls.transpose().map_err(|error| Error::system("TLS", error))?;
                Ok(Some(Stream::new(stream, tls)))
            }
            Answer::Genuine(_) => {
                self.pause(&"it takes no confirmation");
                Ok(None)
            }
            Answer::Foreign => {
                self.pause(&"it does not hold the key of this generation");
                Ok(None)
            }
            Answer::Stale => Err(Error::refused(format!(
                "generation {} is over, rank {} at {} is in a newer one",
                party.token, party.names[self.rank], self.address
            ))),
        }
    }

    fn pause(&mut self, why: &dyn std::fmt::Display) {
        tracing::trace!(rank = self.rank, address = %self.address, %why, "calling again");
        let until = Instant::now() + job_types::backoff(PAUSES.0, PAUSES.1, self.retries);
        (self.stage, self.retries) = (Stage::Pause { until }, self.retries + 1);
    }
}

fn start(address: SocketAddr) -> rustix::io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(errno) => Err(errno),
    }
}

fn is_connected(stream: &TcpStream) -> rustix::io::Result<bool> {
    sockopt::socket_error(stream)??;
    match rustix::net::getpeername(stream) {
        Ok(_) => Ok(true),
        Err(Errno::NOTCONN) => Ok(false),
        Err(errno) => Err(errno),
    }
}

impl Wake {
    pub(crate) fn new() -> Result<Self, Error> {
        eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map(Self)
            .map_err(|errno| Error::system("eventfd", errno))
    }

    pub(crate) fn wake(&self) {
        // Fails only when the counter is full, and then the loop is awake.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    pub(crate) fn clear(&self) {
        // Fails when there is nothing to clear.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl AsFd for Wake {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
