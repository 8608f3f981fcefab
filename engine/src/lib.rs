//! The training engine: model, optimizer, data order and the training step
//! over a [`Communicator`](transport::collective::Communicator).
//!
//! The entry point is [`Engine`]: one rank's training state and its place in a
//! generation. What it computes does not depend on that place (TRAJ-1).
//!
//! Nothing here knows actors, QUIC or Raft; `tch` types stay inside.

mod autograd;
mod bench;
pub mod config;
pub mod data;
mod device;
mod error;
mod ffi;
pub mod model;
pub mod optimizer;
mod parallel;
mod params;
mod quantize;
pub mod random;
mod resilience;
mod state;
mod train;
pub mod tree;
#[doc(hidden)]
pub mod unstable;

pub use config::Config;
pub use device::{Device, GpuMemory, canary::canary_digest, connect, gpus, peak_flops::peak_flops};
pub use error::Error;
pub use ffi::{cuda::load_cuda, keep_memory};
pub use parallel::connector::Connector;
pub use params::{gradient, layout};
pub use shards::{checksum::StateChecksums, digest};
pub use state::{Progress, digests::Digests, save::PendingSnapshot};
pub use train::step::{Engine, StepReport};
pub use trajectory::vote::Verdict;
