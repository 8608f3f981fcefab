//! This machine and this process: addresses, GPUs, signals, preemption notices and files.

pub(super) mod addresses;
pub(super) mod gpus;
pub(super) mod logs;
pub(in crate::command) mod preemption;
pub(super) mod runtime;
pub(super) mod signals;
pub(super) mod summary;
pub(super) mod unfit;
