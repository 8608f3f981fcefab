//! Loopback addresses for the nodes of one run.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use crate::{Place, Random};

/// `127.x.y.0/24`, with a range of ports below the ephemeral ones and elastic's default.
#[derive(Debug)]
pub(crate) struct Subnet {
    prefix: [u8; 2],
    port: u16,
    /// Bound on host 254 to reserve the subnet. It also proves that the port is free on 0.0.0.0.
    _lock: TcpListener,
}

impl Subnet {
    pub(crate) fn reserve() -> io::Result<Self> {
        let mut random = Random::from(actors::clock::now_micros());
        let mut attempt = || {
            let prefix = [1 + random.below(254) as u8, random.below(256) as u8];
            let port = 20_000 + 32 * u16::from(prefix[1]);
            let lock =
                TcpListener::bind(SocketAddr::from(([127, prefix[0], prefix[1], 254], port)));
            lock.map(|lock| Self { prefix, port, _lock: lock })
        };
        (0..20).find_map(|_| attempt().ok()).map_or_else(attempt, Ok)
    }

    pub(crate) fn address(&self, host: u8, port_offset: u16) -> SocketAddr {
        ([127, self.prefix[0], self.prefix[1], host], self.port + port_offset).into()
    }

    pub(crate) fn place(&self, node: usize) -> Place {
        let listen = self.address(1 + node as u8, 0);
        Place { prefix: Vec::new(), listen, advertise: None, tensor_port: self.port + 1 }
    }
}
