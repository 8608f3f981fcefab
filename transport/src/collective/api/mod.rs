//! The [`Communicator`](super::Communicator) trait and the types that all backends share.

pub(crate) mod abort;
pub(crate) mod arguments;
pub(crate) mod buffer;
pub(crate) mod communicator;
pub(crate) mod dtype;
pub(crate) mod error;
pub(crate) mod groups;
pub(crate) mod pending;
pub(crate) mod splits;
pub(crate) mod view;
