//! The backend for host memory: shared memory within a machine, TCP between machines.

pub(crate) mod bootstrap;
mod broadcast;
mod connect;
pub(crate) mod family;
pub(crate) mod mesh;
mod operation;
pub(crate) mod peer_watch;
pub(crate) mod reduce;
pub(crate) mod route;
pub(crate) mod shm;
pub(crate) mod sparse;
mod split;
pub(crate) mod wire;
