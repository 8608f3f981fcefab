//! The newest official state and who holds it, from what the simulator knows about its processes.

use std::collections::BTreeSet;

use job::vocabulary::Event;
use job_types::{Era, Generation, shard::Shard};
use world::{History, Seen, Worker, World};

use crate::chronicle::Chronicle;

#[derive(Default)]
pub(super) struct Newest {
    /// The newest sealed generation.
    pub(super) generation: (Era, Generation),
    /// The newest state that one of its ranks has reached, and how many have applied that step.
    state: History,
    applied_by: usize,
    /// The newest step that all ranks of a generation have applied. A rank that is left out may
    /// be one step further.
    pub(super) committed: u64,
}

impl Newest {
    pub(super) fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) {
        match seen {
            Seen::Applied { at, state, .. } if (at.era, at.generation) == self.generation => {
                if state.steps() > self.state.steps() {
                    (self.state, self.applied_by) = (state.clone(), 0);
                }
                self.applied_by += usize::from(*state == self.state);
                let lags = world.rank(at.era, at.generation, self.applied_by).is_some();
                self.committed = self.committed.max(self.state.steps() - u64::from(lags));
            }
            Seen::Fact { era, event: Event::Sealed { generation, restore, .. }, .. }
                if *era >= self.generation.0 =>
            {
                self.committed = self.committed.min(restore.0);
                self.generation = (*era, *generation);
                self.state = chronicle.began(*era, *generation).cloned().unwrap_or_default();
            }
            _ => {}
        }
    }

    /// The step that a seal goes back to, if `seen` is one that loses a committed step.
    pub(super) fn rollback(&self, seen: &Seen) -> Option<u64> {
        let Seen::Fact { era, event: Event::Sealed { restore, .. }, .. } = seen else {
            return None;
        };
        (*era >= self.generation.0 && restore.0 < self.committed).then_some(restore.0)
    }

    pub(super) fn steps(&self) -> std::ops::RangeInclusive<u64> {
        self.committed..=self.state.steps()
    }

    /// Whether a worker has the state of `step`, or needs only the vote's result for it.
    pub(super) fn holds(&self, worker: &Worker, step: u64) -> bool {
        let has = |step| {
            let mut official = self.state.clone();
            official.reach(step, self.generation.0, self.generation.1);
            worker.state == Some(official)
        };
        let voted = worker.prepared && worker.lineage == Some(self.generation);
        has(step) || (voted && step > 0 && has(step - 1))
    }

    /// Whether the `chosen` workers hold every shard of the committed step or a later one.
    pub(super) fn is_held_by(&self, world: &World, chosen: impl Fn(&Worker) -> bool) -> bool {
        self.steps().any(|step| {
            let workers = world.workers().iter();
            let holders = Vec::from_iter(workers.filter(|of| chosen(of) && self.holds(of, step)));
            let shards: BTreeSet<&Shard> = holders.iter().flat_map(|of| of.shards()).collect();
            let is_complete = shards.iter().any(|one| {
                shards.iter().filter(|shard| shard.layout() == one.layout()).count()
                    == one.of as usize
            });
            is_complete && holders.iter().any(|worker| worker.step().0 == step)
        })
    }

    /// The same, and one of them is a rank. Only a rank can know that there was no later step.
    pub(super) fn is_known_to(&self, world: &World, chosen: impl Fn(&Worker) -> bool) -> bool {
        let (era, generation) = self.generation;
        (0..).map_while(|rank| world.rank(era, generation, rank)).any(&chosen)
            && self.is_held_by(world, chosen)
    }

    pub(super) fn is_saved(&self, world: &World) -> bool {
        let saved = world.state().and_then(|job| job.checkpoints.keys().next_back());
        saved.map_or(0, |step| step.0) >= self.committed
    }
}

pub(super) fn lives(worker: &Worker) -> bool {
    worker.alive && !worker.is_faulty()
}
