//! Derives the durations of simulated steps, saves and transfers from the planner's cost model.

use std::collections::BTreeMap;

use job::{
    activity::Phase, measurements::Profile, plan::WorkerRef, state::JobState,
    vocabulary::FromWorker,
};
use job_types::{NodeId, shard::Shard};
use layouts::cost::{Conditions, Costs, Node, Speeds};

use crate::{Micros, World};

/// The most bytes per second between a node and the checkpoint storage. It is an assumption.
const STORAGE_RATE: f64 = 2e9;

/// A model on a cluster of equal nodes.
#[derive(Debug)]
pub struct Hardware {
    pub costs: Costs,
    pub speeds: Speeds,
}

/// The shard that each worker holds in the newest sealed generation.
pub(crate) type Held = BTreeMap<WorkerRef, Shard>;

impl Hardware {
    /// Seconds per step on `nodes` nodes: in total, and for perfectly balanced compute alone.
    #[must_use]
    pub fn step(&self, nodes: u32) -> Option<[f64; 2]> {
        let ranks = nodes * self.costs.machine.ranks;
        let given = Conditions { activations: Some(0.0), ..Conditions::new(self.speeds) };
        let mesh = self.costs.choose(ranks..=ranks, &given)?;
        let ranks_per_batch = f64::from(mesh.width());
        let own_batches = f64::from(self.costs.micro_batches?) * ranks_per_batch / f64::from(ranks);
        let price = self.costs.price(mesh);
        // A turn includes recomputation, which this mesh may do without.
        let turns = if self.costs.model.auto_recompute && !price.recomputes {
            own_batches * price.turns / own_batches.ceil()
        } else {
            own_batches
        };
        Some([price.seconds(self.speeds), turns * self.speeds.turn])
    }

    /// The measurements that a real worker on this node would send to its agent.
    pub(crate) fn reports(&self, name: &NodeId, zone: Option<String>) -> Vec<FromWorker> {
        let Costs { model, machine, .. } = &self.costs;
        let node = Node {
            name: name.clone(),
            ranks: 1,
            zone,
            machine: name.to_string(),
            host_bytes: machine.host_bytes.saturating_mul(machine.ranks.into()),
            gpu_bytes: machine.gpu_bytes,
        };
        let profile = Profile {
            model: model.clone(),
            node,
            within_node: machine.rates.nvlink,
            replaces_slow_nodes: true,
        };
        let mut reports = vec![FromWorker::Profile(Box::new(profile))];
        reports.extend(model.script.map(FromWorker::ScriptMemory));
        reports.push(FromWorker::LinkRate(self.speeds.link as u64));
        reports
    }

    /// Sets the phase durations and the room for peer copies for the job's new generation.
    pub(crate) fn apply_costs(&self, world: &mut World, job: &JobState, held: &mut Held) {
        let link = self.speeds.link;
        let mesh = job.mesh();
        let price = self.costs.price(mesh);
        let shards = job.sealed_members.iter().cloned().zip((0..).map(|rank| mesh.shard(rank)));
        let before = std::mem::replace(held, shards.collect());
        let receivers = held.iter().filter(|(rank, shard)| before.get(rank) != Some(shard)).count();
        let senders = held.keys().filter(|rank| before.contains_key(rank)).count();
        // Senders serve their receivers in turn, so a transfer takes longer if they are fewer.
        let transfer = match receivers {
            0 => 0.0,
            _ => price.transfer_seconds(link) * (receivers as f64 / senders.max(1) as f64).max(1.0),
        };
        let read = price.state * f64::from(self.costs.machine.ranks) / STORAGE_RATE.min(link / 2.0);
        let write = read / f64::from(mesh.copies()); // Replicas of a shard share its write.
        let peer_copy = if price.copies > 0 { price.transfer_seconds(link) } else { 0.0 };
        let times = [
            (Phase::Computing, price.seconds(self.speeds)),
            (Phase::Resharding, transfer),
            (Phase::Saving, write),
            // The weights are a third of the state.
            (Phase::Initializing, read / 3.0 + peer_copy),
            (Phase::Loading, read + peer_copy),
            (Phase::Validating, price.check_seconds(self.speeds)),
        ];
        world.exact.extend(times.map(|(phase, seconds)| (phase, (seconds * 1e6) as Micros)));
        world.peer_capacity = price.capacities[0] / price.on_node;
    }
}
