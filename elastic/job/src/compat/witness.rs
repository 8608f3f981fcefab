//! The released form of what a node knows from the checkpoint folder, and of others that have no
//! quorum either (LG-3). The host looks into the folder, writes pulses, begins eras and enters
//! them when a [`Witness`] says so. Agents no longer use it.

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
    /// Nodes without a quorum, when they said so last and whom they hear.
    orphans: BTreeMap<NodeId, (Duration, BTreeSet<NodeId>)>,
    /// An era is being begun or entered.
    moving: bool,
    /// When to try the next time.
    next_try: Duration,
    /// Own pulses, while leading.
    written: u64,
    next_pulse: Duration,
}

/// What a node without a quorum does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alone {
    /// Tells everybody whom it hears saying the same.
    pub reaches: Vec<NodeId>,
    /// Begins this era with these nodes.
    pub begins: Option<(Era, BTreeSet<NodeId>)>,
}

impl Witness {
    /// Of a process that begins.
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

    /// Whether the ledger knows an era above this node's own: then nothing is
    /// trained, answered or decided in this one any more.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        self.folder.newer_era().is_some()
    }

    /// Whether the ledger says that the job is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.folder.is_finished()
    }

    /// This process did not run for a while: what it missed is no silence of others
    /// (LS-2).
    pub fn woke(&mut self, now: Duration) {
        self.folder.on_wake_up(now);
    }

    /// Whether to look into the folder now: the first record to read. The ledger is
    /// read again every lease period.
    pub fn look(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        self.folder.begin_read(timeouts, now)
    }

    /// The look found this, or nothing could be read. Returns an era that this node,
    /// of the era `own`, has to leave its own for, once.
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

    /// A round of the quorum that this node leads has just passed: the number of the
    /// pulse to write, when one is due.
    pub fn pulse(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        let due = now >= self.next_pulse && !self.is_overtaken();
        due.then(|| {
            self.next_pulse = now + timeouts.lease;
            self.written + 1
        })
    }

    /// That pulse is written.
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

    /// A node says that it has no quorum, and from whom it hears the same.
    pub fn orphan(&mut self, node: NodeId, reaches: Vec<NodeId>, now: Duration) {
        self.orphans.insert(node, (now, reaches.into_iter().collect()));
    }

    /// The pulse that was seen last.
    #[must_use]
    pub fn last_seen(&self) -> Option<Pulse> {
        self.folder.pulse
    }

    /// For how long no beat was answered (the newest of them was sent at `answered`),
    /// since this process began or woke up.
    #[must_use]
    pub fn unheard_for(&self, answered: Duration, now: Duration) -> Duration {
        self.folder.awake_since(answered, now)
    }

    /// For how long no sign of a quorum was seen: that, or a pulse.
    #[must_use]
    pub fn alone_for(&self, answered: Duration, now: Duration) -> Duration {
        self.unheard_for(answered, now).min(self.folder.unchanged_for(now))
    }

    /// What to do when that lasts longer than any lease. Whoever is told to begin an
    /// era says by [`Witness::moved`] how that ended.
    pub fn alone(
        &mut self,
        me: &NodeId,
        state: &JobState,
        timeouts: &Timeouts,
        answered: Duration,
        now: Duration,
    ) -> Option<Alone> {
        let alone_for = self.alone_for(answered, now);
        // A job that rests waits for the first node that is started again: this one.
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
        let may = (state.reforming.automatic || is_newcomer) && !self.moving;
        let muster = may.then(|| reforming::muster(me, &orphans, state.spec.min_nodes)).flatten();
        // Those that hear each other need a moment to say so, and take turns.
        let patience = |turn| {
            Deadline::Claim { claim: Claim::Continue, turn, unsaved: Duration::ZERO }.of(timeouts)
        };
        let muster = muster.filter(|muster| alone_for > head_start + patience(muster.turn));
        self.moving |= muster.is_some();
        let era = Era(self.folder.newest_era(state.era).0 + 1);
        Some(Alone { reaches, begins: muster.map(|muster| (era, muster.members)) })
    }

    /// Whether to ask now to be let into a newer era: by whom. [`Witness::moved`]
    /// is to follow.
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

    /// Who said within `limit` that it has no quorum either, and whom it hears.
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
