//! How a node gets into a job, or into a newer era of it.

mod arrival;
pub(crate) mod enter;
mod found;
pub(crate) mod founder_lock;
pub(crate) mod home;
mod join;
mod knocking;
pub(crate) mod policy;
pub(crate) mod reforming;
