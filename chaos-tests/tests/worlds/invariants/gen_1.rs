//! GEN-1: at most one generation can commit a step.

use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct OneGenerationCommits;

impl Invariant for OneGenerationCommits {
    fn label(&self) -> &'static str {
        "GEN-1"
    }

    /// A vote that began before a later generation was sealed may still be applied by a
    /// rank that the others went on without: that is nobody's state.
    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Applied { worker, at, state, voted, .. } = seen else { return Ok(()) };
        let worker = world.worker(*worker);
        match chronicle.line(at.era).followed(at.generation) {
            Some((later, sealed)) if sealed < *voted => Err(format!(
                "node {} applies step {} of generation {}, voted {} ms after generation {later} was \
                 sealed",
                worker.id.node,
                state.steps(),
                at.generation,
                (voted - sealed) / 1000
            )),
            _ => Ok(()),
        }
    }
}
