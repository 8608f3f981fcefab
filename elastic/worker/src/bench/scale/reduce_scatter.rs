//! The reduce-scatters under FSDP.

use std::{collections::BTreeSet, time::Instant};

use config::schema::Reduction;
use job::scatter::{Route, Teams};

use super::{Cost, Scale};

/// Those of one micro-batch for each rank.
pub(super) fn measure(scale: &Scale) -> Result<Cost, String> {
    count(scale, |teams| vec![teams.full_route()])
}

/// Those of a whole step.
pub(super) fn waves(scale: &Scale) -> Result<Cost, String> {
    let (rounds, total) = (scale.rounds()?, scale.config.cost(scale.mesh)?.micro_batches);
    let active = Vec::from_iter(0..scale.mesh.shards);
    // A fast reduction takes a round as one wave.
    let most = if scale.config.elastic.reduction == Reduction::Fast { 1 } else { usize::MAX };
    let waves = rounds[0].iter().flat_map(|round| round.iter().take(most));
    count(scale, |teams| waves.map(|wave| teams.route(wave, &active, total)).collect())
}

/// Plans a rank's routes, and counts what the engine does when it follows them for each unit.
/// The bytes are those from other nodes, and the sockets are the peers.
fn count(scale: &Scale, plan: impl FnOnce(Teams) -> Vec<Route>) -> Result<Cost, String> {
    let Scale { config, mesh, .. } = scale;
    let run = config.trained_cost(*mesh)?;
    if !run.sharding.cuts_gradients() {
        return Ok(Cost::default());
    }
    let began = Instant::now();
    let routes = plan(scale.teams());
    let time = began.elapsed();

    let units = (run.model.layers as u64 + 2).div_ceil(mesh.stages.into());
    if config.elastic.reduction == Reduction::Fast {
        // The backend chooses the peers.
        return Ok(Cost { launches: Some(units * routes.len() as u64), ..Cost::default() });
    }
    let shard = run.model.parameters as u64 / u64::from(mesh.stages * mesh.tensor * mesh.cuts());
    let (mut peers, mut bytes) = (BTreeSet::new(), 0);
    for route in &routes {
        for (at, hop) in route.hops.iter().enumerate() {
            peers.extend(
                hop.sends.iter().chain(&hop.receives).map(|of| of.peer).filter(|of| *of > 0),
            );
            let far = hop.receives.iter().filter(|of| of.peer * mesh.tensor >= run.node);
            let shards: usize = far.map(|of| of.sums * of.shards.len()).sum();
            let size = if at == 0 && !route.is_summed { run.compute_bytes } else { 4 };
            bytes += shards as u64 * shard * u64::from(size);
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
