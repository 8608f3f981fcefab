//! The official history (GN-5), from the seals alone: committed steps of a
//! generation are those after its own restore step, up to that of the next one.

use std::collections::BTreeMap;

use job::{plan::Restore, vocabulary::Event};
use job_types::{Era, Generation, Step};
use world::{History, Micros, Seen};

#[derive(Default)]
pub(crate) struct Chronicle {
    eras: BTreeMap<Era, Line>,
    empty: Line,
}

/// What became official in one era.
#[derive(Default)]
pub(crate) struct Line {
    /// At the beginning of the newest sealed generation.
    history: History,
    /// When each generation was sealed, and with which history.
    sealed: BTreeMap<Generation, (Micros, History)>,
    saved: BTreeMap<Step, History>,
}

impl Chronicle {
    pub(crate) fn see(&mut self, now: Micros, seen: &Seen) {
        let Seen::Fact { era, event, state } = seen else { return };
        match event {
            Event::Sealed { generation, restore, .. } => {
                let inherited = || match state.seal.as_ref()?.restore {
                    Restore::Initial => None,
                    Restore::Checkpoint { step } => {
                        self.saved(state.checkpoints.get(&step)?.era, step).cloned()
                    }
                    _ => {
                        let last = state.chain.iter().rfind(|link| link.era < *era)?;
                        let mut history = self.began(last.era, last.generation)?.clone();
                        history.reach(restore.0, last.era, last.generation);
                        Some(history)
                    }
                };
                // An idle era drops its own seals when it adopts a newer state (STORE-5).
                let mut earlier = state.chain.iter().filter(|link| link.generation < *generation);
                let continues = earlier.any(|link| link.era == *era);
                let history = match self.eras.get(era).filter(|_| continues) {
                    Some(line) => line.at(*era, *restore),
                    // A new era goes on from a checkpoint or a generation of an older one.
                    None => inherited().unwrap_or_default(),
                };
                let line = self.eras.entry(*era).or_default();
                line.sealed.insert(*generation, (now, history.clone()));
                line.history = history;
            }
            Event::CheckpointCommitted { step, .. } => {
                let line = self.eras.entry(*era).or_default();
                let history = line.at(*era, *step);
                line.saved.insert(*step, history);
            }
            _ => {}
        }
    }

    pub(crate) fn line(&self, era: Era) -> &Line {
        self.eras.get(&era).unwrap_or(&self.empty)
    }

    /// What a checkpoint that was saved in `era` must hold.
    pub(crate) fn saved(&self, era: Era, step: Step) -> Option<&History> {
        self.line(era).saved.get(&step)
    }

    /// With what a generation began.
    pub(crate) fn began(&self, era: Era, generation: Generation) -> Option<&History> {
        self.eras.get(&era)?.sealed.get(&generation).map(|(_, history)| history)
    }
}

impl Line {
    /// The newest sealed generation.
    pub(crate) fn newest(&self) -> Generation {
        self.sealed.keys().next_back().copied().unwrap_or_default()
    }

    /// When a generation after this one was sealed first.
    pub(crate) fn followed(&self, generation: Generation) -> Option<(Generation, Micros)> {
        let mut later = self.sealed.range(generation.next()..);
        later.next().map(|(generation, (at, _))| (*generation, *at))
    }

    /// The official history up to a step, which the newest generation may have reached.
    pub(crate) fn at(&self, era: Era, step: Step) -> History {
        let mut history = self.history.clone();
        history.reach(step.0, era, self.newest());
        history
    }

    /// With what the generation before the newest one ended, as far as a step.
    pub(crate) fn before(&self, era: Era, step: Step) -> Option<History> {
        let (generation, (_, history)) = self.sealed.iter().rev().nth(1)?;
        let mut history = history.clone();
        history.reach(step.0, era, *generation);
        Some(history)
    }
}
