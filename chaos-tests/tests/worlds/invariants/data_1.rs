//! DATA-1: step s consumes its own positions of the data, once. Positions follow from
//! the step, so every state must have each step up to its own exactly once, and the
//! official one all of them.

use job_types::Step;
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

pub(crate) struct EachStepOnce;

impl Invariant for EachStepOnce {
    fn label(&self) -> &'static str {
        "DATA-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Applied { worker, at, state, .. } = seen else { return Ok(()) };
        let mut expected = chronicle.began(at.era, at.generation).cloned().unwrap_or_default();
        expected.reach(state.steps(), at.era, at.generation);
        match *state == expected {
            true => Ok(()),
            false => Err(format!(
                "node {} consumed {state:?}, and not {expected:?}",
                world.worker(*worker).id.node
            )),
        }
    }

    fn end(&mut self, world: &World, chronicle: &Chronicle) -> Result<(), String> {
        let Some(state) = world.state() else { return Ok(()) };
        let last: Step = world.last_step();
        let official = chronicle.line(state.era).at(state.era, last);
        let saved = world.load_checkpoint(state, last)?;
        match saved == official {
            true => Ok(()),
            false => Err(format!("the last checkpoint holds {saved:?}, official is {official:?}")),
        }
    }
}
