//! Estimates a step's time on given ranks, so that the planner can tell whether to drop slow nodes.

use job_types::NodeId;
use layouts::{
    cost::{PER_GBIT, Speeds, saves},
    mesh::Mesh,
    stragglers::{NORMAL, Workload},
};

use crate::{
    plan::Member,
    planner::{layout, ranks::distinct_nodes, view::View},
    state::JobState,
};

/// Until a probe has measured the network, a layout must also do well on an ordinary one.
const UNMEASURED_LINK: f64 = 25.0 * PER_GBIT;

/// A step's time on these ranks, where a normal micro-batch takes 100. `None` if they cannot train.
pub(super) fn step_time(state: &JobState, view: &View, ranks: &[Member]) -> Option<f64> {
    let mesh = layout::of(state, view, ranks.len())?;
    if distinct_nodes(ranks) < state.spec.min_nodes as usize && !has_memory(state, view, mesh) {
        return None;
    }
    let slowdown = |member: &Member| view.health(state, &member.worker)?.slowdown;
    let slowdowns: Vec<u32> = ranks.iter().map(|rank| slowdown(rank).unwrap_or(NORMAL)).collect();
    let (_, compute) =
        Workload::balanced(mesh, state.spec.sharding, state.micro_batches?, &slowdowns);
    // A pipeline with fewer stages than configured has more layers in each.
    let depth = f64::from(state.spec.parallel.stages()) / f64::from(mesh.stages);
    Some(compute as f64 * depth * network_factor(view, mesh, ranks).unwrap_or(1.0))
}

/// Whether the job fits in `mesh`. Users promise that only for `min_nodes` nodes or more.
fn has_memory(state: &JobState, view: &View, mesh: Mesh) -> bool {
    state.sealed_mesh().is_some_and(|sealed| sealed.shard(0).of <= mesh.shard(0).of)
        || view.pricing.known().is_none_or(|(costs, given)| costs.fits(mesh, given))
}

/// How many times as long the network makes a step, if that is known and noticeable.
fn network_factor(view: &View, mesh: Mesh, ranks: &[Member]) -> Option<f64> {
    let (costs, given) = view.pricing.known().filter(|(_, given)| given.speeds.turn > 0.0)?;
    let typical = view.pricing.calibrated().map_or(UNMEASURED_LINK, |_| given.speeds.link);
    let is_member = |name: &NodeId| ranks.iter().any(|member| member.worker.node == *name);
    let slow_links = view.pricing.slow_links().filter(|(name, _)| is_member(name));
    let link = slow_links.map(|(_, rate)| rate).fold(typical, f64::min);
    let nodes = ranks.chunk_by(|a, b| a.worker.node == b.worker.node);
    let price = costs.price_on(mesh, nodes.map(|node| node.len() as u32).collect());
    let real = price.seconds(Speeds { link, ..given.speeds });
    let without_network = price.seconds(Speeds { link: f64::MAX, ..given.speeds });
    saves(real, without_network, 0.0).then_some(real / without_network)
}
