//! The last operations of a mesh and of those split off it, for incident reports,
//! and the time that threads waited for them.

use std::{
    cell::Cell,
    collections::VecDeque,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Operations remembered of each communicator: a few steps of training.
const CAPACITY: usize = 64;

/// Communicators remembered of a generation: the oldest that were split off give way.
const TRACKS: usize = 64;

/// Ranks named in a record.
const NAMES: usize = 8;

/// The flight recorder of a generation on one rank: a bounded ring for each of its
/// communicators, which any thread may read, also while an operation hangs.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    tracks: Arc<Mutex<VecDeque<Track>>>,
    host_tensor_bytes: Arc<AtomicU64>,
}

thread_local! {
    static BLOCKED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// How long this thread was in operations so far, waiting for other ranks included. Those
/// that a thread of their own carried out count only as far as they were waited for.
#[must_use]
pub fn blocked() -> Duration {
    BLOCKED.get()
}

pub(super) fn add_blocked(more: Duration) {
    BLOCKED.set(BLOCKED.get() + more);
}

/// The ring of one communicator.
#[derive(Clone, Debug)]
pub(crate) struct Track {
    ring: Arc<Mutex<VecDeque<Running>>>,
    communicator: Arc<str>,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its number within the communicator, from 0; equal on all ranks of one program.
    pub number: u64,
    /// Its name.
    pub operation: &'static str,
    /// The ranks of a communicator that was split off, as the mesh numbers them.
    pub communicator: Arc<str>,
    /// Payload bytes to send and to receive, as far as they were known.
    pub bytes: u64,
    /// How long it took, or has been running for.
    pub elapsed: Duration,
    /// How it ended.
    pub state: State,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It has not.
    Running,
    /// It is in the queue of a device, which has not said that it is done.
    Queued,
    /// Well.
    Done,
    /// With an error.
    Failed {
        /// The error.
        why: String,
        /// The ranks whose part was missing then.
        missing: Vec<usize>,
    },
}

#[derive(Debug)]
struct Running {
    started: Instant,
    record: Record,
}

impl Recorder {
    /// The last operations of all communicators, in the order in which they began.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        let mut all = Vec::new();
        for track in self.tracks.lock().iter() {
            all.extend(track.ring.lock().iter().map(|running| {
                let mut record = running.record.clone();
                if matches!(record.state, State::Running | State::Queued) {
                    record.elapsed = running.started.elapsed();
                }
                (running.started, record)
            }));
        }
        all.sort_by_key(|(started, _)| *started);
        all.into_iter().map(|(_, record)| record).collect()
    }

    /// Tensor bytes that this rank sent through the host backend in this generation. Votes,
    /// barriers and set-up do not count.
    #[must_use]
    pub fn host_tensor_bytes(&self) -> u64 {
        self.host_tensor_bytes.load(Relaxed)
    }

    pub(super) fn count_host_tensor(&self, bytes: u64) {
        self.host_tensor_bytes.fetch_add(bytes, Relaxed);
    }

    /// A ring for a communicator of these ranks, or of the whole mesh.
    pub(super) fn track(&self, ranks: Option<&[usize]>) -> Track {
        let communicator = ranks.map_or_else(String::new, |ranks| {
            let names: Vec<_> = ranks.iter().take(NAMES).map(ToString::to_string).collect();
            let more = if ranks.len() > NAMES { " …" } else { "" };
            format!("{}{more}", names.join(" "))
        });
        let track = Track { ring: Arc::default(), communicator: communicator.into() };
        let mut tracks = self.tracks.lock();
        if tracks.len() == TRACKS {
            // The mesh itself is the first.
            tracks.remove(1);
        }
        tracks.push_back(track.clone());
        track
    }
}

impl Track {
    /// Notes that an operation begins; its number.
    pub(super) fn begin(&self, operation: &'static str) -> u64 {
        let mut ring = self.ring.lock();
        let number = ring.back().map_or(0, |last| last.record.number + 1);
        if ring.len() == CAPACITY {
            ring.pop_front();
        }
        let communicator = Arc::clone(&self.communicator);
        let (bytes, elapsed, state) = (0, Duration::ZERO, State::Running);
        let record = Record { number, operation, communicator, bytes, elapsed, state };
        ring.push_back(Running { started: Instant::now(), record });
        number
    }

    /// The running operation has so many bytes more to move.
    pub(super) fn count(&self, bytes: u64) {
        if let Some(last) = self.ring.lock().back_mut() {
            last.record.bytes += bytes;
        }
    }

    /// The call of an operation ended.
    pub(super) fn end(&self, number: u64, state: State) {
        add_blocked(self.set(number, state));
    }

    /// The device says how an operation that was queued ended.
    pub(super) fn land(&self, number: u64, state: State) {
        self.set(number, state);
    }

    fn set(&self, number: u64, state: State) -> Duration {
        let mut ring = self.ring.lock();
        let running = ring.iter_mut().rev().find(|running| running.record.number == number);
        let Some(running) = running else { return Duration::ZERO };
        let elapsed = running.started.elapsed();
        // The device may be done before the call that queued it is.
        if state != State::Queued || running.record.state == State::Running {
            running.record.elapsed = elapsed;
            running.record.state = state;
        }
        elapsed
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, operation, communicator, bytes, elapsed, state } = self;
        write!(f, "#{number} {operation}")?;
        if !communicator.is_empty() {
            write!(f, " of ranks {communicator}")?;
        }
        write!(f, " {bytes} B {:.1} ms ", elapsed.as_secs_f64() * 1e3)?;
        match state {
            State::Running => f.write_str("running"),
            State::Queued => f.write_str("queued"),
            State::Done => f.write_str("done"),
            State::Failed { why, missing } if missing.is_empty() => write!(f, "failed: {why}"),
            State::Failed { why, missing } => {
                let names: Vec<_> = missing.iter().take(NAMES).map(ToString::to_string).collect();
                let more = if missing.len() > NAMES { " …" } else { "" };
                write!(f, "failed without rank {}{more}: {why}", names.join(" "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rings_are_bounded_and_keep_the_latest() {
        let recorder = Recorder::default();
        let track = recorder.track(None);
        for _ in 0..CAPACITY as u64 + 10 {
            let number = track.begin("barrier");
            track.count(5);
            track.end(number, State::Done);
        }
        track.begin("broadcast");
        let records = recorder.records();
        assert_eq!(records.len(), CAPACITY);
        assert_eq!(records[0].number, 11);
        let last = records.last().map(ToString::to_string).unwrap_or_default();
        assert!(last.starts_with("#74 broadcast 0 B ") && last.ends_with("running"), "{last}");
        assert_eq!((records[3].bytes, &records[3].state), (5, &State::Done));
        assert!(blocked() > Duration::ZERO);
    }

    #[test]
    fn a_group_shows_its_ranks_and_who_was_missing() {
        let recorder = Recorder::default();
        let (mesh, group) = (recorder.track(None), recorder.track(Some(&[0, 2, 5])));
        mesh.begin("barrier");
        let number = group.begin("all_reduce");
        let why = "the deadline passed".to_owned();
        group.end(number, State::Failed { why, missing: vec![5] });
        let records: Vec<_> = recorder.records().iter().map(ToString::to_string).collect();
        assert!(records[0].starts_with("#0 barrier 0 B"), "{records:?}");
        assert!(records[1].starts_with("#0 all_reduce of ranks 0 2 5 0 B"), "{records:?}");
        assert!(records[1].ends_with("failed without rank 5: the deadline passed"), "{records:?}");
        for _ in 0..2 * TRACKS {
            recorder.track(Some(&[1])).begin("send");
        }
        assert_eq!(recorder.records().len(), TRACKS);
        assert_eq!(recorder.records()[0].operation, "barrier");
    }
}
