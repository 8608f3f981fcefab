//! STORE-1: writes that fail for less than the storage timeout do not fail the job, and it ends
//! only with its checkpoint in the ledger.

use dcp::folder::live;
use job::vocabulary::Event;
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct EndsWithItsCheckpoint;

impl Invariant for EndsWithItsCheckpoint {
    fn label(&self) -> &'static str {
        "STORE-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { event, state, .. } = seen else { return Ok(()) };
        match event {
            Event::JobFailed { why, .. } => Err(format!("the job fails: {why}")),
            Event::JobFinished { .. } | Event::JobStopped { .. } => {
                let ledger = world.ledger().map_err(|error| error.to_string())?;
                let recorded = live(&ledger).into_keys().next_back();
                match recorded == state.checkpoints.keys().next_back().map(|step| step.0) {
                    true => Ok(()),
                    false => Err(format!("the job ends with {recorded:?} in the ledger")),
                }
            }
            _ => Ok(()),
        }
    }
}
