//! Connecting and authenticating the ranks of a generation.

pub(crate) mod accept;
pub(crate) mod dial;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod tls;
