//! TCP connections that show whether somebody listens at an address.
//!
//! Linux can pick the destination's port as the source port. If the destination is this machine
//! and nobody listens there, the socket then connects to itself. These functions report that as a
//! refusal, because callers take a connection as proof of a listener.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use rustix::{fd::AsFd, net::sockopt};

pub(super) async fn connect(addr: SocketAddr) -> io::Result<tokio::net::TcpStream> {
    let stream = tokio::net::TcpStream::connect(addr).await?;
    refuse_self_connection(&stream)?;
    Ok(stream)
}

/// Connects to `addr` and hangs up. Fails with [`io::ErrorKind::ConnectionRefused`] if nobody
/// listens there, and with another error if that is unknown.
pub fn probe(addr: &SocketAddr, timeout: Duration) -> io::Result<()> {
    refuse_self_connection(&TcpStream::connect_timeout(addr, timeout)?)
}

fn refuse_self_connection(socket: &impl AsFd) -> io::Result<()> {
    // A connection that the listener has reset already has no peer.
    let peer = rustix::net::getpeername(socket).ok().flatten();
    if peer != Some(rustix::net::getsockname(socket)?) {
        return Ok(());
    }
    // In TIME_WAIT, the socket would keep a process that restarts from binding its port.
    sockopt::set_socket_linger(socket, Some(Duration::ZERO))?;
    Err(io::ErrorKind::ConnectionRefused.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::closed_port;

    /// Linux picks the destination's port about once in 14,000 attempts.
    #[tokio::test]
    async fn a_closed_port_refuses_every_connection() {
        let (closed, (server, _client)) = closed_port();
        let timeout = Duration::from_secs(10);
        for _ in 0..40_000 {
            let error = connect(closed).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
        for _ in 0..40_000 {
            let error = probe(&closed, timeout).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
        probe(&server.local_addr().unwrap(), timeout).unwrap();
    }
}
