//! Lets benchmarks ask an [`Engine`] what a rank of any mesh would do, without running that mesh.

use std::ops::Range;

use dcp::Region;
use job_types::{
    shard::{Shard, Source},
    shares::{TreeNode, cover},
};
use layouts::mesh::Mesh;
use shards::{
    CHUNK,
    checksum::sums,
    load::pieces,
    needs::{Needs, keys},
    save::{regions, shape, state_key},
};
use tch::{Device, Kind};

pub use crate::state::save::saved_scalars;
use crate::{Engine, Error, device::Flat};

/// The regions of a checkpoint that the holder of `shard` reads.
#[must_use]
pub fn needs(engine: &Engine, shard: Shard) -> Needs {
    engine.needs(shard)
}

/// The number of parameters in a shard.
#[must_use]
pub fn elements_of(engine: &Engine, shard: Shard) -> usize {
    engine.placement.portion(shard).len()
}

/// The nodes of the gradient norm's tree that `rank` of `mesh` computes.
#[must_use]
pub fn norm_nodes(engine: &Engine, mesh: Mesh, rank: u32) -> Vec<TreeNode> {
    let held = engine.placement.portion(mesh.shard(rank));
    let portion = engine.placement.cut(&held, mesh.copy(rank), mesh.copies());
    let nodes = |range| cover(engine.layout.blocks_of(range), engine.layout.blocks());
    portion.ranges().iter().flat_map(nodes).collect()
}

/// The `(key, tensor shape, region)` of each piece that `rank` of `mesh` saves.
#[must_use]
pub fn saved_boxes(engine: &Engine, mesh: Mesh, rank: u32) -> Vec<(String, Vec<u64>, Region)> {
    let held = engine.placement.portion(mesh.shard(rank));
    let own = engine.placement.cut(&held, mesh.copy(rank), mesh.copies());
    let mut boxes = Vec::new();
    for (param, slice) in own.slices(&engine.layout).filter(|(param, _)| !param.is_copy()) {
        for (_, region) in regions(param, slice.rows) {
            let slots = engine.state.store.slots().iter();
            let keys = slots.map(|slot| state_key(&param.name, slot).0);
            let keys = [param.name.clone()].into_iter().chain(keys);
            boxes.extend(keys.map(|fqn| (fqn, shape(param), region.clone())));
        }
    }
    boxes
}

/// The reads that fill the weights and the optimizer's state of a shard.
#[must_use]
pub fn state_reads(engine: &Engine, shard: Shard) -> Vec<(String, Region)> {
    let mut reads = Vec::new();
    for (param, _, region) in pieces(&engine.layout, &engine.placement.portion(shard)) {
        reads.extend(keys(param, engine.state.store.slots()).map(|fqn| (fqn, region.clone())));
    }
    reads
}

/// The reads that fill the weights of a shard.
#[must_use]
pub fn shard_reads(engine: &Engine, shard: Shard) -> Vec<(String, Region)> {
    let portion = engine.placement.portion(shard);
    let reads = pieces(&engine.layout, &portion);
    reads.map(|(param, _, region)| (param.key().to_owned(), region)).collect()
}

/// What the holder of `shard` adds to [`Engine::checksums`] if all its values are zero. It reads
/// one chunk of host memory again and again.
pub fn checksum_zeros(engine: &Engine, shard: Shard) -> Result<Vec<u64>, Error> {
    let zeros = Flat::empty(CHUNK, Kind::Float, Device::Cpu)?.filled(0.0)?;
    let read = |_, elements: &Range<usize>| Ok(zeros.slice(0..elements.len())?);
    let tensors = 1 + engine.state.store.slots().len();
    Ok(sums(&engine.layout, &engine.placement.portion(shard), tensors, read)?)
}

/// Plans a rank's part of a reshard as [`Engine::sync`] does, and returns the bytes that it would
/// receive. `shards` is `[held, wanted]`, each indexed by rank.
pub fn plan_reshard(
    engine: &Engine,
    rank: usize,
    sources: &[Source],
    shards: [&[Vec<Shard>]; 2],
) -> Result<usize, Error> {
    let [trained, frozen] = shards::moves::received(&engine.placement, rank, sources, shards)?;
    Ok(size_of::<f32>() * ((1 + engine.state.store.slots().len()) * trained + frozen))
}

/// Waits for the background update of the peer copies, as the next step would.
pub fn wait_for_peer_copy(engine: &mut Engine) -> Result<(), Error> {
    Ok(engine.state.store.spares.settled().map(drop)?)
}
