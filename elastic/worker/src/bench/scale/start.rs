//! Counts and times the TCP connections that a GPU rank opens for a generation and its groups.

use std::{
    net::{SocketAddr, TcpListener},
    time::{Duration, Instant},
};

use anyhow::Result;
use job_types::{Era, Generation, JobId, Token};
use transport::collective::{AbortHandle, Listener, MeshSpec, Topology};

use super::{Cost, Scale};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    let [stages, replicas, shards, context, tensor] = scale.mesh.shape();
    // FSDP has one group for weights and one for gradients.
    let data = shards * context;
    let sizes = [scale.mesh.ranks() as usize, data, data, replicas, stages, context, tensor];
    let (mut time, mut sockets) = (Duration::ZERO, 1);
    for size in sizes.into_iter().filter(|size| *size > 1) {
        let (took, connections) = connect(size)?;
        (time, sockets) = (time + took, sockets + connections as u64);
    }
    Ok(Cost { time: Some(time), sockets: Some(sockets), ..Cost::default() })
}

/// Connects rank 0 of a mesh over loopback. Its few direct peers are threads, and all other ranks
/// are a port that never answers. Returns the time and the number of connections.
fn connect(size: usize) -> Result<(Duration, usize)> {
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let (silent, abort) = (TcpListener::bind(loopback)?, AbortHandle::new()?);
    let mut addresses = vec![silent.local_addr()?; size];
    let mut listeners = Vec::new();
    for rank in [0].into_iter().chain(Topology::Sparse.peers(0, size)) {
        let listener = Listener::bind(loopback)?.over_tcp_only();
        addresses[rank] = listener.local_addr();
        listeners.push((rank, listener));
    }
    let token = Token { job: JobId(Default::default()), era: Era(0), generation: Generation(1) };
    let connect = &|(rank, listener): &(usize, Listener)| {
        let spec = MeshSpec { token, key: [7; 32], rank: *rank, addresses: addresses.clone() };
        listener.connect_with(spec, Topology::Sparse, TIMEOUT, &abort)
    };
    std::thread::scope(|scope| {
        let peers: Vec<_> =
            listeners[1..].iter().map(|peer| scope.spawn(move || connect(peer))).collect();
        let began = Instant::now();
        let mesh = connect(&listeners[0]);
        let took = began.elapsed();
        abort.abort("measured");
        drop(peers);
        Ok((took, mesh?.connections()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_has_at_most_100_sockets() {
        let sockets = |ranks, tensor: u32| {
            let keys = [format!("--parallelism.tensor_parallel_degree={tensor}")];
            measure(&Scale::new(ranks, &keys).expect("a job")).expect("connected").sockets
        };
        assert_eq!([64, 1024, 4096].map(|ranks| sockets(ranks, 1)), [19, 31, 37].map(Some));
        assert_eq!([64, 1024, 4096].map(|ranks| sockets(ranks, 8)), [28, 32, 38].map(Some));
    }
}
