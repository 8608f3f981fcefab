//! The backend for host memory: shared memory within a machine, TCP between machines.

pub(crate) mod bootstrap;
mod broadcast;
pub(crate) mod family;
pub(crate) mod mesh;
pub(crate) mod reduce;
pub(crate) mod shm;
mod split;
pub(crate) mod wire;
