//! The saves whose shards are on their way to the storage, from the simulated devices alone.

use std::collections::BTreeMap;

use job_types::{Era, Generation, Step};
use world::{Worker, World, WriteState};

pub(super) type SaveKey = (Era, Generation, Step);

pub(super) struct Save<'a> {
    pub(super) key: SaveKey,
    /// Each rank's worker, and the state of its write, if it has begun one.
    pub(super) parts: Vec<(&'a Worker, Option<WriteState>)>,
}

/// The saves for which a live worker sends bytes now.
pub(super) fn running(world: &World) -> Vec<Save<'_>> {
    let mut saves = BTreeMap::new();
    for worker in world.workers().iter().filter(|worker| worker.alive) {
        let Some((id, WriteState::Running)) = worker.writes().last() else { continue };
        let key = (id.era, id.generation, id.step);
        saves.entry(key).or_insert_with(|| {
            let ranks = (0..).map_while(|rank| world.rank(id.era, id.generation, rank));
            Save { key, parts: ranks.map(|rank| (rank, state_of(rank, key))).collect() }
        });
    }
    saves.into_values().collect()
}

fn state_of(worker: &Worker, key: SaveKey) -> Option<WriteState> {
    let write = worker.writes().iter().rfind(|(id, _)| (id.era, id.generation, id.step) == key);
    write.map(|(_, state)| *state)
}
