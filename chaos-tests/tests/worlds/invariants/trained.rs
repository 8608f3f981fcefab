//! The newest step that the job has trained, and who holds it. Unlike [`super::newest`], this looks
//! only at the simulated devices, and at no seal or other event of the job.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Era, Generation, shard::Shard};
use world::{History, Seen, Worker, World};

use super::newest::lives;

#[derive(Default)]
pub(super) struct Trained {
    /// The newest era in which all ranks of a mesh have applied a step.
    pub(super) era: Era,
    /// The state after the latest such step.
    state: History,
    /// For each mesh, the step that its ranks are applying, and how many have done so.
    applying: BTreeMap<(Era, Generation), (u64, usize)>,
}

impl Trained {
    pub(super) fn step(&self) -> u64 {
        self.state.steps()
    }

    pub(super) fn see(&mut self, world: &World, seen: &Seen) {
        let Seen::Applied { at, state, .. } = seen else { return };
        let (step, ranks) = self.applying.entry((at.era, at.generation)).or_default();
        if *step != state.steps() {
            *step = state.steps();
            *ranks = 0;
        }
        *ranks += 1;
        if world.rank(at.era, at.generation, *ranks).is_none() && at.era >= self.era {
            self.era = at.era;
            self.state = state.clone();
        }
    }

    /// The shards of that state, or of the next step, that a worker holds.
    pub(super) fn shards<'a>(&self, worker: &'a Worker) -> &'a [Shard] {
        let Some(state) = worker.state.as_ref().filter(|_| lives(worker)) else { return &[] };
        if state.steps() < self.step() {
            return &[];
        }
        let mut earlier = state.clone();
        earlier.reach(self.step(), self.era, Generation::default());
        if earlier == self.state { worker.shards() } else { &[] }
    }

    /// The layouts of which living workers hold every shard.
    pub(super) fn complete_layouts(&self, world: &World) -> Vec<Vec<Shard>> {
        let mut layouts: BTreeMap<(u32, u32), BTreeSet<Shard>> = BTreeMap::new();
        for shard in world.workers().iter().flat_map(|worker| self.shards(worker)) {
            layouts.entry(shard.layout()).or_default().insert(*shard);
        }
        let complete = layouts.into_iter().filter(|((of, _), held)| held.len() == *of as usize);
        complete.map(|(_, shards)| Vec::from_iter(shards)).collect()
    }

    pub(super) fn is_in_memory(&self, world: &World) -> bool {
        !self.complete_layouts(world).is_empty()
    }
}

/// The newest step of which the ledger has a checkpoint, or 0.
pub(super) fn saved_step(world: &World) -> Result<u64, String> {
    Ok(dcp::folder::live(&world.ledger()?).into_keys().next_back().unwrap_or(0))
}
