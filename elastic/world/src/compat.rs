//! The stable API for observing a simulation. It converts the internal ("live") events and states
//! to the types that releases have published, and omits events that those cannot represent.

use std::sync::Arc;

use job::{Era, Step, command::Event as Fact, state::JobState};

use crate::{History, Micros, Place, World, unstable::Seen as LiveSeen};

/// Something that a test may want to know.
#[derive(Clone, Debug)]
pub enum Seen {
    /// An event was committed to the Raft log.
    Fact {
        /// The era.
        era: Era,
        /// The event.
        event: Fact,
        /// The job's state after the event's log entry.
        state: Arc<JobState>,
    },
    /// A worker has the state with which its generation begins.
    Began {
        /// The worker's index.
        worker: usize,
        /// Its era, generation and rank.
        at: Place,
        /// Its state then.
        state: History,
    },
    /// A worker applied a step.
    Applied {
        /// The worker's index.
        worker: usize,
        /// Its era, generation and rank.
        at: Place,
        /// Its state then.
        state: History,
        /// When the first rank voted for the step.
        voted: Micros,
        /// When the worker checked its lease.
        leased: Micros,
    },
    /// A node began a new era.
    EraBegun {
        /// The era.
        era: Era,
        /// The node's number.
        node: usize,
    },
    /// An internal invariant was violated. The text says which.
    Broken(String),
}

impl World {
    /// The newest committed state of the newest era.
    #[must_use]
    pub fn truth(&self) -> Option<&JobState> {
        self.state().map(|state| self.released_truth.get_or_init(|| state.to_released()))
    }

    /// Loads the checkpoint of `step` that `state` lists, whether published or still in staging.
    /// Fails if the checkpoint is missing or damaged.
    pub fn checkpoint(&self, state: &JobState, step: Step) -> Result<History, String> {
        self.load_checkpoint(&state.into(), step)
    }

    /// What happened since the last call.
    pub fn take_seen(&mut self) -> Vec<Seen> {
        self.observe().into_iter().filter_map(released).collect()
    }
}

#[allow(unreachable_patterns, reason = "a variant that is added later has no released form")]
fn released(seen: LiveSeen) -> Option<Seen> {
    Some(job::map_variants!(seen, LiveSeen => Seen,
        [
            Began { worker, at, state }, Applied { worker, at, state, voted, leased },
            EraBegun { era, node }, Broken(what),
        ]
        LiveSeen::Fact { era, event, state } => {
            let state = Arc::new(state.to_released());
            Seen::Fact { era, event: event.try_into().ok()?, state }
        }
        _ => return None,
    ))
}
