//! LIVE-3: slow is not dead. On a working network, no healthy node is evicted and no generation
//! of healthy ranks fails, however long a phase takes.

use job::vocabulary::Event;
use job_types::{Era, Generation};
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

#[derive(Default)]
pub(crate) struct SlowIsNotDead {
    /// The generation that still trains, if no failure has ended it. It may outlast its plan.
    training: Option<(Era, Generation)>,
}

impl Invariant for SlowIsNotDead {
    fn label(&self) -> &'static str {
        "LIVE-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, event, .. } = seen else { return Ok(()) };
        match event {
            Event::NodeEvicted { node, incarnation, cause, .. }
                if cause != "it left" && world.serves(node, *incarnation) =>
            {
                Err(format!("healthy node {node} is evicted: {cause}"))
            }
            Event::Planned { generation, failure: true, reason, .. } => {
                let failed = Generation(generation.0 - 1);
                let is_healthy = |(era, generation)| {
                    let mut ranks = (0..).map_while(|rank| world.rank(era, generation, rank));
                    ranks.all(|worker| world.is_healthy(worker))
                };
                match self.training.take().is_none_or(is_healthy) && is_healthy((*era, failed)) {
                    true => Err(format!("generation {failed} fails with healthy ranks: {reason}")),
                    false => Ok(()),
                }
            }
            Event::Sealed { generation, .. } => {
                self.training = Some((*era, *generation));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
