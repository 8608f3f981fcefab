//! Several endpoints in one process, on loopback.

mod certs;
mod join;
mod lanes;
mod links;
mod liveness;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use job_types::{JobId, NodeId, StoreId};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    Authority, BindError, Control, DownReason, Identity, Lane, LinkError, LinkEvent, LinkEvents,
    Options, PROTOCOL, Peer, knock::Key,
};

/// Far longer than anything here takes on a busy machine.
const SOON: Duration = Duration::from_secs(20);
/// Long enough for an event that should not come.
const A_WHILE: Duration = Duration::from_millis(300);

struct Node {
    control: Control,
    events: LinkEvents,
    store: StoreId,
}

fn authority() -> Arc<Authority> {
    Arc::new(Authority::generate(job(1)).expect("an authority"))
}

fn job(n: u128) -> JobId {
    JobId(Uuid::from_u128(n))
}

/// Stores are ordered like their numbers: the lower one is the arbiter.
fn store(n: u128) -> StoreId {
    StoreId(Uuid::from_u128(n))
}

fn name(n: u128) -> NodeId {
    NodeId::new(format!("node-{n}")).expect("a name")
}

fn loopback() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

/// An address that refuses connections while the sockets are kept. It is a client's port, so unlike
/// a free one, no other test can take it.
pub(super) fn closed_port() -> (SocketAddr, (std::net::TcpListener, std::net::TcpStream)) {
    let server = std::net::TcpListener::bind(loopback()).expect("a port");
    let addr = server.local_addr().expect("an address");
    let client = std::net::TcpStream::connect(addr).expect("a connection");
    (client.local_addr().expect("an address"), (server, client))
}

/// The next release.
fn newer() -> Options {
    Options { protocol: PROTOCOL + 1, ..Options::default() }
}

impl Node {
    fn start(authority: &Authority, n: u128) -> Self {
        Self::start_with(authority, n, Options::default())
    }

    fn start_with(authority: &Authority, n: u128, options: Options) -> Self {
        let identity = Identity::found(authority, name(n), store(n)).expect("an identity");
        Self::bind(identity, options)
    }

    fn bind(identity: Identity, options: Options) -> Self {
        let store = identity.store();
        let (control, events) =
            Control::bind(loopback(), Some(identity), options).expect("an endpoint");
        Self { control, events, store }
    }

    fn addr(&self) -> SocketAddr {
        self.control.local_addr().expect("an address")
    }

    async fn dial(&self, other: &Self) -> Result<Peer, LinkError> {
        self.control.connect(other.addr(), None).await
    }

    async fn next(&mut self) -> LinkEvent {
        let event = timeout(SOON, self.events.recv()).await.expect("an event in time");
        event.expect("the endpoint lives")
    }

    async fn up(&mut self) -> Peer {
        match self.next().await {
            LinkEvent::Up { peer } => peer,
            other => panic!("Up was due, not {other:?}"),
        }
    }

    async fn down(&mut self) -> DownReason {
        loop {
            match self.next().await {
                LinkEvent::Down { reason, .. } => return reason,
                LinkEvent::Reset { .. } | LinkEvent::Frame { .. } => {}
                other => panic!("Down was due, not {other:?}"),
            }
        }
    }

    async fn frame(&mut self) -> (Lane, bytes::Bytes) {
        match self.next().await {
            LinkEvent::Frame { lane, bytes, .. } => (lane, bytes),
            other => panic!("a frame was due, not {other:?}"),
        }
    }

    async fn silence(&mut self) {
        if let Ok(event) = timeout(A_WHILE, self.events.recv()).await {
            panic!("nothing was due, not {event:?}");
        }
    }
}

/// Dials with a first packet as only members of that node's job make it.
fn knowing(mut config: quinn::ClientConfig, member: &Node) -> quinn::ClientConfig {
    let local = member.control.inner.local().expect("an identity");
    let key = Key::of_members(&local.identity.authority);
    let knock = move || quinn::ConnectionId::new(&key.knock());
    config.initial_dst_cid_provider(Arc::new(knock));
    config
}

/// Two nodes with a link.
async fn pair(authority: &Authority) -> (Node, Node) {
    let (mut a, mut b) = (Node::start(authority, 1), Node::start(authority, 2));
    a.dial(&b).await.expect("a link");
    assert_eq!(a.up().await.store, b.store);
    assert_eq!(b.up().await.store, a.store);
    (a, b)
}

/// Only tasks run between the close and the bind, so no drain timer has expired.
#[tokio::test]
async fn a_closed_endpoint_frees_its_port_while_connections_would_drain() {
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let node = Node::start(&authority(), 1);
    let (addr, peer) = (node.addr(), silent.local_addr().expect("an address"));
    tokio::select! {
        _ = node.control.connect(peer, None) => panic!("the peer is silent"),
        _ = silent.readable() => {}
    }
    node.control.close(Duration::ZERO).await;
    drop(node);
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    std::net::UdpSocket::bind(addr).expect("the port is free");
}

#[tokio::test]
async fn a_taken_port_is_named() {
    let authority = authority();
    let first = Node::start(&authority, 1);
    let error = Control::bind(first.addr(), None, Options::default()).expect_err("taken");
    assert!(matches!(error, BindError::Taken(_)));
    let expected =
        format!("port {} on 127.0.0.1 is taken: choose another with --listen", first.addr().port());
    assert_eq!(error.to_string(), expected);
    let error = Control::bind("192.0.2.1:0".parse().expect("an address"), None, Options::default());
    assert!(matches!(error, Err(BindError::NotOurs(_))));
}
