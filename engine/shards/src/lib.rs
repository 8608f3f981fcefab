//! The sharded training state of one rank, for the built-in engine and for `elastic.fit`.
//!
//! Start with [`Store`]: a rank's shard of the master weights and of the optimizer's state, and
//! its copies of other ranks' shards. [`layout`] and [`placement`] say which elements those are,
//! and [`Cluster`] what the ranks of a generation know about each other.
//!
//! Memory is reached through [`Buffer`], so nothing here knows libtorch or a model.

pub mod accumulator;
mod aligned;
pub mod all_reduce;
mod balance;
mod buffer;
pub mod checksum;
mod cluster;
mod contact;
pub mod digest;
mod error;
pub mod exchange;
pub mod final_digests;
pub mod gather;
mod kernels;
pub mod layout;
pub mod load;
pub mod matrices;
pub mod moves;
pub mod needs;
pub mod norm;
pub mod optimizer;
mod out_of_memory;
pub mod placement;
pub mod policy;
pub mod reduce_scatter;
mod reshard;
pub mod save;
mod self_check;
mod sharded;
pub mod spares;
mod store;
mod threads;
pub mod transfer;
pub mod vote;

pub use balance::ComputeTimer;
pub use buffer::{Buffer, Rows, widen};
pub use cluster::{Checked, Cluster};
pub use contact::Contact;
pub use error::{Error, Result};
pub use kernels::Kernels;
pub use out_of_memory::{OutOfMemory, is_device_full};
pub use self_check::check_kernels;
pub use sharded::Sharded;
pub use store::{CHUNK, Store, Tensors, row_chunks};
pub use threads::for_each;
