//! How the ranks of one machine wait for each other without a frame: each says in
//! its own shared memory that it has come and what for, and the last one wakes the
//! others.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed},
        },
    },
    time::{Duration, Instant},
};

use super::{Mapping, Rings, SAID, come};
use crate::collective::{
    Error,
    host::wire::{
        exchange::Wire,
        frame::Op,
        outgoing::Outgoing,
        sink::{Sink, expect},
    },
    reduce::kernels,
};

/// Bytes of what a rank says. Two meetings take turns, so that the slow can still
/// read what the fast have said.
const LINE: usize = 64;

/// So long a rank stays awake after a meeting, for the next one of the same sum: virtual
/// machines take longer to sleep and be woken.
const AWAKE: Duration = Duration::from_millis(1);

/// What a rank says besides the meeting's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Errand {
    /// Bytes of its operand.
    pub(crate) bytes: u64,
    /// In a tree sum, a checksum of how it divides the micro-batches. Otherwise zero.
    pub(crate) shares: u64,
}

/// What the ranks of a mesh have in common when all are on one machine.
pub(crate) struct Local {
    pub(crate) rank: usize,
    /// Every rank's segment.
    pub(crate) segments: Vec<Arc<Mapping>>,
    /// How often all have met.
    pub(crate) meetings: u64,
    /// When they last did, and how long afterwards a rank stays awake for the next time.
    met: Instant,
    pub(crate) awake: Duration,
    /// Rounds that went over the stages so far.
    pub(crate) rounds: u64,
}

/// Until all have come.
struct Arrivals<'a>(&'a Local);

impl Local {
    pub(crate) fn new(rank: usize, segments: Vec<Arc<Mapping>>) -> Self {
        Self { rank, segments, meetings: 0, met: Instant::now(), awake: AWAKE, rounds: 0 }
    }

    /// A word of what a rank says in the present meeting; the first is its number.
    fn word(&self, rank: usize, at: usize) -> &AtomicU64 {
        self.segments[rank].word(SAID + self.meetings as usize % 2 * LINE + at * size_of::<u64>())
    }

    /// What a rank said in the last meeting.
    pub(crate) fn errand(&self, rank: usize) -> Errand {
        let [bytes, shares] = [2, 3].map(|at| self.word(rank, at).load(Relaxed));
        Errand { bytes, shares }
    }

    /// Whether the others come while this rank stays awake. Who has just met is at the same
    /// work; who has not may be long in coming, and need this processor for it.
    fn all_come_soon(&self) -> bool {
        let arrivals = Arrivals(self);
        while (0..self.segments.len()).any(|other| arrivals.awaits(other)) {
            if self.met.elapsed() >= self.awake {
                return false;
            }
            std::thread::yield_now();
        }
        true
    }

    /// Waits until every rank has come here to do the same.
    pub(crate) fn meet(
        &mut self,
        wire: &mut Wire,
        op: Op,
        errand: Errand,
        deadline: Instant,
    ) -> Result<(), Error> {
        wire.abort.check()?;
        self.meetings += 1;
        let own = [u64::from(wire.kind), errand.bytes, errand.shares];
        (1..).zip(own).for_each(|(at, word)| self.word(self.rank, at).store(word, Relaxed));
        let others = || (0..self.segments.len()).filter(|other| *other != self.rank);
        let words = others().map(|other| self.word(other, 0));
        if come(self.word(self.rank, 0), words, self.meetings) {
            wire.links().filter_map(|(_, (_, link))| link.rings()).for_each(Rings::wake);
        } else if wire.spins || !self.all_come_soon() {
            let nothing = self.segments.iter().map(|_| Outgoing::nothing()).collect();
            wire.exchange(op, nothing, &mut Arrivals(self), deadline)?;
        }
        for other in others() {
            let theirs = self.word(other, 1).load(Relaxed) as u8;
            kernels::compare(theirs, wire.kind)
                .and_then(|()| expect(self.errand(other).bytes, errand.bytes as usize))
                .map_err(|detail| Error::Protocol { rank: wire.names[other], detail })?;
        }
        self.met = Instant::now();
        Ok(())
    }
}

impl Sink for Arrivals<'_> {
    fn expects(&self, _: usize) -> bool {
        false
    }

    fn begin(&mut self, _: usize, bytes: u64) -> Result<(), String> {
        expect(bytes, 0)
    }

    fn room(&mut self, _: usize) -> &mut [u8] {
        &mut []
    }

    fn advance(&mut self, _: usize, _: usize) {}

    fn awaits(&self, peer: usize) -> bool {
        self.0.word(peer, 0).load(Acquire) != self.0.meetings
    }
}
