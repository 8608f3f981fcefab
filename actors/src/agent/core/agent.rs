//! All that the agent core keeps.

use std::{collections::BTreeSet, time::Duration};

use job::{
    Step, StoreId,
    unstable::{Inheritance, quorum::Quorum},
};

use super::{Context, Leadership, Requests, Shutdown, Verifier, Workers, stall};

pub struct AgentCore {
    pub(super) cx: Context,
    pub(super) workers: Workers,
    pub(super) leadership: Option<Leadership>,
    pub(super) quorum: Quorum,
    /// `elastic.failure_domain`.
    pub(super) domain: Option<String>,
    pub(super) verifier: Verifier,
    pub(super) requests: Requests,
    pub(super) shutdown: Shutdown,
    pub(super) stall: stall::Detector,
    /// Process starts that are certainly dead, until they are evicted (LS-2).
    pub(super) dead: BTreeSet<(StoreId, u64)>,
    /// Set while a flush is pending: whether a heartbeat is due with it.
    pub(super) flush: Option<bool>,
    pub(super) next_tick: Duration,
    pub(super) was_admitted: bool,
    pub(super) was_drained: bool,
    /// See `Policy::may_resume`.
    pub(super) may_resume: bool,
    /// See `Heartbeat::reached_before`.
    pub(super) reached_before: Option<(job::Era, Step)>,
    /// Heartbeats that have carried it under a lease, since this era's first seal.
    pub(super) reached_reports: u32,
    /// See `Heartbeat::offer`.
    pub(super) offer: Option<Box<Inheritance>>,
    pub(super) machine: Option<job::unstable::hosts::MachineId>,
    /// Whether the events are past the admission of this boot ID. Earlier ones are not news.
    pub(super) has_replayed: bool,
    pub(super) entropy: fn() -> [u8; 32],
}
