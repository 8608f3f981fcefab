//! VAL-1: every step that is due is validated, whatever interrupts it.

use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

/// For a world with a validation phase, which validates every second step.
pub(crate) struct EveryValidationIsReported;

impl Invariant for EveryValidationIsReported {
    fn label(&self) -> &'static str {
        "VAL-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Applied { state, .. } = seen else { return Ok(()) };
        let previous = state.steps() - 1;
        match previous > 0 && previous.is_multiple_of(2) && !world.validated.contains(&previous) {
            true => Err(format!("step {previous} was never validated")),
            false => Ok(()),
        }
    }
}
