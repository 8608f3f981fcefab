//! The training engine: model, optimizer, data order and the training step
//! over a [`Communicator`](transport::collective::Communicator).
//!
//! The entry point is [`Engine`]: one rank's training state and its place in a
//! generation. What it computes does not depend on that place (TRAJ-1).
//!
//! Nothing here knows actors, QUIC or Raft; `tch` types stay inside.

#![warn(missing_docs)]

mod autograd;
pub mod bench;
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

pub use config::Config;
pub use device::{
    Device, GpuMemory, canary::canary_digest, connect, cuda::check_kernels, gpu_without_cache,
    gpus, peak_flops::peak_flops,
};
pub use error::{Error, catch_out_of_memory, out_of_memory};
pub use ffi::{cuda::load_cuda, keep_memory};
pub use model::unit::flash::wide::wide_attention_falls_back;
pub use parallel::{
    connector::Connector,
    fsdp::rounds::{all_reduce_in_one_hop, keep_weights_gathered, recompute_activations},
};
pub use params::gradient;
pub use resilience::integrity::flip_gradient_bits;
pub use state::{
    Progress,
    cursor::last_loss,
    digests::{Digests, final_digests},
    save::PendingSnapshot,
};
pub use train::step::{Engine, StepReport};
