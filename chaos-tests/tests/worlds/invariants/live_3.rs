//! LIVE-3: slow is not dead. On a working network, no healthy node is evicted and no generation
//! of healthy ranks fails, however long a phase takes.

use job::{Generation, command::LEFT, unstable::Event};
use world::{World, unstable::Seen};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct SlowIsNotDead;

impl Invariant for SlowIsNotDead {
    fn label(&self) -> &'static str {
        "LIVE-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, event, .. } = seen else { return Ok(()) };
        match event {
            Event::NodeEvicted { node, incarnation, cause, .. }
                if cause != LEFT && world.serves(node, *incarnation) =>
            {
                Err(format!("healthy node {node} is evicted: {cause}"))
            }
            Event::Planned { generation, failure: true, reason, .. } => {
                let failed = Generation(generation.0 - 1);
                let mut ranks = (0..).map_while(|rank| world.rank(*era, failed, rank));
                match ranks.all(|worker| world.is_healthy(worker)) {
                    true => Err(format!("generation {failed} fails with healthy ranks: {reason}")),
                    false => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
