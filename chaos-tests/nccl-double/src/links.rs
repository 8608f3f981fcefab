//! How ranks reach each other: a Unix socket for each pair and direction.
//!
//! A communicator shares its sockets with those split off it, and each message names its
//! communicator, call and size. So a receiver notices when a peer launches in another order.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{ErrorKind, Read, Write},
    os::{
        fd::OwnedFd,
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

const REDIAL: Duration = Duration::from_millis(5);
const LABEL: usize = 96;

/// A name that nobody else has.
pub type Id = u128;

/// Why a transfer did not complete.
#[derive(Clone, Debug)]
pub enum Failure {
    Aborted,
    /// A peer has exited, or has aborted its communicator.
    PeerGone,
    Mismatch(String),
    /// NCCL's own allocation failed, with this last warning.
    OutOfMemory(&'static str),
}

/// A communicator's abort flag, which ends all of its waits.
#[derive(Debug)]
pub struct Abort(OwnedFd);

impl Default for Abort {
    fn default() -> Self {
        Self(eventfd(0, EventfdFlags::CLOEXEC).expect("a file descriptor"))
    }
}

impl Abort {
    pub fn raise(&self) {
        rustix::io::write(&self.0, &1_u64.to_ne_bytes()).expect("room in the counter");
    }

    pub fn sleep(&self, time: Duration) -> Result<(), Failure> {
        self.poll(Vec::new(), Timespec::try_from(time).ok().as_ref())
    }

    /// Blocks until the flag is raised, like a kernel whose peer is gone.
    pub fn hang(&self) -> Failure {
        while self.poll(Vec::new(), None).is_ok() {}
        Failure::Aborted
    }

    fn poll<'a>(
        &'a self,
        mut set: Vec<PollFd<'a>>,
        timeout: Option<&Timespec>,
    ) -> Result<(), Failure> {
        set.insert(0, PollFd::new(&self.0, PollFlags::IN));
        let _ = poll(&mut set, timeout);
        if set[0].revents().is_empty() { Ok(()) } else { Err(Failure::Aborted) }
    }
}

/// A message to send, or the room for one to receive.
pub struct Message {
    pub peer: usize,
    /// Must be equal on both sides.
    pub label: String,
    pub payload: Vec<u8>,
}

#[derive(Debug)]
pub struct Links {
    to: BTreeMap<usize, UnixStream>,
    from: BTreeMap<usize, UnixStream>,
    // An exchange stopped halfway, so the sockets are out of step.
    broken: AtomicBool,
}

fn address(id: Id, rank: usize) -> SocketAddr {
    let name = format!("nccl-double-{id:x}-{rank}");
    SocketAddr::from_abstract_name(name).expect("a short name")
}

impl Links {
    /// Waits for all ranks.
    pub fn connect(id: Id, rank: usize, size: usize, abort: &Abort) -> Result<Self, Failure> {
        let listener = UnixListener::bind_addr(&address(id, rank)).expect("a name of its own");
        listener.set_nonblocking(true).expect("a socket");
        let (mut to, mut from) = (BTreeMap::new(), BTreeMap::new());
        for peer in (0..size).filter(|peer| *peer != rank) {
            let mut stream = loop {
                match UnixStream::connect_addr(&address(id, peer)) {
                    Ok(stream) => break stream,
                    Err(_) => abort.sleep(REDIAL)?,
                }
            };
            stream.write_all(&rank.to_le_bytes()).map_err(|_| abort.hang())?;
            to.insert(peer, stream);
        }
        while from.len() < to.len() {
            abort.poll(vec![PollFd::new(&listener, PollFlags::IN)], None)?;
            let Ok((mut stream, _)) = listener.accept() else { continue };
            abort.poll(vec![PollFd::new(&stream, PollFlags::IN)], None)?;
            let mut peer = [0; size_of::<usize>()];
            stream.read_exact(&mut peer).map_err(|_| abort.hang())?;
            from.insert(usize::from_le_bytes(peer), stream);
        }
        for stream in to.values().chain(from.values()) {
            stream.set_nonblocking(true).expect("a socket");
        }
        Ok(Self { to, from, broken: AtomicBool::new(false) })
    }

    /// Makes all later exchanges hang.
    pub fn cut(&self) {
        self.broken.store(true, SeqCst);
    }

    /// Sends and receives all at once, in order for each peer. With `rendezvous` a send only
    /// completes once it was received.
    pub fn exchange(
        &self,
        sends: &[Message],
        receives: &mut [Message],
        rendezvous: bool,
        abort: &Abort,
    ) -> Result<(), Failure> {
        if self.broken.load(SeqCst) {
            return Err(abort.hang());
        }
        let padded = |label: &str| format!("{label:LABEL$.LABEL$}").into_bytes();
        let mut pipes = BTreeMap::new();
        for Message { peer, label, payload } in sends {
            let pipe = pipes.entry((false, *peer)).or_insert_with(|| Pipe::new(&self.to[peer]));
            pipe.steps.push_back(Step::Write([&padded(label)[..], payload].concat()));
            pipe.steps.extend(rendezvous.then(|| Step::expect(vec![1])));
        }
        for Message { peer, label, payload } in receives {
            let pipe = pipes.entry((true, *peer)).or_insert_with(|| Pipe::new(&self.from[peer]));
            pipe.steps.push_back(Step::expect(padded(label)));
            pipe.steps.extend((!payload.is_empty()).then_some(Step::Read(payload)));
            pipe.steps.extend(rendezvous.then(|| Step::Write(vec![1])));
        }
        loop {
            let mut blocked = Vec::new();
            for pipe in pipes.values_mut() {
                blocked.extend(pipe.advance()?);
            }
            if blocked.is_empty() {
                return Ok(());
            }
            abort.poll(blocked, None)?;
        }
    }
}

/// What is left to do on one socket.
struct Pipe<'a> {
    socket: &'a UnixStream,
    steps: VecDeque<Step<'a>>,
    // Bytes of the first step that are done.
    done: usize,
}

enum Step<'a> {
    Write(Vec<u8>),
    Read(&'a mut [u8]),
    Expect { wanted: Vec<u8>, got: Vec<u8> },
}

impl Step<'_> {
    fn expect(wanted: Vec<u8>) -> Self {
        Self::Expect { got: vec![0; wanted.len()], wanted }
    }
}

impl<'a> Pipe<'a> {
    fn new(socket: &'a UnixStream) -> Self {
        Self { socket, steps: VecDeque::new(), done: 0 }
    }

    /// Runs until it is done, or returns what it waits for.
    fn advance(&mut self) -> Result<Option<PollFd<'a>>, Failure> {
        let mut socket = self.socket;
        while let Some(step) = self.steps.front_mut() {
            let (moved, length, event) = match step {
                Step::Write(from) => (socket.write(&from[self.done..]), from.len(), PollFlags::OUT),
                Step::Read(to) => (socket.read(&mut to[self.done..]), to.len(), PollFlags::IN),
                Step::Expect { got, .. } => {
                    (socket.read(&mut got[self.done..]), got.len(), PollFlags::IN)
                }
            };
            match moved.map_err(|error| error.kind()) {
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Ok(Some(PollFd::new(socket, event)));
                }
                Ok(0) | Err(_) => return Err(Failure::PeerGone),
                Ok(bytes) => self.done = (self.done + bytes) % length,
            }
            if self.done == 0
                && let Some(Step::Expect { wanted, got }) = self.steps.pop_front()
                && wanted != got
            {
                let [own, theirs] =
                    [wanted, got].map(|label| label.trim_ascii().escape_ascii().to_string());
                return Err(Failure::Mismatch(format!(
                    "unequal launch orders: {own} here, {theirs} on a peer"
                )));
            }
        }
        Ok(None)
    }
}
