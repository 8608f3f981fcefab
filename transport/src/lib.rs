//! How bytes travel: control links over QUIC, tensor collectives over TCP.

#![warn(missing_docs)]

#[cfg(feature = "collective")]
pub mod collective;
#[cfg(feature = "control")]
pub mod control;
