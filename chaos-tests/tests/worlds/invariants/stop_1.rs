//! STOP-1: preemption notices and stops lose no step, and a leaver does not wait for work that
//! can be abandoned.

use std::collections::BTreeMap;

use job::vocabulary::Event;
use world::{Micros, Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct NoStepIsLost {
    /// The longest time from a notice to the node's exit.
    notice: Micros,
    leaving_since: BTreeMap<usize, Micros>,
    applied: u64,
}

impl NoStepIsLost {
    pub(crate) fn new(notice: Micros) -> Self {
        Self { notice, leaving_since: BTreeMap::new(), applied: 0 }
    }
}

impl Invariant for NoStepIsLost {
    fn label(&self) -> &'static str {
        "STOP-1"
    }

    fn see(&mut self, _: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let kept = match seen {
            Seen::Applied { state, .. } => {
                self.applied = self.applied.max(state.steps());
                return Ok(());
            }
            Seen::Fact { event: Event::Sealed { restore, .. }, .. } => restore.0,
            Seen::Fact { event: Event::JobStopped { .. }, state, .. } => {
                state.checkpoints.keys().next_back().map_or(0, |step| step.0)
            }
            _ => return Ok(()),
        };
        match kept < self.applied {
            true => Err(format!("step {} was applied, but only step {kept} is kept", self.applied)),
            false => Ok(()),
        }
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        for node in 0..world.nodes() {
            if world.stays(node) || !world.runs(node) {
                self.leaving_since.remove(&node);
            } else if world.now() - *self.leaving_since.entry(node).or_insert(world.now())
                > self.notice
            {
                return Err(format!(
                    "{} has not left after {} ms",
                    world.name(node),
                    self.notice / 1000
                ));
            }
        }
        Ok(())
    }
}
