//! Estimates a step's exposed communication: the time of collectives that compute does not hide.

use super::{
    Estimator, Rates,
    traffic::{Backend, Purpose, Transfers},
};
use crate::mesh::Mesh;

/// The forward pass's share of a micro-batch.
const FORWARD: f64 = 0.3;

/// The compute that a collective overlaps with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum During {
    FirstForward,
    EveryPass,
    EveryBackward,
    LastBackward,
    Nothing,
}

/// The bytes of a collective on its busiest links.
#[derive(Clone, Copy, Debug)]
struct Flow {
    purpose: Purpose,
    during: During,
    /// What a rank sends within its node.
    near: f64,
    /// What a node sends or receives.
    far: f64,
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
    flows: Vec<Flow>,
    /// Never empty.
    rounds: Vec<Rounds>,
    /// The units times the turns of a step. One such share of the traffic cannot be overlapped.
    units: f64,
    /// What the busiest node sends to the others.
    pub(crate) between_nodes: f64,
    /// What all nodes send to other zones.
    pub(crate) between_zones: f64,
}

impl Wire {
    /// Summarizes the transfers of a step with `size` micro-batches per round.
    pub(crate) fn new(
        Transfers { sites, all }: &Transfers,
        run: &Estimator,
        mesh: Mesh,
        (size, backend): (u32, Backend),
    ) -> Self {
        let most = |bytes: &[f64]| bytes.iter().copied().fold(0.0, f64::max);
        let (mut flows, mut by_node) = (Vec::new(), vec![0.0; sites.zones.len()]);
        for &(purpose, ref bytes) in all {
            let during = match purpose {
                Purpose::GatherOnce => During::FirstForward,
                Purpose::Gather | Purpose::Pipeline => During::EveryPass,
                Purpose::Scatter => During::EveryBackward,
                Purpose::Reduce | Purpose::Replicas | Purpose::Copies => During::LastBackward,
                Purpose::Tensor | Purpose::Context => During::Nothing,
            };
            let sent = sites.by_node(bytes.far.iter().copied());
            by_node.iter_mut().zip(&sent).for_each(|(sum, bytes)| *sum += bytes);
            let far = most(&sent).max(most(&bytes.received));
            flows.push(Flow { purpose, during, near: most(&bytes.near), far });
        }
        Self {
            flows,
            rounds: run.rounds(mesh, size, backend.fast),
            units: (run.units(mesh, 0).len() as f64 * f64::from(run.turns(mesh))).max(1.0),
            between_nodes: most(&by_node),
            between_zones: all.iter().map(|(_, bytes)| bytes.between_zones).sum(),
        }
    }

    /// A script overlaps less than the engine. It gathers its root unit before the forward pass. It
    /// reduces the `root`'s share of each gradient, and all accumulated gradients, after the
    /// backward pass.
    pub(crate) fn overlap_as_script(&mut self, root: f64) {
        let mut exposed = Vec::new();
        for flow in &mut self.flows {
            match flow.during {
                During::FirstForward | During::LastBackward => flow.during = During::Nothing,
                During::EveryBackward => {
                    let near = root * flow.near;
                    let far = root * flow.far;
                    exposed.push(Flow { during: During::Nothing, near, far, ..*flow });
                    flow.near -= near;
                    flow.far -= far;
                }
                During::EveryPass | During::Nothing => {}
            }
        }
        self.flows.extend(exposed);
    }

    /// The bytes of one round's all-gathers on a node's link.
    pub(crate) fn gathered_per_round(&self) -> f64 {
        let gathers = self.flows.iter().filter(|flow| flow.purpose == Purpose::Gather);
        gathers.map(|flow| flow.far).sum::<f64>() / self.round_count()
    }

    /// The seconds of one micro-batch's forward pass on its own, which takes `compute` seconds of
    /// compute and gathers its weights. A step has `turns` micro-batches.
    pub(crate) fn forward_alone(&self, compute: f64, turns: f64, rates: (&Rates, f64)) -> f64 {
        let [_, every_pass, _, _, blocking] = self.seconds(rates, /* copies */ false);
        compute.max(every_pass / 2.0 / self.round_count()) + blocking / 2.0 / turns
    }

    /// The seconds of a step's collectives, by the compute that they overlap with.
    fn seconds(&self, (rates, link): (&Rates, f64), copies: bool) -> [f64; 5] {
        let mut seconds = [0.0; 5];
        for flow in self.flows.iter().filter(|flow| copies || flow.purpose != Purpose::Copies) {
            seconds[flow.during as usize] += (flow.near / rates.nvlink).max(flow.far / link);
        }
        seconds
    }

    fn round_count(&self) -> f64 {
        self.rounds.iter().map(|of| of.count).sum()
    }

    /// The seconds that communication adds to `compute` seconds of compute. `link` is a node's
    /// bytes per second, and `copies` includes the traffic of peer copies.
    pub(crate) fn exposed(&self, compute: f64, (rates, link): (&Rates, f64), copies: bool) -> f64 {
        let [first_forward, every_pass, reduce, last_backward, blocking] =
            self.seconds((rates, link), copies);
        let gather = every_pass / 2.0 / self.round_count();
        let pass = |share: f64, traffic: f64| {
            let compute = share * compute;
            // Even traffic that fits within the compute exposes one unit's share, and slows it.
            (traffic - compute).max(traffic / self.units + rates.contention * traffic.min(compute))
        };
        let forward = |of: &Rounds, extra: f64| pass(FORWARD * of.compute, gather + extra);
        let backward = |of: &Rounds, extra: f64| {
            pass((1.0 - FORWARD) * of.compute, gather + of.reduce * reduce + extra)
        };
        let (first, last) = (&self.rounds[0], &self.rounds[self.rounds.len() - 1]);
        let rounds = self.rounds.iter().map(|of| of.count * (forward(of, 0.0) + backward(of, 0.0)));
        rounds.sum::<f64>()
            + (forward(first, first_forward) - forward(first, 0.0))
            + (backward(last, last_backward) - backward(last, 0.0))
            + blocking
    }
}

impl Estimator {
    /// The rounds of the replica with the most reduce-scatters.
    fn rounds(&self, mesh: Mesh, size: u32, fast: bool) -> Vec<Rounds> {
        let busiest = (size > 1).then(|| self.sampled_rounds(mesh, size));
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
