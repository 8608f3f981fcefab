//! The earlier public API for recovery from quorum loss (LG-3), which agents no longer use. A
//! [`Witness`] tells its caller when to read the checkpoint folder, to write a *pulse* (the
//! leader's heartbeat in that folder), and to begin or enter an era.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    Era, NodeId,
    deadlines::Deadline,
    era::Claim,
    quorum::folder::FolderWatch,
    reforming::{self, Begun, Pulse},
    state::JobState,
    timeouts::Timeouts,
};

pub use crate::quorum::folder::Sight;

/// One node's view of the checkpoint folder.
#[derive(Debug)]
pub struct Witness {
    folder: FolderWatch,
    /// The peers without a quorum: when each last reported, and which others it hears.
    orphans: BTreeMap<NodeId, (Duration, BTreeSet<NodeId>)>,
    /// An era is being begun or entered.
    moving: bool,
    /// The earliest time of the next attempt to enter an era.
    next_try: Duration,
    /// The count of the latest pulse that this node has written as the leader.
    written: u64,
    next_pulse: Duration,
}

/// What a node without a quorum does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alone {
    /// The peers without a quorum that this node hears. It broadcasts this list.
    pub reaches: Vec<NodeId>,
    /// The era that this node is to begin now, and its members.
    pub begins: Option<(Era, BTreeSet<NodeId>)>,
}

impl Witness {
    /// Creates the witness of a process that has just started.
    #[must_use]
    pub fn new(now: Duration) -> Self {
        Self {
            folder: FolderWatch::new(now),
            orphans: BTreeMap::new(),
            moving: false,
            next_try: now,
            written: 0,
            next_pulse: now,
        }
    }

    /// Whether this node sees what leaders write into the folder.
    #[must_use]
    pub fn shared(&self) -> Option<bool> {
        self.folder.is_shared()
    }

    /// Whether the ledger has a newer era. Nothing is trained, answered or decided then.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        self.folder.newer_era().is_some()
    }

    /// Whether the ledger says that the job is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.folder.is_finished()
    }

    /// Reports that this process was suspended. That time is not the silence of others (LS-2).
    pub fn woke(&mut self, now: Duration) {
        self.folder.on_wake_up(now);
    }

    /// Returns the first ledger record to read, if a read is due. One is due in each lease period.
    pub fn look(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        self.folder.begin_read(timeouts, now)
    }

    /// Records a read's result, `None` if it failed. Returns the first era found after `own`, once.
    pub fn looked(
        &mut self,
        own: Era,
        sight: Option<Sight>,
        timeouts: &Timeouts,
        now: Duration,
    ) -> Option<Begun> {
        self.folder.on_read(own, sight, timeouts, now)
    }

    /// The leader names the pulse that it wrote last.
    pub fn told(&mut self, pulse: Pulse) {
        self.folder.on_named(pulse);
    }

    /// Call it on the leader after a quorum round. Returns the count of a pulse, if one is due.
    pub fn pulse(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        let due = now >= self.next_pulse && !self.is_overtaken();
        due.then(|| {
            self.next_pulse = now + timeouts.lease;
            self.written + 1
        })
    }

    /// Reports that this node has written `pulse`.
    pub fn pulsed(&mut self, pulse: Pulse) {
        self.written = pulse.count;
        self.told(pulse);
    }

    /// What this leader wrote last.
    #[must_use]
    pub fn own_pulse(&self, era: Era, boot: u64) -> Option<Pulse> {
        let count = self.written;
        (count > 0).then_some(Pulse { era, boot, count })
    }

    /// Records that a peer has no quorum, and which other such nodes it `reaches`.
    pub fn orphan(&mut self, node: NodeId, reaches: Vec<NodeId>, now: Duration) {
        self.orphans.insert(node, (now, reaches.into_iter().collect()));
    }

    /// The pulse that was seen last.
    #[must_use]
    pub fn last_seen(&self) -> Option<Pulse> {
        self.folder.pulse
    }

    /// The time since the last answered heartbeat was sent, or since a later start or wake-up.
    #[must_use]
    pub fn unheard_for(&self, answered: Duration, now: Duration) -> Duration {
        self.folder.awake_since(answered, now)
    }

    /// The time since the last sign of a quorum: an answered heartbeat or a new pulse.
    #[must_use]
    pub fn alone_for(&self, answered: Duration, now: Duration) -> Duration {
        self.unheard_for(answered, now).min(self.folder.unchanged_for(now))
    }

    /// Decides what to do once no quorum was seen for longer than any lease. A caller that is told
    /// to begin an era calls [`Witness::moved`] afterwards.
    pub fn alone(
        &mut self,
        me: &NodeId,
        state: &JobState,
        timeouts: &Timeouts,
        answered: Duration,
        now: Duration,
    ) -> Option<Alone> {
        let alone_for = self.alone_for(answered, now);
        // A stopped job has not ended: the start of this node resumes it.
        let ends = self.is_finished() || !(state.is_going() || state.can_start());
        if alone_for <= timeouts.reform || ends {
            return None;
        }
        let orphans = self.orphans(now, timeouts.suspect);
        let reaches = orphans.keys().cloned().collect();
        // A node that joined without a quorum never got the log, and the nodes that have it may be
        // gone. It gives them a head start, and then restarts the job as a new host would.
        let is_newcomer =
            state.nodes.is_empty() && state.spec.checkpoints && self.last_seen().is_some();
        let head_start = if state.reforming.automatic { Duration::ZERO } else { timeouts.join };
        let may_begin = (state.reforming.automatic || is_newcomer) && !self.moving;
        // The muster is this node and the peers that all hear each other, if they are enough.
        let muster =
            may_begin.then(|| reforming::muster(me, &orphans, state.spec.min_nodes)).flatten();
        // The nodes need a moment to find each other, and then try in turn.
        let timeout = |turn| {
            Deadline::Claim { claim: Claim::Continue, turn, unsaved: Duration::ZERO }.of(timeouts)
        };
        let muster = muster.filter(|muster| alone_for > head_start + timeout(muster.turn));
        self.moving |= muster.is_some();
        let era = Era(self.folder.newest_era(state.era).0 + 1);
        Some(Alone { reaches, begins: muster.map(|muster| (era, muster.members)) })
    }

    /// The newer era to enter, if an attempt is due. Call [`Witness::moved`] after the attempt.
    pub fn enter(&mut self, now: Duration) -> Option<Begun> {
        let due = !self.moving && now >= self.next_try;
        let newer = self.folder.newer_era().cloned().filter(|_| due);
        self.moving |= newer.is_some();
        newer
    }

    /// An attempt to begin or enter an era ended.
    pub fn moved(&mut self, timeouts: &Timeouts, now: Duration) {
        self.moving = false;
        self.next_try = now + timeouts.lease;
    }

    /// The peers without a quorum that have reported within `limit`, and the nodes that each hears.
    fn orphans(&mut self, now: Duration, limit: Duration) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        self.orphans.retain(|_, (at, _)| now.saturating_sub(*at) <= limit);
        self.orphans.iter().map(|(name, (_, reaches))| (name.clone(), reaches.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pulse(count: u64) -> Pulse {
        Pulse { era: Era(0), boot: 7, count }
    }

    #[test]
    fn lg_3_a_pulse_that_moves_is_a_quorum() {
        let at = Duration::from_secs;
        let timeouts = Timeouts::derive(Duration::from_millis(1200), at(60)).unwrap();
        let see = |witness: &mut Witness, count, now| {
            let sight = Sight { pulse: Some(pulse(count)), ..Sight::default() };
            witness.looked(Era(0), Some(sight), &timeouts, now);
        };
        let mut witness = Witness::new(at(0));
        see(&mut witness, 1, at(5));
        assert_eq!(witness.alone_for(at(1), at(9)), at(4));
        see(&mut witness, 1, at(6));
        assert_eq!(witness.alone_for(at(1), at(9)), at(4), "it stands still");
        see(&mut witness, 2, at(7));
        assert_eq!(witness.alone_for(at(1), at(9)), at(2));
        assert_eq!(witness.alone_for(at(8), at(9)), at(1), "an answered beat is one too");
        witness.woke(at(60));
        assert_eq!(witness.alone_for(at(8), at(61)), at(1), "it has not looked since");
    }
}
