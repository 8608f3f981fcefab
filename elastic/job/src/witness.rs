//! What a node knows from the checkpoint folder, and of others that have no quorum
//! either, and what follows from it (LG-3). Soft state: the host looks into the
//! folder, writes pulses, begins eras and enters them when this says so.

pub(crate) mod eras;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    Era, NodeId,
    reforming::{self, Begun, Pulse},
    state::JobState,
    timeouts::Timeouts,
};

/// Pulses that leaders named and that a look at the folder may still find.
const TOLD: usize = 64;

/// One node's view of the checkpoint folder.
#[derive(Debug)]
pub struct Witness {
    /// When this process began, or woke up.
    began: Duration,
    /// The pulse that was seen last, and when it was first seen.
    pulse: Option<Pulse>,
    moved_at: Duration,
    told: VecDeque<Pulse>,
    /// The leader named a pulse since the last look.
    named: bool,
    /// Since when the leader names pulses that are not seen.
    missed_since: Option<Duration>,
    shared: Option<bool>,
    /// The next record of the ledger to look for.
    next_record: u64,
    /// The newest era in the ledger, when it is above this node's own.
    newer: Option<Begun>,
    /// The ledger says that the job is finished.
    finished: bool,
    looking: bool,
    next_look: Duration,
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

/// What a look at the folder found.
#[derive(Clone, Debug, Default)]
pub struct Sight {
    /// The pulse in it.
    pub pulse: Option<Pulse>,
    /// Number of the last record that was read; none without a new one.
    pub last: Option<u64>,
    /// The newest era among the new records.
    pub begun: Option<Begun>,
    /// The job is finished.
    pub finished: bool,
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
            began: now,
            pulse: None,
            moved_at: now,
            told: VecDeque::new(),
            named: false,
            missed_since: None,
            shared: None,
            next_record: 0,
            newer: None,
            finished: false,
            looking: false,
            next_look: now,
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
        self.shared
    }

    /// Whether the ledger knows an era above this node's own: then nothing is
    /// trained, answered or decided in this one any more.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        self.newer.is_some()
    }

    /// Whether the ledger says that the job is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// This process did not run for a while: what it missed is no silence of others
    /// (LS-2).
    pub fn woke(&mut self, now: Duration) {
        self.began = now;
    }

    /// Whether to look into the folder now: the first record to read. The ledger is
    /// read again every lease period.
    pub fn look(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        let due = !self.looking && now >= self.next_look;
        due.then(|| {
            self.looking = true;
            self.next_look = now + timeouts.lease;
            self.next_record
        })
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
        self.looking = false;
        let sight = sight?;
        if let Some(last) = sight.last {
            self.next_record = last + 1;
        }
        self.finished |= sight.finished;
        let overtaken = self.is_overtaken();
        let begun = sight.begun.filter(|begun| begun.era > own);
        if let Some(begun) = begun.clone() {
            self.overtaken(begun, now);
        }
        // A pulse of an era that is over shows nobody's life.
        let newest = self.newest(own);
        let pulse = sight.pulse.filter(|pulse| pulse.era >= newest);
        self.seen(pulse, now, timeouts.reform);
        begun.filter(|_| !overtaken)
    }

    /// The leader names the pulse that it wrote last.
    pub fn told(&mut self, pulse: Pulse) {
        if self.told.back() != Some(&pulse) {
            self.told.push_back(pulse);
            self.named = true;
            // Until it is known whether the folder is shared, the group cannot form again
            // by itself: nothing waits for the next look.
            if self.shared.is_none() {
                self.next_look = Duration::ZERO;
            }
            let surplus = self.told.len().saturating_sub(TOLD);
            self.told.drain(..surplus);
        }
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
        self.pulse
    }

    /// For how long no beat was answered (the newest of them was sent at `answered`),
    /// since this process began or woke up.
    #[must_use]
    pub fn unheard_for(&self, answered: Duration, now: Duration) -> Duration {
        now.saturating_sub(self.began.max(answered))
    }

    /// For how long no sign of a quorum was seen: that, or a pulse.
    #[must_use]
    pub fn alone_for(&self, answered: Duration, now: Duration) -> Duration {
        self.unheard_for(answered, now).min(now.saturating_sub(self.moved_at))
    }

    /// What to do when that lasts longer than any lease. Whoever is told to begin an
    /// era says by [`Witness::moved`] how that ended. Agents use `unstable::era` instead.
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
        let ends = self.finished || !(state.is_going() || state.can_start());
        if alone_for <= timeouts.reform || ends {
            return None;
        }
        let orphans = self.orphans(now, timeouts.suspect);
        let reaches = orphans.keys().cloned().collect();
        // A node that joined without a quorum never got the log, and the nodes that have it may be
        // gone. It gives them a head start, and then restarts the job as a new host would.
        let is_newcomer = state.nodes.is_empty() && state.spec.checkpoints && self.pulse.is_some();
        let head_start = if state.reforming.automatic { Duration::ZERO } else { timeouts.join };
        let may = (state.reforming.automatic || is_newcomer) && !self.moving;
        let muster = may.then(|| reforming::muster(me, &orphans, state.spec.min_nodes)).flatten();
        // Those that hear each other need a moment to say so, and take turns.
        let patience = |turn| timeouts.reform + timeouts.suspect + timeouts.budget * turn;
        let muster = muster.filter(|muster| alone_for > head_start + patience(muster.turn));
        self.moving |= muster.is_some();
        let era = Era(self.newest(state.era).0 + 1);
        Some(Alone { reaches, begins: muster.map(|muster| (era, muster.members)) })
    }

    /// Whether to ask now to be let into a newer era: by whom. [`Witness::moved`]
    /// is to follow.
    pub fn enter(&mut self, now: Duration) -> Option<Begun> {
        let due = !self.moving && now >= self.next_try;
        let newer = self.newer.clone().filter(|_| due);
        self.moving |= newer.is_some();
        newer
    }

    /// An attempt to begin or enter an era ended.
    pub fn moved(&mut self, timeouts: &Timeouts, now: Duration) {
        self.moving = false;
        self.next_try = now + timeouts.lease;
    }

    fn newest(&self, own: Era) -> Era {
        self.newer.as_ref().map_or(own, |newer| newer.era)
    }

    fn seen(&mut self, pulse: Option<Pulse>, now: Duration, patience: Duration) {
        let named = std::mem::take(&mut self.named);
        if pulse != self.pulse {
            self.pulse = pulse;
            self.moved_at = now;
            // What moves is written by a leader, whether it is heard or not.
            self.missed_since = None;
        }
        let newest = self.told.back();
        let follows = |pulse: &Pulse| newest.is_some_and(|told| pulse.follows(told));
        if pulse.is_some_and(|pulse| self.told.contains(&pulse) || follows(&pulse)) {
            self.shared = Some(true);
            self.missed_since = None;
        } else if named {
            let since = *self.missed_since.get_or_insert(now);
            if now.saturating_sub(since) > patience {
                self.shared = Some(false);
            }
        }
    }

    fn overtaken(&mut self, begun: Begun, now: Duration) {
        if self.newer.as_ref().is_none_or(|known| known.era < begun.era) {
            self.newer = Some(begun);
            // Its founder has as long as any leader to show that it lives.
            self.moved_at = now;
        }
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

    const PATIENCE: Duration = Duration::from_secs(4);

    #[test]
    fn lg_3_a_folder_is_shared_when_what_the_leader_names_is_seen_in_it() {
        let at = Duration::from_secs;
        let mut witness = Witness::new(at(0));
        witness.seen(None, at(1), PATIENCE);
        assert_eq!(witness.shared(), None, "no leader has named a pulse yet");
        witness.told(pulse(1));
        witness.seen(None, at(2), PATIENCE);
        assert_eq!(witness.shared(), None, "it may be on its way");
        witness.seen(Some(pulse(1)), at(3), PATIENCE);
        assert_eq!(witness.shared(), Some(true));
        witness.told(pulse(2));
        // A copy of the folder stays as it is.
        witness.told.pop_front();
        witness.seen(Some(pulse(1)), at(4), PATIENCE);
        assert_eq!(witness.shared(), Some(true));
        witness.told(pulse(3));
        witness.seen(Some(pulse(1)), at(9), PATIENCE);
        assert_eq!(witness.shared(), Some(false));
    }

    #[test]
    fn lg_3_whoever_hears_no_leader_misses_nothing_in_the_folder() {
        let at = Duration::from_secs;
        let mut witness = Witness::new(at(0));
        witness.told(pulse(1));
        witness.seen(Some(pulse(1)), at(1), PATIENCE);
        // Cut off from the leader, which writes on until it dies.
        witness.seen(Some(pulse(2)), at(2), PATIENCE);
        witness.seen(Some(pulse(7)), at(7), PATIENCE);
        witness.seen(Some(pulse(7)), at(30), PATIENCE);
        assert_eq!(witness.shared(), Some(true));
        // Newer than what was named: by the same process.
        let mut late = Witness::new(at(0));
        late.told(pulse(1));
        late.seen(Some(pulse(2)), at(1), PATIENCE);
        assert_eq!(late.shared(), Some(true));
    }

    #[test]
    fn lg_3_a_pulse_that_moves_is_a_quorum() {
        let at = Duration::from_secs;
        let mut witness = Witness::new(at(0));
        witness.seen(Some(pulse(1)), at(5), PATIENCE);
        assert_eq!(witness.alone_for(at(1), at(9)), at(4));
        witness.seen(Some(pulse(1)), at(6), PATIENCE);
        assert_eq!(witness.alone_for(at(1), at(9)), at(4), "it stands still");
        witness.seen(Some(pulse(2)), at(7), PATIENCE);
        assert_eq!(witness.alone_for(at(1), at(9)), at(2));
        assert_eq!(witness.alone_for(at(8), at(9)), at(1), "an answered beat is one too");
        witness.woke(at(60));
        assert_eq!(witness.alone_for(at(8), at(61)), at(1), "it has not looked since");
    }
}
