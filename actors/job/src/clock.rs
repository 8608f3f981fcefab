//! The job's clock, from which all timestamps of its history come (OBS-1).
//!
//! It starts at the wall time of the first leader, and then runs on each node's monotonic clock.
//! Followers set it by the leader's, so it outlasts elections, eras and the replacement of every
//! node. Only a restart of all nodes reads wall clocks again.

use std::{collections::BTreeMap, time::Duration};

use job_types::StoreId;
use serde::{Deserialize, Serialize};

use crate::{
    incident::LastStep, leader::Moment, node_time::NodeTime, plan::Timestamp,
    validations::Validations,
};

/// Microseconds by which two nodes' clocks may differ before one is set.
const TOLERANCE: u64 = 250_000;
/// Microseconds by which a follower's last step may be older than the leader's.
const STALE_STEP: u64 = 1_000_000;
/// Peers whose wall clocks count when no node has the job's time.
const MAX_PEERS: usize = 8;

/// A snapshot of a node's [`JobClock`], which the node sends to its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reading {
    time: Timestamp,
    is_synced: bool,
    last_step: Option<LastStep>,
    node_micros: Option<u64>,
    validations: Validations,
}

/// One node's copy of the job's clock and node time, and the latest step that it has heard of.
#[derive(Clone, Debug)]
pub struct JobClock {
    /// Job time minus monotonic time, in microseconds.
    offset: i128,
    /// The monotonic time at which this process started.
    started: Duration,
    /// Whether the time comes from a running job, and not only from wall clocks.
    is_synced: bool,
    /// The offsets of other unsynced nodes. Until it is synced, the clock follows the median.
    peers: BTreeMap<StoreId, i128>,
    last_step: Option<LastStep>,
    pub node_time: NodeTime,
    validations: Validations,
}

impl JobClock {
    /// Starts at this host's wall time.
    #[must_use]
    pub fn new(Moment { now, clock }: Moment) -> Self {
        Self {
            offset: offset(clock, now),
            started: now,
            is_synced: false,
            peers: BTreeMap::new(),
            last_step: None,
            node_time: NodeTime::default(),
            validations: Validations::default(),
        }
    }

    /// The job's time at this monotonic time.
    #[must_use]
    pub fn time(&self, now: Duration) -> Timestamp {
        let micros = self.offset + now.as_micros().cast_signed();
        Timestamp(u64::try_from(micros).unwrap_or_default())
    }

    /// The snapshot to send in a heartbeat, or in the answer to one.
    #[must_use]
    pub fn reading(&self, now: Duration) -> Reading {
        Reading {
            time: self.time(now),
            is_synced: self.is_synced,
            last_step: self.last_step,
            node_micros: self.node_time.total(),
            validations: self.validations,
        }
    }

    /// The latest step of any node.
    #[must_use]
    pub fn last_step(&self) -> Option<LastStep> {
        self.last_step
    }

    #[must_use]
    pub fn validations(&self) -> Validations {
        self.validations
    }

    pub fn validations_mut(&mut self) -> &mut Validations {
        &mut self.validations
    }

    /// Whether `time` was before this process started.
    #[must_use]
    pub fn is_before_start(&self, time: Timestamp) -> bool {
        time < self.time(self.started)
    }

    /// Moves the clock forward if it has not reached a time that is known to be past.
    pub fn reach(&mut self, past: Timestamp, now: Duration) {
        self.offset = self.offset.max(offset(past, now));
    }

    /// Keeps the latest step. A step from the future was stamped by a wrong clock, and is dropped.
    pub fn on_step(&mut self, step: Option<LastStep>, now: Duration) {
        let limit = self.time(now).0.saturating_add(2 * TOLERANCE);
        let steps = [self.last_step, step].into_iter().flatten();
        self.last_step = steps.filter(|step| step.at.0 <= limit).max();
    }

    /// A leader has answered a heartbeat, and has corrected the time if it was wrong.
    pub fn on_answer(&mut self) {
        self.is_synced = true;
        self.peers.clear();
    }

    /// Takes a peer's heartbeat. Returns whether a leader should answer with its own reading.
    /// Without a leader heartbeats go to all nodes, so one that has just started learns the time
    /// before it is elected.
    pub fn on_heartbeat(&mut self, from: StoreId, theirs: Reading, now: Duration) -> bool {
        if !self.is_synced {
            let mut target = offset(theirs.time, now);
            if theirs.is_synced {
                self.on_answer(); // A synced peer is as good as a leader.
            } else {
                if self.peers.len() < MAX_PEERS || self.peers.contains_key(&from) {
                    self.peers.insert(from, target);
                }
                let mut all: Vec<i128> =
                    self.peers.values().copied().chain([self.offset]).collect();
                all.sort_unstable();
                target = all[(all.len() - 1) / 2];
            }
            if target.abs_diff(self.offset) > TOLERANCE.into() {
                self.offset = target;
            }
        }
        self.on_step(theirs.last_step, now);
        self.node_time.merge(theirs.node_micros);
        self.validations.merge(theirs.validations);
        let own_step_at = self.last_step.map_or(0, |step| step.at.0);
        let their_step_at = theirs.last_step.map_or(0, |step| step.at.0);
        self.time(now).0.abs_diff(theirs.time.0) > TOLERANCE
            || own_step_at > their_step_at.saturating_add(STALE_STEP)
            || self.node_time.is_ahead_of(theirs.node_micros)
            || self.validations.micros() > theirs.validations.micros()
    }

    /// Takes the leader's reading, which it made between `sent` (this node's heartbeat) and `now`.
    /// The clock moves only as far as it must to have shown the leader's time in that interval.
    pub fn on_leader(&mut self, leader: Reading, sent: Duration, now: Duration) {
        self.offset = self.offset.min(offset(leader.time, sent));
        self.reach(leader.time, now);
        self.on_step(leader.last_step, now);
        self.node_time.merge(leader.node_micros);
        self.validations.merge(leader.validations);
    }
}

fn offset(time: Timestamp, now: Duration) -> i128 {
    i128::from(time.0) - now.as_micros().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;
    const NOW: Duration = Duration::from_secs(50);

    fn clock(wall_s: u64) -> JobClock {
        JobClock::new(Moment { now: NOW, clock: Timestamp(wall_s * S) })
    }

    fn hear(clock: &mut JobClock, peer: u128, theirs: &JobClock) -> u64 {
        clock.on_heartbeat(StoreId(uuid::Uuid::from_u128(peer)), theirs.reading(NOW), NOW);
        clock.time(NOW).0 / S
    }

    #[test]
    fn obs_1_a_restarted_node_prefers_a_running_job_and_else_the_majority() {
        let (mut wrong, mut running) = (clock(9_000), clock(2_000));
        running.on_answer();
        assert_eq!(hear(&mut wrong, 1, &clock(1_000)), 1_000);
        assert_eq!(hear(&mut wrong, 2, &clock(5)), 1_000);
        assert_eq!(hear(&mut wrong, 3, &running), 2_000);
        assert_eq!(hear(&mut running, 4, &clock(5)), 2_000);
    }

    #[test]
    fn obs_2_node_time_passes_from_the_record_to_the_leader_and_its_successor() {
        let at = |seconds| NOW + Duration::from_secs(seconds);
        let peer = StoreId(uuid::Uuid::from_u128(1));
        let [mut leader, mut follower] = [3, 2].map(|nodes| {
            let mut clock = clock(1_000);
            clock.node_time.advance(NOW);
            clock.node_time.set_nodes(nodes);
            clock.node_time.advance(at(10));
            clock
        });
        assert_eq!(leader.node_time.total(), None);
        leader.node_time.recall(500 * S);
        assert!(leader.on_heartbeat(peer, follower.reading(at(10)), at(10)));
        follower.on_leader(leader.reading(at(10)), at(10), at(10));
        assert!(!leader.on_heartbeat(peer, follower.reading(at(10)), at(10)));

        // The leader freezes. Its successor reads a record that is behind.
        follower.node_time.advance(at(30));
        follower.node_time.recall(510 * S);
        let expected = Some((500 + 3 * 10 + 2 * 20) * S);
        assert_eq!(follower.node_time.total(), expected);
        leader.node_time.advance(at(3_600));
        leader.on_heartbeat(peer, follower.reading(at(3_600)), at(3_600));
        assert_eq!(leader.node_time.total(), expected);
    }

    #[test]
    fn a_late_answer_does_not_move_a_clock_that_is_right() {
        let later = NOW + Duration::from_secs(10);
        for (wall_s, expected) in [(1_000, 1_010), (5, 1_003), (9_000, 1_013)] {
            let mut follower = clock(wall_s);
            follower.on_leader(clock(1_003).reading(NOW), NOW, later);
            assert_eq!(follower.time(later).0, expected * S);
        }
    }
}
