//! The unsafe edge of this backend: two C libraries that are looked for when a
//! program runs.
//!
//! Signatures and types are cudarc's. Where a function lies is found here:
//! cudarc's own loader does not know the name under which PyTorch ships NCCL, and
//! panics when a library or a function is absent.
//!
//! Addresses on a device come from a [`Cuda`](super::super::Cuda),
//! and who made that vouched for them.

mod cuda;
mod library;
mod nccl;

pub(super) use cuda::{Device, Event, Function, Stream};
pub(super) use library::Library;
pub(super) use nccl::{Calls, Handle, ID, Nccl};
