//! Bare TCP liveness. A process that is killed sends nothing over QUIC, but the
//! kernel ends its TCP connections at once: every agent keeps one to each peer.
//!
//! A death counts as certain (LS-2) only when a connection on which the peer's
//! own process answered has ended *and* its address refuses a new one. Silence, a
//! garbled answer or another process on the port are never reported. Each side
//! first sends who it is: store id (16 bytes), boot (8 bytes, little-endian);
//! nothing after that. There is no secrecy here and none is needed: a stranger
//! can neither end a listener nor make its port refuse. Only processes that have
//! or had a link are answered, so that strangers cannot use up descriptors.
//!
//! A machine that vanishes ends no connection, so TCP keepalive does, and the watch ends after a
//! few more attempts. The kernel of a paused process still answers, so that process stays watched.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, TcpListener},
    sync::{Arc, OnceLock},
    time::Duration,
};

use job_types::StoreId;
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Notify, Semaphore},
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{
    tcp,
    turned::{Counters, Reason},
};

/// The most connections at a time that have not named a peer yet.
const MAX_STRANGERS: usize = 64;
/// The longest that connecting or the exchange of names may take.
const PATIENCE: Duration = Duration::from_secs(1);
/// The shortest and the longest pause before connecting again. A dying process
/// closes its connections a moment before its listener.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(1));
/// Failed attempts in a row after which a peer without a link is no longer watched. They take 3 s to
/// 16 s. Its next link starts a new watch.
const MAX_RETRIES: u32 = 12;
/// The time before each keepalive probe, and the unanswered probes that end a connection.
const KEEPALIVE: (Duration, u32) = (Duration::from_secs(5), 3);

const NAME: usize = 24;

/// Called with the store and boot of a process that is certainly dead.
pub(super) type Dead = Arc<dyn Fn(StoreId, u64) + Send + Sync>;

/// Whether a store has a control link.
pub(super) type HasLink = Arc<dyn Fn(StoreId) -> bool + Send + Sync>;

/// Watches peers and lets itself be watched.
pub(super) struct Liveness {
    own: Arc<Own>,
    dead: Dead,
    has_link: HasLink,
    server: Mutex<Option<AbortHandle>>,
}

/// What the answering side shares with the watching side.
struct Own {
    boot: u64,
    store: OnceLock<StoreId>,
    /// Per store the process that has or had a link, and the task that watches it.
    peers: Mutex<HashMap<StoreId, (u64, AbortHandle)>>,
    changes: Notify,
    turned: Arc<Counters>,
}

impl Liveness {
    pub(super) fn new(boot: u64, dead: Dead, has_link: HasLink, turned: Arc<Counters>) -> Self {
        let (store, peers, changes) = (OnceLock::new(), Mutex::default(), Notify::new());
        let own = Arc::new(Own { boot, store, peers, changes, turned });
        Self { own, dead, has_link, server: Mutex::default() }
    }

    /// Whose process this is; nobody is answered before. The first call counts:
    /// a process has one store.
    pub(super) fn set_store(&self, store: StoreId) {
        let _ = self.own.store.set(store);
    }

    /// Answers watchers.
    pub(super) fn serve(&self, listener: tokio::net::TcpListener) {
        let task = tokio::spawn(serve(listener, Arc::clone(&self.own)));
        *self.server.lock() = Some(task.abort_handle());
    }

    /// Watches one process, instead of an earlier one of the same store.
    pub(super) fn watch(&self, store: StoreId, boot: u64, addr: SocketAddr) {
        let Some(own) = self.own.name() else { return };
        let mut peers = self.own.peers.lock();
        if peers.get(&store).is_some_and(|(known, task)| *known == boot && !task.is_finished()) {
            return;
        }
        peers.retain(|store, (_, task)| !task.is_finished() || (self.has_link)(*store));
        let (dead, has_link) = (Arc::clone(&self.dead), Arc::clone(&self.has_link));
        let shared = Arc::clone(&self.own);
        let task = tokio::spawn(async move {
            let outcome = watch(addr, own, name(store, boot), || has_link(store)).await;
            // An aborted task runs on until it next yields, and may find a later death before that.
            if outcome == Outcome::Dead && shared.is_watching(store, boot) {
                dead(store, boot);
            }
        });
        if let Some((_, old)) = peers.insert(store, (boot, task.abort_handle())) {
            old.abort();
        }
        drop(peers);
        self.own.changes.notify_waiters();
    }

    pub(super) fn unwatch(&self, store: StoreId) {
        if let Some((_, task)) = self.own.peers.lock().remove(&store) {
            task.abort();
        }
    }

    /// What `unwatch` does to a task that is running, and ends before it next yields.
    #[cfg(test)]
    pub(super) fn unwatch_without_abort(&self, store: StoreId) {
        self.own.peers.lock().remove(&store);
    }

    #[cfg(test)]
    pub(super) fn known(&self) -> Vec<StoreId> {
        self.own.peers.lock().keys().copied().collect()
    }

    pub(super) fn stop(&self) {
        for (_, (_, task)) in self.own.peers.lock().drain() {
            task.abort();
        }
        let server = self.server.lock().take();
        if let Some(server) = server {
            server.abort();
        }
    }
}

impl Own {
    fn name(&self) -> Option<[u8; NAME]> {
        self.store.get().map(|store| name(*store, self.boot))
    }

    fn is_watching(&self, store: StoreId, boot: u64) -> bool {
        self.peers.lock().get(&store).is_some_and(|(known, _)| *known == boot)
    }

    /// Waits until a process of this name has a link: its watcher may be faster
    /// than the last byte of the hello.
    async fn linked(&self, wanted: [u8; NAME]) {
        loop {
            let changed = self.changes.notified();
            tokio::pin!(changed);
            // Registered before looking, so that no change is missed.
            changed.as_mut().enable();
            if self.peers.lock().iter().any(|(store, (boot, _))| name(*store, *boot) == wanted) {
                return;
            }
            changed.await;
        }
    }
}

/// Who listens at a TCP port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Presence {
    /// A member, which waits to hear who asks.
    Member,
    /// Somebody who hangs up at once: it is no member yet, or others ask too.
    Other,
}

/// Asks a port who is there, without a word: a newcomer has no name.
///
/// # Errors
/// Why nobody is, for people.
pub(super) async fn knock(addr: SocketAddr) -> Result<Presence, String> {
    let mut stream = match timeout(PATIENCE, tcp::connect(addr)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            return Err("connection refused".into());
        }
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err("no answer".into()),
    };
    Ok(match timeout(PATIENCE / 4, stream.read(&mut [0; 1])).await {
        Ok(_) => Presence::Other,
        Err(_) => Presence::Member,
    })
}

/// A listener that a restarted process can open although old connections linger.
pub(super) fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    // std sets SO_REUSEADDR on Unix, which never lets two listeners share a port.
    TcpListener::bind(addr)
}

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    /// Its connection ended and its address refuses.
    Dead,
    /// Another process answers there, or none does.
    Unknown,
}

async fn watch(
    addr: SocketAddr,
    own: [u8; NAME],
    peer: [u8; NAME],
    has_link: impl Fn() -> bool,
) -> Outcome {
    let (mut seen, mut retries) = (false, 0);
    loop {
        match timeout(PATIENCE, greet(addr, own)).await {
            Ok(Ok((stream, answer))) if answer == peer => {
                // After a keepalive timeout, a refusal may come from a firewall.
                (seen, retries) = (ended(stream).await, 0);
                continue;
            }
            Ok(Ok(_)) => return Outcome::Unknown,
            Ok(Err(error)) if seen && error.kind() == io::ErrorKind::ConnectionRefused => {
                return Outcome::Dead;
            }
            _ if retries >= MAX_RETRIES && !has_link() => return Outcome::Unknown,
            Ok(Err(_)) | Err(_) => {}
        }
        sleep(job_types::backoff(PAUSES.0, PAUSES.1, retries)).await;
        retries += 1;
    }
}

async fn greet(addr: SocketAddr, own: [u8; NAME]) -> io::Result<(TcpStream, [u8; NAME])> {
    let mut stream = tcp::connect(addr).await?;
    stream.set_nodelay(true)?;
    // A refusal is `connect`'s alone: nothing later may look like one.
    let exchange = async {
        stream.write_all(&own).await?;
        let mut answer = [0; NAME];
        stream.read_exact(&mut answer).await.map(|_| answer)
    };
    match exchange.await {
        Ok(answer) => Ok((stream, answer)),
        Err(error) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, error)),
    }
}

async fn serve(listener: tokio::net::TcpListener, own: Arc<Own>) {
    let strangers = Arc::new(Semaphore::new(MAX_STRANGERS));
    let mut watchers = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = watchers.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            // Out of descriptors, or a connection that was gone already.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        if own.store.get().is_none() {
            // It hangs up: there is nobody yet whom anybody could watch.
            continue;
        }
        let Ok(slot) = Arc::clone(&strangers).try_acquire_owned() else {
            own.turned.count(Reason::Crowded);
            continue;
        };
        let own = Arc::clone(&own);
        watchers.spawn(async move {
            let answered = timeout(PATIENCE, answer(stream, &own)).await;
            drop(slot);
            match answered {
                Ok(Ok(stream)) => _ = ended(stream).await,
                Ok(Err(_)) | Err(_) => own.turned.count(Reason::Watcher),
            }
        });
    }
}

async fn answer(mut stream: TcpStream, own: &Own) -> io::Result<TcpStream> {
    let mut theirs = [0; NAME];
    stream.read_exact(&mut theirs).await?;
    own.linked(theirs).await;
    let name = own.name().ok_or(io::ErrorKind::NotConnected)?;
    stream.write_all(&name).await?;
    Ok(stream)
}

/// Waits until the connection ends, and returns whether the peer ended it. An unexpected byte ends
/// it too.
async fn ended(mut stream: TcpStream) -> bool {
    if let Err(error) = keep_alive(&stream) {
        tracing::debug!(%error, "cannot enable TCP keepalive");
    }
    let error = stream.read(&mut [0; 1]).await.err();
    error.is_none_or(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE.0)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE.0)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE.1)?;
    sockopt::set_socket_keepalive(stream, true)
}

fn name(store: StoreId, boot: u64) -> [u8; NAME] {
    let mut name = [0; NAME];
    name[..16].copy_from_slice(store.0.as_bytes());
    name[16..].copy_from_slice(&boot.to_le_bytes());
    name
}
