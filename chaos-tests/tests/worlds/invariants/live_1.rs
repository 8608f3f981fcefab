//! LIVE-1: with `min_nodes` healthy and no fault for a while, steps go on being
//! committed, up to the last one.

use world::{Micros, Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

/// Longest time without a step once nothing goes wrong any more: the group may have
/// to be formed again, and nodes that kept breaking connections stand by for a while.
const PATIENCE: Micros = 30_000_000;

pub(crate) struct StepsGoOn {
    /// The newest step that was applied, or the end of the faults.
    last: Micros,
}

impl StepsGoOn {
    pub(crate) fn new(quiet: Micros) -> Self {
        Self { last: quiet }
    }
}

impl Invariant for StepsGoOn {
    fn label(&self) -> &'static str {
        "LIVE-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        if let Seen::Applied { .. } = seen {
            self.last = self.last.max(world.now());
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        match world.now().saturating_sub(self.last) > PATIENCE {
            false => Ok(()),
            true => Err(format!("no step for {} s, and nothing goes wrong", PATIENCE / 1_000_000)),
        }
    }
}
