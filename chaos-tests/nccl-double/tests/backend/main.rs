//! The NCCL backend of `transport::collective`, unchanged, against the double.

#![allow(clippy::unwrap_used, reason = "a test ends where something is not as it should be")]

use std::{
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use job_types::{Era, Generation, JobId, Token};
// Only to have the library built.
use nccl_double as _;
use transport::collective::{AbortHandle, Gpu, Libraries, Listener, MeshSpec, NcclMesh, Reduction};

mod aborts;
mod background;
mod blocked_driver;
mod cluster;
mod double;
mod faults;
mod generations;
mod libraries;
mod operations;
mod recovery;
mod reductions;
mod sparse;
mod sticky_errors;
mod streams;

fn double() -> PathBuf {
    let program = std::env::current_exe().unwrap();
    program.parent().unwrap().join("libnccl_double.so")
}

fn gpu(device: u32) -> Gpu {
    let libraries = Libraries { cuda: double(), nccl: double() };
    Gpu::open_with(&libraries, device).unwrap()
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

fn listener() -> Listener {
    Listener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
}

fn spec(generation: u64, rank: usize, addresses: Vec<SocketAddr>) -> MeshSpec {
    let job = JobId(uuid::Uuid::from_u128(7));
    let token = Token { job, era: Era(1), generation: Generation(generation) };
    MeshSpec { token, key: [generation as u8; 32], rank, addresses }
}

fn with_ranks<T: Send>(ranks: usize, run: impl Fn(NcclMesh, AbortHandle) -> T + Sync) -> Vec<T> {
    cluster::Cluster::new(ranks).run(Reduction::Ordered, run)
}
