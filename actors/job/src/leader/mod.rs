//! The leader's tasks: it answers heartbeats after a quorum round (LS-1), runs the planner one
//! proposal at a time, and makes Raft's membership follow the live nodes. Its state is not
//! replicated: a new leader rebuilds it from heartbeats.
//!
//! A [`Leader`] does no I/O. Its agent, real or simulated, passes in messages and the time, and
//! performs the results.

mod checkpoints;
mod control_group;
mod decisions;
mod events;
pub(crate) mod heartbeats;
mod leases;
mod news;
mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::{
    control_group::Members,
    heartbeats::{Arrival, Receipt},
    leases::Beat,
    state::Leader,
};
use crate::plan::Timestamp;

/// The current time, on both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Monotonic time that includes suspensions, for timeouts.
    pub now: Duration,
    /// Wall time, for records.
    pub clock: Timestamp,
}
