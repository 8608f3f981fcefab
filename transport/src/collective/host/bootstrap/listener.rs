//! The one port of a worker process, over all its generations.
//!
//! A thread accepts connections and lets them prove that they belong to the
//! generation that is being formed. Others never reach a mesh:
//!
//! - strangers, wrong jobs and wrong keys are dropped without a word, late ones
//!   after [`PATIENCE`], and there is a cap on those that have not proven
//!   themselves;
//! - older tokens are told so, and refused (GEN-1);
//! - newer tokens are parked, bounded, until this process learns of the plan
//!   and calls [`Listener::connect`] (ID-3).

use std::{
    collections::VecDeque,
    fmt,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use job_types::Token;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use super::{
    accept::{Acceptor, Expected},
    dial::{self, Wake},
    handshake::HELLO,
};
use crate::collective::{
    Communicator, Error, HostMesh,
    api::error::NO_PORT,
    host::{mesh::Origin, wire::stream::Stream},
};

/// How long a connection may take to say hello, or to confirm.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);

/// How long the connections of a failed mesh outlive it. Each survivor sees the
/// end of the dead rank's own connection in this time; if another survivor's
/// ended first, it would accuse that one.
const LINGER: Duration = Duration::from_millis(500);

/// How long a failed `accept` explains a missing peer. One that succeeds does not end that: it may
/// only have got the descriptor or the connection of a peer that has given up.
pub(crate) const REFUSAL: Duration = Duration::from_secs(1);

/// Calls that the kernel may hold until the thread accepts them.
const BACKLOG: i32 = 1024;

/// Connections that may linger; the oldest give way.
const LINGERING: usize = 256;

/// The mesh to build: a committed plan, as one rank sees it.
#[derive(Clone)]
pub struct MeshSpec {
    /// The generation.
    pub token: Token,
    /// The secret that only its members know.
    pub key: [u8; 32],
    /// This rank.
    pub rank: usize,
    /// Where each rank listens; as many as there are ranks.
    pub addresses: Vec<SocketAddr>,
}

/// What has come to the port so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListenerStats {
    /// Connections that proved themselves and went into a mesh.
    pub welcomed: u64,
    /// Dropped: not the protocol, another job, a wrong key, a wrong rank.
    pub strangers: u64,
    /// Refused: an older token.
    pub stale: u64,
    /// Dropped: silent for too long.
    pub late: u64,
    /// Dropped: too many at once.
    pub crowded: u64,
}

/// A bound port and the thread that guards it. Dropping it closes the port and
/// joins the thread; meshes that were connected live on.
pub struct Listener {
    address: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    pub(crate) ways: Ways,
    /// Set if this only borrows the port of another listener, for one mesh.
    subgroup: Option<Arc<Wake>>,
}

/// How tensors travel from a port.
#[derive(Clone, Copy)]
pub(crate) struct Ways {
    /// Through memory that ranks of one machine share.
    pub(crate) memory: bool,
    /// Encrypted, where they leave the process otherwise.
    pub(crate) encrypted: bool,
}

/// What the listener and its thread both see.
pub(crate) struct Shared {
    pub(crate) wake: Wake,
    state: Mutex<State>,
    counts: [AtomicU64; 5],
}

#[derive(Default)]
pub(crate) struct State {
    /// The newest generation that was connected or is being so.
    pub(crate) expected: Option<Expected>,
    /// Subgroups that are being connected, and sparse meshes. Their keys tell them apart.
    subgroups: Vec<Expected>,
    pub(crate) closing: bool,
    /// Why and when `accept` last failed, since the newest generation is being connected.
    pub(crate) refused: Option<(Errno, Instant)>,
    lingering: VecDeque<(Instant, TcpStream)>,
}

/// Where a failed mesh leaves its connections: they are closed a little later,
/// or at once where there is no listener any more.
#[derive(Clone, Default)]
pub(crate) struct Lingering(Weak<Shared>);

/// Reads a listener's [`ListenerStats`] without keeping it open.
#[derive(Clone, Debug)]
pub struct ListenerWatch(Weak<Shared>);

/// A field of [`ListenerStats`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Count {
    Welcomed,
    Strangers,
    Stale,
    Late,
    Crowded,
}

impl Listener {
    /// Binds the port; 0 picks a free one.
    ///
    /// # Errors
    /// [`Error::System`] when the address is taken or not of this machine, or no port is
    /// free.
    pub fn bind(address: SocketAddr) -> Result<Self, Error> {
        let at = |why: std::io::Error| {
            let advice = match Errno::from_io_error(&why) {
                Some(Errno::ADDRINUSE) if address.port() == 0 => NO_PORT,
                _ => "choose another address for tensors",
            };
            Error::System { call: "bind", why: format!("{address}: {why}; {advice}") }
        };
        let socket = TcpListener::bind(address).map_err(at)?;
        socket.set_nonblocking(true).map_err(at)?;
        // Longer than what std asks for: a dropped call comes back after a second.
        rustix::net::listen(&socket, BACKLOG).map_err(|errno| at(errno.into()))?;
        let address = socket.local_addr().map_err(at)?;
        let shared = Arc::new(Shared {
            wake: Wake::new()?,
            state: Mutex::default(),
            counts: Default::default(),
        });
        let acceptor = Acceptor::new(socket, Arc::clone(&shared));
        let thread = std::thread::Builder::new()
            .name("mesh-accept".into())
            .spawn(|| acceptor.run())
            .map_err(|why| Error::system("spawn", why))?;
        let ways = Ways { memory: true, encrypted: false };
        Ok(Self { address, shared, thread: Some(thread), ways, subgroup: None })
    }

    /// Ranks of one machine talk over TCP as well: for measurements, and where
    /// memory must not be shared. It goes for this rank; others of the machine may
    /// share theirs.
    #[must_use]
    pub fn over_tcp_only(mut self) -> Self {
        self.ways.memory = false;
        self
    }

    /// Connections use mutual TLS 1.3 with AES-256-GCM. All ranks of a
    /// mesh have to agree on it: who does not is a stranger to the others.
    #[must_use]
    pub fn encrypted(mut self) -> Self {
        self.ways.encrypted = true;
        self
    }

    /// [`Self::lend`]s the port of `parent`'s generation to a subgroup. None if it is closed.
    pub(crate) fn for_subgroup(
        parent: &HostMesh,
        party: &dial::Party,
    ) -> Result<Option<(Self, Arc<Wake>)>, Error> {
        let Origin { family, bind, addresses, ways, .. } = &parent.origin;
        let shared = family.lingering.0.upgrade().filter(|shared| !shared.lock().closing);
        let address = SocketAddr::new(*bind, addresses[parent.rank()].port());
        shared.map(|shared| Self::borrow(shared, address, *ways, party)).transpose()
    }

    /// A listener that accepts one mesh on this port for as long as it lives, and what wakes up
    /// on an arrival.
    pub(crate) fn lend(&self, party: &dial::Party) -> Result<(Self, Arc<Wake>), Error> {
        Self::borrow(Arc::clone(&self.shared), self.address, self.ways, party)
    }

    fn borrow(
        shared: Arc<Shared>,
        address: SocketAddr,
        ways: Ways,
        party: &dial::Party,
    ) -> Result<(Self, Arc<Wake>), Error> {
        let arrivals = Arc::new(Wake::new()?);
        shared.lock().subgroups.push(Expected::new(party, Arc::clone(&arrivals)));
        // Some may be parked already.
        shared.wake.wake();
        let subgroup = Some(Arc::clone(&arrivals));
        Ok((Self { address, shared, thread: None, ways, subgroup }, arrivals))
    }

    fn accepts(&self, subgroup: &Expected) -> bool {
        self.subgroup.as_ref().is_some_and(|own| Arc::ptr_eq(own, &subgroup.arrivals))
    }

    pub(crate) fn by(mut self, ways: Ways) -> Self {
        self.ways = ways;
        self
    }

    /// The address, with the port that was bound.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// What has come to the port so far.
    #[must_use]
    pub fn stats(&self) -> ListenerStats {
        self.shared.stats()
    }

    /// For whoever reports the figures while another thread owns the listener.
    #[must_use]
    pub fn watch(&self) -> ListenerWatch {
        ListenerWatch(Arc::downgrade(&self.shared))
    }

    pub(crate) fn lingering(&self) -> Lingering {
        Lingering(Arc::downgrade(&self.shared))
    }

    /// Lets nobody more of this generation in, except through a lent listener.
    pub(crate) fn expect_nothing(&self, token: Token) {
        if self.subgroup.is_none()
            && let Some(expected) = &mut self.shared.lock().expected
            && expected.token == token
        {
            expected.close();
        }
    }

    /// Tells the thread whom to let in.
    pub(crate) fn expect(&self, party: &dial::Party) -> Result<Arc<Wake>, Error> {
        let arrivals = Arc::new(Wake::new()?);
        let mut state = self.shared.lock();
        state.refused = None;
        if let Some(Expected { token, .. }) = &state.expected
            && token.job == party.token.job
            && *token > party.token
        {
            let what = format!("generation {} is over, this process is in {token}", party.token);
            return Err(Error::Refused { what });
        }
        if let Some(older) = state.expected.replace(Expected::new(party, Arc::clone(&arrivals))) {
            older.supersede();
        }
        drop(state);
        // Some may be parked already.
        self.shared.wake.wake();
        Ok(arrivals)
    }

    /// What keeps this machine from taking calls.
    pub(crate) fn refused(&self) -> Option<Errno> {
        let (errno, at) = self.shared.lock().refused?;
        (at.elapsed() < REFUSAL).then_some(errno)
    }

    /// Takes the connections of `wanted` ranks that have proven themselves.
    pub(crate) fn arrived(
        &self,
        token: Token,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<Vec<(usize, Stream)>, Error> {
        let State { expected, subgroups, closing, .. } = &mut *self.shared.lock();
        if *closing {
            return Err(Error::refused("the listener was dropped, so no more ranks can connect"));
        }
        match subgroups.iter_mut().find(|subgroup| self.accepts(subgroup)).or(expected.as_mut()) {
            Some(expected) if expected.token == token => {
                Ok(expected.arrived.extract_if(.., |(rank, _)| wanted(*rank)).collect())
            }
            _ => Err(Error::refused(format!("generation {token} is over, a newer one is formed"))),
        }
    }
}

impl ListenerWatch {
    /// What has come to the port so far; `None` once it is closed.
    #[must_use]
    pub fn stats(&self) -> Option<ListenerStats> {
        self.0.upgrade().map(|shared| shared.stats())
    }
}

impl State {
    /// The subgroup whose key made this hello, or else the newest generation.
    pub(crate) fn expecting(&mut self, hello: &[u8; HELLO]) -> Option<&mut Expected> {
        self.subgroups
            .iter_mut()
            .find(|subgroup| subgroup.key.knows(hello))
            .or(self.expected.as_mut())
    }
}

impl Shared {
    fn stats(&self) -> ListenerStats {
        let [welcomed, strangers, stale, late, crowded] =
            self.counts.each_ref().map(|count| count.load(Relaxed));
        ListenerStats { welcomed, strangers, stale, late, crowded }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing panics while it holds the lock with a half-made change.
        self.state.lock()
    }

    pub(crate) fn count(&self, what: Count) {
        self.counts[what as usize].fetch_add(1, Relaxed);
    }

    /// Closes what has lingered long enough; when to come back for the rest.
    pub(crate) fn reap(&self) -> Option<Duration> {
        let mut state = self.lock();
        loop {
            let (since, _) = state.lingering.front()?;
            let left = LINGER.saturating_sub(since.elapsed());
            if !left.is_zero() {
                return Some(left);
            }
            state.lingering.pop_front();
        }
    }
}

impl Lingering {
    pub(crate) fn keep(&self, streams: impl Iterator<Item = Stream>) {
        let Some(shared) = self.0.upgrade() else { return };
        let mut state = shared.lock();
        if state.closing {
            return;
        }
        state.lingering.extend(streams.map(|stream| (Instant::now(), stream.into_socket())));
        let surplus = state.lingering.len().saturating_sub(LINGERING);
        state.lingering.drain(..surplus);
        drop(state);
        shared.wake.wake();
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        if self.subgroup.is_some() {
            return state.subgroups.retain(|subgroup| !self.accepts(subgroup));
        }
        state.closing = true;
        state.lingering.clear();
        drop(state);
        self.shared.wake.wake();
        if let Some(thread) = self.thread.take() {
            // It does not panic; if it did, the port is closed all the same.
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Listener({}, {:?})", self.address, self.stats())
    }
}

impl fmt::Debug for MeshSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { token, rank, addresses, key: _ } = self;
        write!(f, "MeshSpec({token}, rank {rank} of {addresses:?})")
    }
}
