//! What a world shows to hosts that know only the released events.

use std::sync::Arc;

use job::{Era, Step, command::Event as Fact, state::JobState};

use crate::{History, Micros, Place, World, unstable::Seen as LiveSeen, world::Hosting};

/// Something that a test may want to know.
#[derive(Clone, Debug)]
pub enum Seen {
    /// A fact of an era, and the state after the entry that it came with.
    Fact {
        /// The era.
        era: Era,
        /// The fact.
        event: Fact,
        /// The state.
        state: Arc<JobState>,
    },
    /// A worker has the state with which its generation begins.
    Began {
        /// Its number.
        worker: usize,
        /// Its place then.
        at: Place,
        /// Its state then.
        state: History,
    },
    /// A worker applied a step.
    Applied {
        /// Its number.
        worker: usize,
        /// Its place then.
        at: Place,
        /// Its state then.
        state: History,
        /// When the first rank voted for it.
        voted: Micros,
        /// When it had looked at its lease.
        leased: Micros,
    },
    /// An era was begun by a node.
    EraBegun {
        /// The era.
        era: Era,
        /// The node's number.
        node: usize,
    },
    /// What must be impossible whatever was decided.
    Broken(String),
}

impl World {
    /// The newest committed state of the newest era.
    #[must_use]
    pub fn truth(&self) -> Option<&JobState> {
        self.state().map(|state| self.released_truth.get_or_init(|| state.to_released()))
    }

    /// What a checkpoint of a state holds, published or still in its stage.
    ///
    /// # Errors
    /// Says what is wrong with it.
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
