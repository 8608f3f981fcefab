//! CKPT-1: a checkpoint exists when every share is durable, it holds the official
//! state of its step, and damage is never loaded.

use job::{plan::Restore, vocabulary::Event};
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct CheckpointsAreWhatTheySay;

impl Invariant for CheckpointsAreWhatTheySay {
    fn label(&self) -> &'static str {
        "CKPT-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, event, state } = seen else { return Ok(()) };
        // An older era commits nothing any more that the ledger takes.
        if world.state().is_some_and(|truth| truth.era != *era) {
            return Ok(());
        }
        let (step, official) = match event {
            Event::CheckpointCommitted { step, .. } => {
                // A damaged checkpoint's predecessor may be from an earlier era.
                let saved_in = state.checkpoints.get(step).map_or(*era, |record| record.era);
                (*step, chronicle.saved(saved_in, *step).cloned().unwrap_or_default())
            }
            Event::Sealed { generation, .. } => match state.seal.as_ref().map(|s| &s.restore) {
                // Only the load finds damage. A rank that begins with it breaks STEP-1.
                Some(Restore::Checkpoint { step })
                    if world.load_checkpoint(state, *step).is_ok() =>
                {
                    (*step, chronicle.began(*era, *generation).cloned().unwrap_or_default())
                }
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        let held = world
            .load_checkpoint(state, step)
            .map_err(|why| format!("checkpoint of step {step}: {why}"))?;
        match held == official {
            true => Ok(()),
            false => {
                Err(format!("checkpoint of step {step} holds {held:?}, official is {official:?}"))
            }
        }
    }
}
