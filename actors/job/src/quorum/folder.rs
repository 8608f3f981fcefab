//! Tracks what a node reads in the checkpoint folder: newer eras, and the storage heartbeat
//! ([`Pulse`]) that a leader with a quorum keeps writing (LG-3). The leader also *names* its latest
//! pulse over the network. A node that finds that pulse in its folder shares the leader's folder.

use std::{collections::VecDeque, time::Duration};

use job_types::Era;
use settings::timeouts::Timeouts;

use crate::reforming::{Begun, Pulse};

/// How many named pulses are remembered, since a read may return an older one.
const MAX_NAMED: usize = 64;

/// The result of one read of the checkpoint folder.
#[derive(Clone, Debug, Default)]
pub struct Sight {
    /// The storage heartbeat, if there is one.
    pub pulse: Option<Pulse>,
    /// The number of the last ledger record that was read. `None` if there was no new record.
    pub last: Option<u64>,
    /// The newest era among the new records.
    pub begun: Option<Begun>,
    /// The job is finished.
    pub finished: bool,
}

#[derive(Debug, Default)]
pub struct FolderWatch {
    /// When this process started, or woke up from a suspension.
    woke_at: Duration,
    is_reading: bool,
    next_read_at: Duration,
    read_began: Duration,
    good_read_began: Duration,
    next_record: u64,
    /// The newest era in the ledger, if it is newer than this node's, and when it was found.
    newer_era: Option<(Begun, Duration)>,
    is_finished: bool,
    /// The latest storage heartbeat, written between `written_after` and `seen_at`.
    pub(crate) pulse: Option<Pulse>,
    pub(super) written_after: Duration,
    pub(super) seen_at: Duration,
    named: VecDeque<Pulse>,
    /// A pulse was added to `named` since the last successful read.
    has_new_name: bool,
    /// Since when the leader names heartbeats that do not appear in the folder.
    missed_since: Option<Duration>,
    is_shared: Option<bool>,
}

impl FolderWatch {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            woke_at: now,
            next_read_at: now,
            read_began: now,
            good_read_began: now,
            written_after: now,
            seen_at: now,
            ..Self::default()
        }
    }

    /// Whether this node sees what the leader writes into the folder.
    pub fn is_shared(&self) -> Option<bool> {
        self.is_shared
    }

    /// This process was suspended. What it has missed does not count as silence of others (LS-2).
    pub fn on_wake_up(&mut self, now: Duration) {
        self.woke_at = now;
    }

    /// Makes the next read start at the ledger's first record.
    pub fn rewind(&mut self) {
        self.next_record = 0;
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(crate) fn newer_era(&self) -> Option<&Begun> {
        self.newer_era.as_ref().map(|(begun, _)| begun)
    }

    pub(crate) fn newest_era(&self, own: Era) -> Era {
        self.newer_era().map_or(own, |newer| newer.era)
    }

    pub(crate) fn awake_since(&self, earlier: Duration, now: Duration) -> Duration {
        now.saturating_sub(self.woke_at.max(earlier))
    }

    /// The time since the heartbeat changed. The winner of an era gets as long to write its first.
    pub(crate) fn unchanged_for(&self, now: Duration) -> Duration {
        let found_at = self.newer_era.as_ref().map_or(Duration::ZERO, |(_, at)| *at);
        now.saturating_sub(self.seen_at.max(found_at))
    }

    /// Returns the first record to read, if a read is due. One is due in each lease period.
    pub(crate) fn begin_read(&mut self, timeouts: &Timeouts, now: Duration) -> Option<u64> {
        if self.is_reading || now < self.next_read_at {
            return None;
        }
        self.is_reading = true;
        self.read_began = now;
        self.next_read_at = now + timeouts.lease;
        Some(self.next_record)
    }

    /// Takes the result of a read, if it has succeeded. Returns what [`Self::on_era`] does.
    pub(crate) fn on_read(
        &mut self,
        own: Era,
        sight: Option<Sight>,
        timeouts: &Timeouts,
        now: Duration,
    ) -> Option<Begun> {
        self.is_reading = false;
        let sight = sight?;
        self.next_record = sight.last.map_or(self.next_record, |last| last + 1);
        self.is_finished |= sight.finished;
        let news = sight.begun.and_then(|begun| self.on_era(own, begun, now));
        // The heartbeat of an era that is over shows no live leader.
        let pulse = sight.pulse.filter(|pulse| pulse.era >= self.newest_era(own));
        self.on_pulse(pulse, now, timeouts.reform);
        self.good_read_began = self.read_began;
        news
    }

    /// The ledger has this era. Returns it if it is the first that is newer than the node's `own`.
    pub(super) fn on_era(&mut self, own: Era, begun: Begun, now: Duration) -> Option<Begun> {
        if begun.era <= self.newest_era(own) {
            return None;
        }
        self.newer_era.replace((begun.clone(), now)).is_none().then_some(begun)
    }

    /// The leader names the heartbeat that it wrote last.
    pub(crate) fn on_named(&mut self, pulse: Pulse) {
        if self.named.back() == Some(&pulse) {
            return;
        }
        self.named.push_back(pulse);
        self.named.drain(..self.named.len().saturating_sub(MAX_NAMED));
        self.has_new_name = true;
        // Quorum recovery is off until the folder is known to be shared, so check that at once.
        if self.is_shared.is_none() {
            self.next_read_at = Duration::ZERO;
        }
    }

    /// Records the pulse that a read found. The folder is not shared if the pulses that the leader
    /// names stay missing for `timeout`.
    fn on_pulse(&mut self, pulse: Option<Pulse>, now: Duration, timeout: Duration) {
        let has_new_name = std::mem::take(&mut self.has_new_name);
        if pulse != self.pulse {
            self.pulse = pulse;
            self.written_after = self.good_read_began;
            self.seen_at = now;
            // Some leader has written it, even if this node does not hear that leader.
            self.missed_since = None;
        }
        // A later pulse from the process that wrote the named one is proof too.
        let follows = |pulse: Pulse| self.named.back().is_some_and(|named| pulse.follows(named));
        if pulse.is_some_and(|pulse| self.named.contains(&pulse) || follows(pulse)) {
            self.is_shared = Some(true);
            self.missed_since = None;
        } else if has_new_name
            && now.saturating_sub(*self.missed_since.get_or_insert(now)) > timeout
        {
            self.is_shared = Some(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pulse(count: u64) -> Pulse {
        Pulse { era: Era(0), boot: 7, count }
    }

    const TIMEOUT: Duration = Duration::from_secs(4);

    #[test]
    fn lg_3_a_folder_is_shared_when_what_the_leader_names_is_seen_in_it() {
        let at = Duration::from_secs;
        let mut watch = FolderWatch::new(at(0));
        watch.on_pulse(None, at(1), TIMEOUT);
        assert_eq!(watch.is_shared(), None, "no leader has named a pulse yet");
        watch.on_named(pulse(1));
        watch.on_pulse(None, at(2), TIMEOUT);
        assert_eq!(watch.is_shared(), None, "it may be on its way");
        watch.on_pulse(Some(pulse(1)), at(3), TIMEOUT);
        assert_eq!(watch.is_shared(), Some(true));
        watch.on_named(pulse(2));
        // A copy of the folder stays as it is.
        watch.named.pop_front();
        watch.on_pulse(Some(pulse(1)), at(4), TIMEOUT);
        assert_eq!(watch.is_shared(), Some(true));
        watch.on_named(pulse(3));
        watch.on_pulse(Some(pulse(1)), at(9), TIMEOUT);
        assert_eq!(watch.is_shared(), Some(false));
    }

    #[test]
    fn lg_3_whoever_hears_no_leader_misses_nothing_in_the_folder() {
        let at = Duration::from_secs;
        let mut watch = FolderWatch::new(at(0));
        watch.on_named(pulse(1));
        watch.on_pulse(Some(pulse(1)), at(1), TIMEOUT);
        // Cut off from the leader, which writes on until it dies.
        watch.on_pulse(Some(pulse(2)), at(2), TIMEOUT);
        watch.on_pulse(Some(pulse(7)), at(7), TIMEOUT);
        watch.on_pulse(Some(pulse(7)), at(30), TIMEOUT);
        assert_eq!(watch.is_shared(), Some(true));
        // Newer than what was named: by the same process.
        let mut late = FolderWatch::new(at(0));
        late.on_named(pulse(1));
        late.on_pulse(Some(pulse(2)), at(1), TIMEOUT);
        assert_eq!(late.is_shared(), Some(true));
    }
}
