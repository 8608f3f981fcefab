//! Host names and addresses on the command line, and whether they are this node's.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

use anyhow::{Context, Result, anyhow, bail};
use job_types::NodeId;

use crate::launch::role;

/// The default port of torchrun's rendezvous.
pub(crate) const DEFAULT_PORT: u16 = 29400;

pub(crate) fn address(text: &str, flag: &str) -> Result<SocketAddr> {
    let mut found = text.to_socket_addrs().map_err(|error| {
        anyhow!("{flag} {text}: {error}; expected HOST:PORT, such as host1:29400")
    })?;
    found.next().with_context(|| format!("{flag} {text}: the host name does not resolve"))
}

/// Checks that `text` is HOST:PORT. The host name need not resolve yet.
pub(crate) fn named(text: &str, flag: &str) -> Result<()> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) => Ok(()),
        _ => bail!("{flag} {text}: expected HOST:PORT, such as host1:29400"),
    }
}

/// Whether the first address of `--join` is this node, which then creates the job. A name that does
/// not resolve may still be ours: some clusters publish it only once the node answers.
pub(crate) fn names_this_node(
    first: &str,
    listen: SocketAddr,
    advertise: Option<SocketAddr>,
) -> bool {
    let found: Vec<SocketAddr> = first.to_socket_addrs().into_iter().flatten().collect();
    if found.is_empty() {
        let system = rustix::system::uname();
        let own = system.nodename().to_string_lossy();
        return first.rsplit_once(':').is_some_and(|(host, port)| {
            let label = host.split('.').next();
            port == listen.port().to_string() && label == own.split('.').next()
        });
    }
    found.into_iter().any(|first| is_this_node(first, listen, advertise))
}

fn is_this_node(address: SocketAddr, listen: SocketAddr, advertise: Option<SocketAddr>) -> bool {
    if advertise == Some(address) {
        return true;
    }
    // Several nodes of one machine may have the same port at different addresses.
    if !listen.ip().is_unspecified() && listen.port() != 0 {
        return address == listen;
    }
    let local = UdpSocket::bind(SocketAddr::new(address.ip(), 0)).is_ok();
    let is_founder = role().group().is_some_and(|group| group.is_founder);
    local && (address.port() == listen.port() || listen.port() == 0 && is_founder)
}

pub(crate) fn host_name() -> Result<NodeId> {
    let system = rustix::system::uname();
    NodeId::new(system.nodename().to_string_lossy())
        .map_err(|error| anyhow!("{error}: give this node a name with --node-id"))
}
