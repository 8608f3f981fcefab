//! Frames between connected ranks, and the loop that exchanges them.

pub(crate) mod exchange;
pub(crate) mod frame;
mod inbox;
pub(crate) mod link;
pub(crate) mod outgoing;
mod parcels;
pub(crate) mod path;
pub(crate) mod sink;
pub(crate) mod stream;
