//! The released inputs, effects and notices, and the functions that take them.
//!
//! The product runs on [`crate::unstable`]. Everything here converts to it and back. A live effect
//! or notice that no release knows is left out.

pub(crate) mod agent;
pub(crate) mod core;
pub(crate) mod protocol;
pub(crate) mod status;
pub(crate) mod storage;
