//! The bytes that a rank sends in a step, by link and by the compute that can hide them.

use super::{F32, Rates, Run, Traffic, tree_cost};
use crate::{mesh::Mesh, spec::Sharding};

/// The forward pass's share of a micro-batch.
const FORWARD: f64 = 0.3;

/// The compute that a collective overlaps with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum During {
    FirstForward,
    EveryPass,
    EveryBackward,
    LastBackward,
    Nothing,
}

/// The ranks between which bytes travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Between {
    /// Those of one replica.
    Shards,
    Replicas,
    /// A shard's owner and the holders of its peer copies.
    Copies,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Flow {
    pub(crate) during: During,
    pub(crate) between: Between,
    /// Bytes within the node.
    near: f64,
    /// Bytes through this rank's share of the node's network link.
    pub(crate) far: f64,
}

/// Equal rounds in a row, and each one's share of the step's compute and of its reduce-scatters.
#[derive(Clone, Copy, Debug)]
struct Rounds {
    count: f64,
    compute: f64,
    reduce: f64,
}

#[derive(Clone, Debug)]
pub(crate) struct Wire {
    pub(crate) flows: Vec<Flow>,
    /// Never empty.
    rounds: Vec<Rounds>,
    /// Passes through a unit. The traffic of one has nothing to overlap with.
    units: f64,
}

impl Wire {
    /// Adds the gradient that goes to the holders of peer copies.
    pub(crate) fn add_copies(&mut self, far: f64) {
        let (during, between) = (During::LastBackward, Between::Copies);
        self.flows.push(Flow { during, between, near: 0.0, far });
    }

    /// The far bytes of one round's all-gathers.
    pub(crate) fn gathered_per_round(&self) -> f64 {
        let gathers = self.flows.iter().filter(|flow| flow.during == During::EveryPass);
        gathers.map(|flow| flow.far).sum::<f64>() / self.round_count()
    }

    fn round_count(&self) -> f64 {
        self.rounds.iter().map(|of| of.count).sum()
    }

    /// The seconds that communication adds to a step with `compute` seconds.
    pub(crate) fn exposed(&self, compute: f64, rates: &Rates) -> f64 {
        let mut seconds = [0.0; 5];
        for Flow { during, near, far, .. } in &self.flows {
            seconds[*during as usize] += (near / rates.nvlink).max(far / rates.network);
        }
        let [first, every, reduce, last, blocking] = seconds;
        let gather = every / 2.0 / self.round_count();
        let pass = |share: f64, wire: f64| {
            let compute = share * compute;
            (wire - compute).max(wire / self.units + rates.contention * wire.min(compute))
        };
        let forward = |of: &Rounds, extra: f64| pass(FORWARD * of.compute, gather + extra);
        let backward = |of: &Rounds, extra: f64| {
            pass((1.0 - FORWARD) * of.compute, gather + of.reduce * reduce + extra)
        };
        let (head, tail) = (&self.rounds[0], &self.rounds[self.rounds.len() - 1]);
        let rounds = self.rounds.iter().map(|of| of.count * (forward(of, 0.0) + backward(of, 0.0)));
        rounds.sum::<f64>()
            + (forward(head, first) - forward(head, 0.0))
            + (backward(tail, last) - backward(tail, 0.0))
            + blocking
    }
}

impl Run {
    /// Spreads the `traffic` of rounds of `size` over the links. `fast` is the reduction. NCCL
    /// gathers in `rings`, and the host backend sends to each peer.
    pub(crate) fn wire(
        &self,
        mesh: Mesh,
        traffic: &Traffic,
        size: u32,
        (fast, rings): (bool, bool),
    ) -> Wire {
        use {Between::*, During::*};
        let Mesh { tensor, context, shards, replicas, .. } = mesh;
        // Near and far bytes in a group of ranks that are `stride` apart.
        let direct = |bytes: f64, stride, size| {
            let far = self.far(stride, size);
            (bytes * (1.0 - far), bytes * far)
        };
        // A ring leaves each node once, over the network cards of all its members there.
        let ring = |bytes: f64, stride: u32, size| match rings {
            false => direct(bytes, stride, size),
            true if self.far(stride, size) == 0.0 => (bytes, 0.0),
            true => (bytes, bytes / f64::from((self.node / stride).max(1))),
        };
        let sum = |bytes: f64, ordered_cost: f64, stride, size| match fast {
            true => ring(bytes / ordered_cost, stride, size),
            false => direct(bytes, stride, size),
        };
        let mut flows = Vec::new();
        let mut add =
            |during, between, (near, far)| flows.push(Flow { during, between, near, far });
        let data = context * if self.sharding.cuts_gradients() { shards } else { mesh.degree() };
        let regathers = self.sharding == Sharding::Zero3 && self.reshards;
        let gathers = if regathers { EveryPass } else { FirstForward };
        add(gathers, Shards, ring(traffic.gather, tensor, data));
        if self.scatters(mesh) {
            let (rounds, sent) = self.scatter_traffic(mesh, size);
            let elements = traffic.reduce / sent.all;
            if fast {
                let bytes = elements * rounds * F32 * (1.0 - 1.0 / f64::from(data));
                add(EveryBackward, Shards, ring(bytes, tensor, data));
            } else {
                // One hop follows the other. Of a node's sum, its own shards stay there.
                let on_node = (self.node / mesh.team() as u32).min(shards);
                let stays = if on_node > 1 { f64::from(on_node) / f64::from(shards) } else { 0.0 };
                add(EveryBackward, Shards, (elements * (sent.all - sent.to_other_nodes), 0.0));
                add(EveryBackward, Shards, (0.0, elements * sent.to_other_nodes * (1.0 - stays)));
            }
        } else if !self.sharding.cuts_gradients() {
            let cost = tree_cost(self.micro_batches, mesh.degree());
            let cost = if self.sharding == Sharding::Zero1 { 2.0 * cost - 1.0 } else { cost };
            add(LastBackward, Replicas, sum(traffic.reduce, cost, tensor, data));
        }
        let (cost, stride) = (self.replica_cost(mesh), shards * context * tensor);
        add(LastBackward, Replicas, sum(traffic.replicas, cost, stride, replicas));
        let leaves = f64::from(u8::from(mesh.ranks() > self.node));
        add(EveryPass, Shards, (traffic.pipeline, leaves * traffic.pipeline));
        add(Nothing, Shards, direct(traffic.tensor, 1, tensor));
        add(Nothing, Shards, direct(traffic.context, tensor, context));
        let units = self.units(mesh, 0).len() as f64 * f64::from(self.turns(mesh));
        Wire { flows, rounds: self.rounds(mesh, size, fast), units: units.max(1.0) }
    }

    /// The rounds of the replica with the most reduce-scatters.
    fn rounds(&self, mesh: Mesh, size: u32, fast: bool) -> Vec<Rounds> {
        let busiest = (size > 1).then(|| self.dealt_rounds(mesh, size));
        let busiest = busiest.and_then(|all| all.max_by_key(|of| of.iter().flatten().count()));
        let Some(busiest) = busiest else {
            let count = f64::from(self.turns(mesh).max(1));
            return vec![Rounds { count, compute: 1.0 / count, reduce: 1.0 / count }];
        };
        let sizes = Vec::from_iter(busiest.iter().map(|waves| {
            let turns = waves.iter().map(|wave| f64::from(wave.size)).sum();
            [turns, if fast { 1.0 } else { waves.len() as f64 }]
        }));
        let [turns, sums] = [0, 1].map(|at| sizes.iter().map(|size| size[at]).sum::<f64>());
        let rounds = |equal: &[[f64; 2]]| Rounds {
            count: equal.len() as f64,
            compute: equal[0][0] / turns,
            reduce: equal[0][1] / sums,
        };
        sizes.chunk_by(PartialEq::eq).map(rounds).collect()
    }
}
