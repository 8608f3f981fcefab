//! Tensor collectives of one generation, without a runtime: calls block the
//! thread that makes them, which is the thread that owns the tensors.
//!
//! Start with the [`Communicator`] trait. [`Listener::connect`] builds the mesh
//! of a generation: ranks of one machine find each other and talk through shared
//! memory, all others over TCP, and both at once where a mesh spans machines.
//! [`Solo`] is the mesh of one rank; [`tree`] is the arithmetic of the sum, which
//! depends on no rank and no placement (TRAJ-1).
//!
//! - GEN-1: connections are keyed by a generation's secret, and every frame
//!   carries its token; anything else is refused.
//! - GN-2: [`AbortHandle::abort`] ends a blocked call at once. An operation runs
//!   in its calling thread alone, so once the call has returned nothing of the
//!   old generation can touch a buffer; memory that ranks share is made for one
//!   mesh, and goes with it (ME-1).
//! - SEC-1: a peer proves that it holds the generation's key before anything is
//!   allocated for it.
//!
//! ```
//! # use std::time::{Duration, Instant};
//! # use job_types::{Era, Generation, JobId, Token};
//! use transport::collective::{AbortHandle, Communicator, Listener, MeshSpec};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let deadline = Instant::now() + Duration::from_secs(10);
//! # let job = JobId(Default::default());
//! # let token = Token { job, era: Era(0), generation: Generation(1) };
//! let listeners = [Listener::bind("127.0.0.1:0".parse()?)?, Listener::bind("127.0.0.1:0".parse()?)?];
//! let addresses: Vec<_> = listeners.iter().map(Listener::local_addr).collect();
//! let ranks = listeners.into_iter().enumerate().map(|(rank, listener)| {
//!     let spec = MeshSpec { token, key: [7; 32], rank, addresses: addresses.clone() };
//!     std::thread::spawn(move || {
//!         let mut mesh = listener.connect(spec, deadline, &AbortHandle::new()?)?;
//!         mesh.all_gather_bytes(&[rank as u8], 1, deadline)
//!     })
//! });
//! for rank in ranks.collect::<Vec<_>>() {
//!     assert_eq!(rank.join().unwrap()?, [[0], [1]]);
//! }
//! # Ok(()) }
//! ```
//!
//! Absent on purpose: retries within a generation (a broken mesh stays broken;
//! the group plans the next one), and any idea of what a tensor means.

mod api;
mod flight_recorder;
mod host;
mod nccl;
mod overlap;
mod reduce;
mod solo;

#[cfg(test)]
mod tests;

pub use api::{
    abort::AbortHandle,
    buffer::Buffer,
    communicator::{Communicator, Reduce, Reduction},
    dtype::{Dtype, Element},
    error::Error,
    groups::{Partition, groups},
    pending::{Job, Pending},
    view::{Cuda, View, ViewMut},
};
pub use flight_recorder::{Record, Recorder, State, blocked};
pub use host::{
    bootstrap::listener::{Listener, ListenerStats, ListenerWatch, MeshSpec},
    mesh::HostMesh,
    peer_watch::PeerWatch,
    route::Rehearsal,
    sparse::Topology,
};
pub use nccl::{
    CopyGuard, CopyStream, DeviceAllocator, DeviceBlock, FirstTransfer, Gpu, GpuFault,
    GpuProperties, Libraries, Module, NCCL_ENVIRONMENT, NcclMesh, Pair, Pinned, SetupTimes,
    driver_error, driver_version, is_remote_error, nccl_defaults, nccl_interface,
    nccl_start_advice, wrong_reduction_kernel,
};
pub use overlap::Overlapped;
pub use reduce::tree;
pub use solo::Solo;

#[cfg(target_endian = "big")]
compile_error!("tensors travel as they lie in memory, in little-endian order");
