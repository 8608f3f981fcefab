//! Measures how long a rank plans the resharding after a lost node, and the bytes it would receive.

use std::time::Instant;

use anyhow::{Context, Result};
use job_types::{
    NodeId,
    shard::{Shard, Source},
};
use layouts::peers::{Host, Partners};
use settings::schema::PeerCopies;
use startup::machine;

use super::{Cost, Scale};

pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    let (config, before) = (&scale.config, scale.mesh);
    let ranks_per_node = config.elastic.nproc_per_node;
    let after = scale.without_a_node().context("no mesh is left after the loss of a node")?;
    // The first node is lost, so every shard moves.
    let mut held = shards(scale)?.split_off(ranks_per_node as usize);
    held.truncate(after.mesh.ranks() as usize);
    let source = |index| {
        let shard = Shard { index, ..before.shard(0) };
        let rank = held.iter().position(|own| own.contains(&shard));
        Some(Source { rank: rank? as u32, shard })
    };
    let Some(sources) = (0..before.shard(0).of).map(source).collect::<Option<Vec<_>>>() else {
        // A shard is lost with the node, so the job loads a checkpoint instead.
        return Ok(Cost::default());
    };
    let (engine, wanted) = (scale.engine()?, shards(&after)?);

    let began = Instant::now();
    let bytes = engine::bench::plan_reshard(&engine, held.len() / 3, &sources, [&held, &wanted])?;
    Ok(Cost { time: Some(began.elapsed()), bytes: Some(bytes as u64), ..Cost::default() })
}

/// Each rank's own shard and its peer copies, on hosts with enough memory.
fn shards(&Scale { ref config, mesh, .. }: &Scale) -> Result<Vec<Vec<Shard>>> {
    let capacity = if config.elastic.peer_copies == PeerCopies::Off { 0 } else { u32::MAX };
    let host = |rank| {
        let machine = format!("n{:05}", rank / config.elastic.nproc_per_node);
        Ok(Host { node: NodeId::new(&machine)?, domain: None, machine, capacity })
    };
    let hosts = (0..mesh.ranks()).map(host).collect::<Result<Vec<_>>>()?;
    let partners = Partners::place(mesh, &hosts, &machine::peer_policy(config));
    Ok((0..mesh.ranks()).map(|rank| partners.shards(mesh, rank).collect()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_peer_copies_take_effect() {
        let bytes = |keys: &[String]| measure(&Scale::new(256, keys).unwrap()).unwrap().bytes;
        let [off, one, two] = ["peer_copies=off", "max_peer_copies=1", "max_peer_copies=2"]
            .map(|key| bytes(&[format!("--elastic.{key}")]));
        assert!(off.is_none() && off < one && one < two, "{off:?}, {one:?}, {two:?}");
        assert_eq!(bytes(&[]), two);
    }
}
