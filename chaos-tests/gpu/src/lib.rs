//! The harness for tests of GPU training. Start with [`Ranks`], which drives the engine in one
//! process per GPU.
//!
//! By default the GPUs are simulated: `standin/` replaces `libtorch_cuda.so`, and `nccl-double`
//! replaces the CUDA driver and NCCL. With `ELASTIC_TEST_GPUS=N`, as `make test-gpu` sets it, the
//! processes use N real GPUs and have no [`Counters`].
//!
//! [`null`] runs whole jobs on the real `libtorch_cuda.so` instead, without values.
//! [`real_nccl`] adds the real NCCL to that, and injects faults.
//!
//! Everything here panics on failure: only tests use it.

mod counters;
pub mod machine;
// Linking nccl-double would put a second copy of NCCL's symbols into each program.
#[path = "../../nccl-double/src/counters/names.rs"]
#[allow(unreachable_pub, reason = "shared with nccl-double")]
mod names;
pub mod null;
pub mod protocol;
mod ranks;
pub mod real_nccl;

pub use counters::Counters;
pub use names::Counter;
pub use ranks::{Outcome, Ranks};
