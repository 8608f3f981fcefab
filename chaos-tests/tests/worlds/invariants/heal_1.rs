//! HEAL-1: only state that belongs to a committed step is given to others. Fresh
//! weights never become the truth.

use job::{plan::Restore, vocabulary::Event};
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct OnlyCommittedStateIsGiven;

impl Invariant for OnlyCommittedStateIsGiven {
    fn label(&self) -> &'static str {
        "HEAL-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, event: Event::Sealed { generation, .. }, state } = seen else {
            return Ok(());
        };
        let Some(seal) = state.seal.as_ref().filter(|seal| seal.generation == *generation) else {
            return Ok(());
        };
        match &seal.restore {
            // A checkpoint of step 0 holds the same.
            Restore::Initial if state.checkpoints.keys().any(|step| step.0 > 0) => {
                Err("initial weights take the place of a checkpoint".into())
            }
            Restore::Live { step, sources, .. } => {
                let official = chronicle.began(*era, *generation);
                for source in sources {
                    let Some(giver) = world.rank(*era, *generation, source.rank as usize) else {
                        continue;
                    };
                    let mut state = giver.state.clone();
                    if let (Some(state), Some((era, generation)), true) =
                        (&mut state, giver.lineage, giver.prepared)
                    {
                        // It applies what it prepared before it gives.
                        state.reach(step.0, era, generation);
                    }
                    if state.as_ref() != official {
                        return Err(format!(
                            "node {} gives {state:?} for step {step}, official is {official:?}",
                            giver.id.node
                        ));
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
