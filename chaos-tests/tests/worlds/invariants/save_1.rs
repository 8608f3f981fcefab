//! SAVE-1: no byte is sent for a save that can no longer commit.
//!
//! The job learns of that through its leader, so only the time in which a node has one counts.

use std::collections::BTreeMap;

use world::{Micros, Seen, World, WriteState};

use super::{
    Invariant,
    uploads::{self, Save, SaveKey},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// The time to notice a loss, to wait for a silent node (GRAY-3), and to tell the writers.
const REACTION: Micros = 15 * SECOND;

#[derive(Default)]
pub(super) struct NoUploadIsInVain {
    /// Since when each node has sent bytes for a doomed save.
    since: BTreeMap<(usize, SaveKey), Micros>,
}

fn is_doomed(world: &World, save: &Save) -> bool {
    let (era, generation, step) = save.key;
    let lacks_part = save.parts.iter().any(|(worker, state)| {
        let is_in_mesh = worker.at.is_some_and(|at| (at.era, at.generation) == (era, generation));
        match state {
            Some(WriteState::Stored) => false,
            Some(WriteState::Running) => !worker.alive,
            Some(WriteState::Cancelled) => true,
            Some(WriteState::Failed) | None => !(worker.alive && is_in_mesh),
        }
    });
    lacks_part || world.state().is_some_and(|job| job.checkpoints.range(step..).next().is_some())
}

impl Invariant for NoUploadIsInVain {
    fn label(&self) -> &'static str {
        "SAVE-1"
    }

    fn see(&mut self, _: &World, _: &Chronicle, _: &Seen) -> Result<(), String> {
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let before = std::mem::take(&mut self.since);
        for save in uploads::running(world).iter().filter(|save| is_doomed(world, save)) {
            let with_quorum = world.with_quorum();
            for (worker, state) in &save.parts {
                // A write that is overdue hangs, and sends nothing.
                let sends =
                    *state == Some(WriteState::Running) && worker.writes_until() > world.now();
                if !(sends && worker.alive && with_quorum[worker.node]) {
                    continue;
                }
                let key = (worker.node, save.key);
                let since = before.get(&key).copied().unwrap_or(world.now());
                if world.now() > since + REACTION {
                    let (node, since) = (&worker.id.node, since / 1000);
                    return Err(format!(
                        "{node} has written {:?} in vain since {since} ms",
                        save.key
                    ));
                }
                self.since.insert(key, since);
            }
        }
        Ok(())
    }
}
