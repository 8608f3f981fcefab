//! GRAY-1: a suspicion destroys no state. The checks use what the simulator knows about its
//! processes, and none of the job's reports or verdicts.

use world::{Seen, World};

use super::{Invariant, newest::Newest};
use crate::chronicle::Chronicle;

/// No seal goes back behind a committed step, unless injected kills took every copy of a shard.
#[derive(Default)]
pub(crate) struct OnlyDeathsLoseSteps(Newest);

impl Invariant for OnlyDeathsLoseSteps {
    fn label(&self) -> &'static str {
        "GRAY-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let newest = &mut self.0;
        if let Some(restore) = newest.rollback(seen) {
            let loss = format!("a seal goes back from step {} to {restore}", newest.committed);
            if newest.is_held_by(world, |worker| !worker.is_faulty()) {
                return Err(format!("{loss}, but workers that no fault killed held every shard"));
            }
            let mut killed = world.workers().iter().filter(|worker| worker.is_faulty());
            if !killed.any(|worker| newest.steps().any(|step| newest.holds(worker, step))) {
                return Err(format!("{loss}, but no fault killed a holder of it"));
            }
        }
        newest.see(world, chronicle, seen);
        Ok(())
    }
}

/// For a world without kills: every process lives until the job ends.
pub(crate) struct NoProcessExits;

impl Invariant for NoProcessExits {
    fn label(&self) -> &'static str {
        "GRAY-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            _ if world.is_finished() => Ok(()),
            Seen::WorkerExited { worker: number, how } => {
                let worker = world.worker(*number);
                Err(format!(
                    "worker {number} on {} {how} at step {}",
                    worker.id.node,
                    worker.step()
                ))
            }
            Seen::AgentExited { node, outcome } => {
                Err(format!("the agent of {} exits: {outcome:?}", world.name(*node)))
            }
            _ => Ok(()),
        }
    }
}
