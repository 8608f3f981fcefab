//! A happens-before checker over streams and device memory.
//!
//! Work gets a vector clock when it is queued. Two accesses to the same bytes race if one of them
//! writes and neither clock covers the other, however the streams happened to be scheduled.
//! Stream waits and blocking synchronization order work. Polling an event does not, because its
//! answer depends on timing.

use std::{fmt::Arguments, sync::Arc};

use crate::{counters::Counter, memory::Range};

/// Further races are counted but not printed.
const PRINTED: u64 = 10;

/// For each stream, how much of its work is known to be complete.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<Vec<u64>>);

impl Clock {
    fn get(&self, stream: usize) -> u64 {
        self.0.get(stream).copied().unwrap_or(0)
    }

    fn raise(&mut self, stream: usize, tick: u64) {
        if self.get(stream) < tick {
            let ticks = Arc::make_mut(&mut self.0);
            ticks.resize(ticks.len().max(stream + 1), 0);
            ticks[stream] = tick;
        }
    }

    pub fn join(&mut self, other: &Self) {
        other.0.iter().enumerate().for_each(|(stream, tick)| self.raise(stream, *tick));
    }

    /// Covers `work` and everything that precedes it.
    pub fn include(&mut self, work: &Stamp) {
        self.join(&work.after);
        self.raise(work.stream, work.tick);
    }
}

/// A position in a stream.
#[derive(Clone, Debug)]
pub struct Stamp {
    pub stream: usize,
    pub tick: u64,
    /// What the stream has waited for.
    pub after: Clock,
}

impl Stamp {
    pub fn precedes(&self, other: &Self) -> bool {
        let same_stream = self.stream == other.stream;
        self.tick <= if same_stream { other.tick } else { other.after.get(self.stream) }
    }
}

#[derive(Debug)]
pub struct Access {
    pub what: &'static str,
    pub range: Range,
    pub writes: bool,
    pub stamp: Stamp,
}

impl Access {
    fn races_with(&self, other: &Self) -> bool {
        (self.writes || other.writes)
            && self.range.overlaps(other.range)
            && !self.stamp.precedes(&other.stamp)
            && !other.stamp.precedes(&self.stamp)
    }

    /// Whether later work that races with `older` also races with this access.
    fn supersedes(&self, older: &Self) -> bool {
        (self.writes || !older.writes)
            && self.range.contains(older.range)
            && older.stamp.precedes(&self.stamp)
    }
}

impl std::fmt::Display for Access {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { what, range: Range { address, bytes }, writes, stamp } = self;
        let verb = if *writes { "writes" } else { "reads" };
        write!(out, "{what} (stream {}, {verb} {bytes} bytes at {address:#x})", stamp.stream)
    }
}

/// The accesses to one allocation that later work can still race with.
#[derive(Debug, Default)]
pub struct History(Vec<Access>);

impl History {
    pub fn record(&mut self, access: Access) {
        if let Some(other) = self.0.iter().find(|other| access.races_with(other)) {
            report(format_args!("{access} is not ordered after {other}"));
        }
        self.0.retain(|older| !access.supersedes(older));
        self.0.push(access);
    }
}

pub fn report(race: Arguments<'_>) {
    Counter::Races.add(1);
    if Counter::Races.get() <= PRINTED {
        eprintln!("nccl-double: race: {race}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory,
        stream::{Stream, synchronize},
        transfer,
    };

    /// The races of a scenario with a compute stream, a second stream and a new buffer, which is
    /// freed afterwards.
    fn races(scenario: impl FnOnce(&Stream, &Stream, Range)) -> u64 {
        let (compute, other) = (Stream::of_device(0), Stream::start(0));
        let (address, before) = (memory::allocate_cached(0, 8).unwrap(), Counter::Races.get());
        scenario(&compute, &other, Range { address, bytes: 8 });
        memory::free_cached(0, address);
        Counter::Races.get() - before
    }

    #[test]
    fn unordered_uses_of_device_and_pinned_memory_are_races() {
        for (before, after, expected) in [(true, true, 0), (false, true, 1), (true, false, 1)] {
            let found = races(|compute, other, buffer| {
                if before {
                    other.wait_for(compute.record());
                }
                other.declare("send", &[buffer], &[]);
                if after {
                    compute.wait_for(other.record());
                }
            });
            assert_eq!(found, expected, "waits before the send: {before}, after it: {after}");
        }

        let mut bytes = [1_u8; 8];
        let host = Range { address: bytes.as_mut_ptr() as u64, bytes: 8 };
        assert!(transfer::pin(host));
        let found = races(|compute, _, buffer| {
            transfer::upload(compute, buffer, host, false);
            host.fill(2);
            transfer::download(compute, host, buffer, false);
            assert_eq!(host.read(), [2; 8], "a download is invisible until the host waits");
            synchronize([compute.record()]);
            assert_eq!(host.read(), [1; 8]);
        });
        assert!(transfer::unpin(host.address));
        assert_eq!(found, 1);
    }
}
