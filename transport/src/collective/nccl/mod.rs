//! Tensors on GPUs, through NCCL.
//!
//! A [`Gpu`] is opened once in a process, and makes an [`NcclMesh`] out of each
//! generation's [`HostMesh`]. That is one [`Communicator`](super::Communicator)
//! for both kinds of memory: views of a GPU go through NCCL, votes and small data of
//! the host go where they always went.
//!
//! ```no_run
//! # use std::time::{Duration, Instant};
//! # use transport::collective::{Communicator, Dtype, Error, Gpu, HostMesh, Reduce, Reduction, ViewMut};
//! # fn example(host: HostMesh, address: u64, elements: usize) -> Result<(), Error> {
//! let gpu = Gpu::open(0)?;
//! let deadline = Instant::now() + Duration::from_secs(60);
//! let mut mesh = gpu.connect_with(host, Reduction::Ordered, deadline)?;
//! // SAFETY: of a tensor that lives until the framework's stream has passed this.
//! let gradient = unsafe { ViewMut::from_cuda(Dtype::F32, address, elements, 0) };
//! mesh.all_reduce(Reduce::Sum, gradient, deadline)?;
//! // Before anything is read that depends on it, and before a vote by itself.
//! mesh.synchronize(deadline)
//! # }
//! ```
//!
//! - Each communicator has a stream. An operation begins after the compute that was queued
//!   before it. Later compute waits for it at once after a direct call, and only from
//!   [`Pending::wait`](super::Pending::wait) on after `start` (`launch`).
//! - One thread launches, and all ranks launch in the same order.
//! - A vote or a barrier first waits for all operations of the generation (ST-2).
//! - No NCCL call blocks, except the abort. A watchdog looks for aborts, deadlines and
//!   asynchronous errors, and any failure aborts all communicators together (GN-2,
//!   `registry`). The process can then connect again. Only an abort that cannot stop the
//!   kernels gives [`Error::Stuck`] (`aborting`).
//!
//! Absent on purpose: retries, communicators that outlive a failure, and registered buffers,
//! which NCCL requires of all ranks or none.

mod aborting;
mod comm;
mod connect;
mod defaults;
mod download;
mod fault;
mod ffi;
mod gpu;
mod interface;
mod kernels;
mod launch;
mod memory;
mod mesh;
mod ordered;
mod pair;
mod rdma;
mod registry;
mod self_check;
mod sockets;
mod timing;
mod uneven;
mod watchdog;

use std::time::{Duration, Instant};

use super::{Error, HostMesh, host::wire::frame::Op};

pub use defaults::{nccl_defaults, nccl_start_advice};
pub use download::{CopyGuard, CopyStream};
pub use fault::{GpuFault, is_remote_error};
pub use gpu::{Gpu, GpuProperties, Libraries, driver_error, driver_version};
pub use interface::nccl_interface;
pub use kernels::Module;
pub(super) use memory::DeviceBuffer;
pub use memory::{DeviceAllocator, DeviceBlock, Pinned};
pub use mesh::NcclMesh;
pub use pair::Pair;
pub use self_check::wrong_reduction_kernel;
pub use timing::{FirstTransfer, SetupTimes};

/// Variables that a process must set, overriding the user's, before it starts threads.
///
/// A blocking communicator cannot be aborted during start-up. Without the implicit launch
/// order, kernels of different communicators on one GPU can deadlock.
pub const NCCL_ENVIRONMENT: &[(&str, &str)] =
    &[("NCCL_COMM_BLOCKING", "0"), ("NCCL_LAUNCH_ORDER_IMPLICIT", "1")];

/// How long the others have to say that they are there, when a device did not finish
/// in time: they wait for the same, and notice it at about the same moment.
const ROLL_CALL: Duration = Duration::from_secs(1);

/// NCCL cannot tell who did not come to an operation. Whoever is silent now did not.
fn call_the_roll(host: &mut HostMesh, error: Error) -> Error {
    let Error::Deadline { op, waiting_for } = &error else { return error };
    if !waiting_for.is_empty() {
        return error;
    }
    let until = Instant::now() + ROLL_CALL;
    match host.gather_all(Op::Synchronize, &[], 0, until) {
        Err(Error::Deadline { waiting_for, .. }) => Error::Deadline { op, waiting_for },
        Err(lost @ Error::PeerLost { .. }) => lost,
        _ => error,
    }
}
