//! GN-4: a generation is sealed only when the previous one cannot pass another vote.

use job::vocabulary::Event;
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct PreviousGenerationIsOver;

impl Invariant for PreviousGenerationIsOver {
    fn label(&self) -> &'static str {
        "GN-4"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, event: Event::Sealed { generation, .. }, state } = seen else {
            return Ok(());
        };
        // The ledger fences earlier eras (GEN-2).
        match state.chain.iter().rfind(|link| link.era == *era && link.generation < *generation) {
            Some(previous) if world.can_vote(*era, previous.generation) => Err(format!(
                "generation {generation} is sealed while all ranks of generation {} can vote",
                previous.generation
            )),
            _ => Ok(()),
        }
    }
}
