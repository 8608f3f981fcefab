//! Whether the newest step can still be kept, from memory, links, storage and deadlines alone.
//!
//! Each route is one that a job could take without knowing the future. The estimate is cautious:
//! it goes by the earliest deadline, counts only host memory for a handover, and lets an upload in
//! progress end before the next begins. A job cannot know which of a handover and an upload will
//! arrive first, so each gets only the share of the link that the other leaves.

use job_types::shard::Shard;
use world::{Micros, Volume, Worker, World};

use super::{Orders, newest::lives, trained::Trained};
use crate::scripted::SECOND;

/// The part of a notice that the job may use to decide, to stop its step and to exit.
pub(super) const MARGIN: Micros = 10 * SECOND;
/// The storage requests in a row that a save may need, beside writing its shards.
pub(super) const REQUESTS: u64 = 20;

/// What a fleet's hardware can do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) volume: Volume,
    /// The time to create the communicators of a mesh.
    pub(crate) connect: Micros,
    /// The time of a request to storage that works.
    pub(crate) latency: Micros,
}

impl Limits {
    /// How long an upload of this length takes at most, if transfers share its link.
    pub(super) fn beside_transfers(&self, upload: Micros) -> Micros {
        (upload as f64 * (2.0 * self.volume.upload_rate()).max(1.0)) as Micros
    }

    /// How long a transfer of this length takes at most, if an upload shares its link.
    fn beside_upload(&self, transfer: Micros) -> Micros {
        (transfer as f64 / (1.0 - self.volume.upload_rate().min(0.5))) as Micros
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Nodes without a notice hold every shard.
    Held,
    /// They have the memory for the shards that they lack, and the time to receive them.
    Handover,
    /// The ranks can all write, and have the time for it.
    Save,
    /// The ranks that can write have the memory and the time to take all shards over and save them.
    HandoverAndSave,
}

/// A route that keeps the `trained` step, if there is one.
pub(super) fn find(
    world: &World,
    orders: &Orders,
    limits: &Limits,
    trained: &Trained,
) -> Option<Route> {
    let deadline = |worker: &Worker| Some(orders.notices.get(&worker.node)?.1);
    let writes = |worker: &Worker| {
        world.can_write(worker.node) && !orders.stalled_storage.contains(&worker.node)
    };
    let living = || world.workers().iter().filter(|worker| lives(worker));
    let stayers = Vec::from_iter(living().filter(|worker| deadline(worker).is_none()));
    let writers = Vec::from_iter(living().filter(|worker| writes(worker)));
    let ranks = Vec::from_iter(living().filter(|worker| !trained.shards(worker).is_empty()));
    let earliest = living().filter_map(deadline).min().unwrap_or(Micros::MAX);
    let fits = |time: Micros| world.now() + MARGIN + time <= earliest;
    let spec = &world.state()?.spec;
    // The configured layout may not be able to use every worker.
    let usable = |workers: &[&Worker]| {
        let mesh = spec.parallel.fit(spec.sharding, workers.len() as u32, spec.micro_batches);
        mesh.map_or(1, |mesh| u64::from(mesh.ranks()))
    };
    let save = |savers: &[&Worker]| {
        let busy_until = savers.iter().map(|worker| worker.writes_until()).max().unwrap_or(0);
        let share = limits.volume.save / usable(savers);
        let upload = busy_until.saturating_sub(world.now()) + share;
        limits.beside_transfers(upload) + REQUESTS * limits.latency
    };
    trained.complete_layouts(world).iter().find_map(|layout| {
        let handover = |keepers| handover_time(limits, trained, layout, keepers);
        let to_stayers = handover(&stayers);
        if to_stayers == Some(0) {
            return Some(Route::Held);
        }
        if to_stayers.is_some_and(fits) {
            return Some(Route::Handover);
        }
        // A rank saves only its own shard, so a shard that is only a copy needs a resharding first.
        let is_own = |shard| ranks.iter().any(|rank| trained.shards(rank).first() == Some(shard));
        let is_in_place = layout.iter().all(is_own);
        if is_in_place && ranks.iter().all(|worker| writes(worker)) && fits(save(&ranks)) {
            return Some(Route::Save);
        }
        let to_writers = handover(&writers)?;
        let resharding =
            limits.connect + limits.beside_upload(limits.volume.transfer / usable(&writers));
        fits(to_writers + resharding + save(&writers)).then_some(Route::HandoverAndSave)
    })
}

/// The time until the `keepers` hold every shard of `layout`. `None` if they lack the memory.
fn handover_time(
    limits: &Limits,
    trained: &Trained,
    layout: &[Shard],
    keepers: &[&Worker],
) -> Option<Micros> {
    // During a transfer, a simulated rank briefly holds more copies than it has room for.
    let copies = limits.volume.copies(layout.len() as u32);
    if keepers.len() * (1 + copies as usize) < layout.len() {
        return None;
    }
    let held = Vec::from_iter(keepers.iter().map(|worker| trained.shards(worker)));
    if layout.iter().all(|shard| held.iter().any(|shards| shards.contains(shard))) {
        return Some(0);
    }
    // A rank's own shard is on its device. Of its copies, it keeps only those that are needed.
    let mut room = vec![copies; keepers.len()];
    let mut missing = 0;
    for shard in layout.iter().filter(|shard| held.iter().all(|of| of.first() != Some(shard))) {
        match (0..keepers.len()).find(|keeper| room[*keeper] > 0 && held[*keeper].contains(shard)) {
            Some(keeper) => room[keeper] -= 1,
            None => missing += 1,
        }
    }
    let mut received = vec![0; keepers.len()];
    for _ in 0..missing {
        let with_room = (0..keepers.len()).filter(|keeper| received[*keeper] < room[*keeper]);
        let keeper = with_room.min_by_key(|keeper| received[*keeper])?;
        received[keeper] += 1;
    }
    let most = u64::from(received.into_iter().max()?);
    Some(limits.connect + limits.beside_upload(limits.volume.transfer * most / layout.len() as u64))
}
