//! What a leading node keeps beside the replicated state, and what it does with
//! it: beats are answered behind a quorum round (LS-1), the planner is asked one
//! proposal at a time, and the control group's membership follows the live
//! nodes. All of it is soft: it goes with leadership and is rebuilt from beats.
//!
//! Whoever hosts a [`Leader`] (an agent, a simulated one) passes on what it hears
//! together with the time, and carries out what comes back. The host owns the
//! clock, the group and the checkpoint folder; nothing here waits.
//!
//! The product runs on the `Leader` of the `unstable` module, which this one adapts.

mod checkpoints;
mod control_group;
mod decisions;
mod events;
pub(crate) mod heartbeats;
mod leases;
pub(crate) mod live;
mod news;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::{control_group::Members, leases::Beat};
pub use crate::compat::leader::{Hearing, Leader};
use crate::plan::Timestamp;

/// Now, on both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// On the host's clock that counts suspended time: limits run on it.
    pub now: Duration,
    /// Wall time, for records.
    pub clock: Timestamp,
}
