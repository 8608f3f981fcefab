//! STEP-1: a step is applied by all ranks that count, or by none: after a failure all
//! go on from one state, and nothing that one of them had applied is undone.

use job::{plan::Restore, vocabulary::Event};
use job_types::Step;
use layouts::Sharding;
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct OneStateForAll;

impl Invariant for OneStateForAll {
    fn label(&self) -> &'static str {
        "STEP-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::Began { worker, at, state } => {
                let official = chronicle.began(at.era, at.generation);
                if Some(state) != official {
                    return Err(format!(
                        "node {} begins generation {} with {state:?}, official is {official:?}",
                        world.worker(*worker).id.node,
                        at.generation
                    ));
                }
            }
            Seen::Fact { era, event: Event::Sealed { generation, .. }, state } => {
                let seal = state.seal.as_ref().filter(|seal| seal.generation == *generation);
                // Where each holds a part, a lost part takes all of them back.
                let spec = &state.spec;
                let whole = spec.sharding == Sharding::Replicated && !spec.parallel.is_arranged();
                let Some(seal) = seal.filter(|_| whole) else { return Ok(()) };
                let line = chronicle.line(*era);
                let ranks = state.plan.as_ref().map_or(0, |plan| plan.members.len());
                for worker in (0..ranks).filter_map(|rank| world.rank(*era, *generation, rank)) {
                    let at = worker.step();
                    let official = worker.state.is_some() && worker.state == line.before(*era, at);
                    if official && at > seal.restore.step() && !is_behind(&seal.restore, at) {
                        return Err(format!(
                            "node {} had applied step {at}, and generation {generation} goes back to {}",
                            worker.id.node,
                            seal.restore.step()
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether a rank's state was known to be older than a checkpoint.
fn is_behind(restore: &Restore, at: Step) -> bool {
    matches!(restore, Restore::Checkpoint { step } if *step >= at)
}
