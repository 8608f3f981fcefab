//! Counts what the reduce-scatters of FSDP cost rank 0, without running them. A *wave* is the
//! micro-batches that share a reduce-scatter, and its [`Route`] lists a rank's messages by hop.

use std::{collections::BTreeSet, time::Instant};

use anyhow::Result;
use layouts::scatter::{Route, Teams};
use settings::schema::Reduction;
use startup::cost;

use super::{Cost, Scale};

/// The cost of one wave, in which every rank has one micro-batch.
pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    count(scale, |teams| vec![teams.full_route()])
}

/// The cost of all waves of a step.
pub(super) fn waves(scale: &Scale) -> Result<Cost> {
    let rounds_by_replica = scale.rounds()?;
    let micro_batches = scale.config.cost(scale.mesh)?.micro_batches;
    let active = Vec::from_iter(0..scale.mesh.shards);
    // A fast reduction takes a round as one wave.
    let most = if scale.config.elastic.reduction == Reduction::Fast { 1 } else { usize::MAX };
    let waves = rounds_by_replica[0].iter().flat_map(|round| round.iter().take(most));
    count(scale, |teams| waves.map(|wave| teams.route(wave, &active, micro_batches)).collect())
}

/// Plans the routes of rank 0, and counts what the engine does when it follows them for each unit.
/// Only gradients of trained parameters from other nodes count as bytes. Each peer is one socket.
fn count(scale: &Scale, plan: impl FnOnce(Teams) -> Vec<Route>) -> Result<Cost> {
    let Scale { config, mesh, .. } = scale;
    let run = cost::trained_cost(config, *mesh)?;
    if !run.sharding.cuts_gradients() {
        return Ok(Cost::default()); // Only ZeRO-2 and ZeRO-3 reduce-scatter unit by unit.
    }
    let began = Instant::now();
    let routes = plan(scale.teams());
    let time = began.elapsed();

    // Each layer is an FSDP unit, and so are the embedding and the head.
    let units = (run.model.layers as u64 + 2).div_ceil(mesh.stages.into());
    if config.elastic.reduction == Reduction::Fast {
        // The backend chooses the peers.
        return Ok(Cost { launches: Some(units * routes.len() as u64), ..Cost::default() });
    }
    let fsdp_degree = mesh.cuts();
    let shard_count = mesh.stages * mesh.tensor * fsdp_degree;
    let shard_elements = run.model.parameters as u64 / u64::from(shard_count);
    let is_on_other_node = |peer: u32| peer * mesh.tensor >= config.elastic.nproc_per_node;
    let mut peers = BTreeSet::new();
    let mut bytes = 0;
    for route in &routes {
        for (index, hop) in route.hops.iter().enumerate() {
            let messages = hop.sends.iter().chain(&hop.receives);
            peers.extend(messages.map(|message| message.peer).filter(|peer| *peer != 0));
            let remote = hop.receives.iter().filter(|message| is_on_other_node(message.peer));
            let shards: usize = remote.map(|message| message.sums * message.shards.len()).sum();
            // Gradients travel in the compute dtype until they are summed, and then in float32.
            let element_bytes = if index == 0 && !route.is_summed { run.compute_bytes } else { 4 };
            bytes += shards as u64 * shard_elements * u64::from(element_bytes);
        }
    }
    Ok(Cost {
        time: Some(time),
        bytes: Some(bytes),
        launches: Some(units * routes.iter().map(Route::launches).sum::<usize>() as u64),
        sockets: Some(peers.len() as u64),
        ..Cost::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_node_adds_waves() {
        let scale = Scale::new(64, &["--parallelism.fsdp_max_micro_batches=1".into()]).unwrap();
        let [one, step] = [measure, waves].map(|phase| phase(&scale).unwrap());
        assert_eq!([step.bytes, step.launches], [one.bytes, one.launches].map(|n| Some(16 * n?)));
        let smaller = scale.without_a_node().unwrap();
        assert_eq!((smaller.mesh.ranks(), smaller.rounds().unwrap()[0].len()), (56, 19));
    }
}
