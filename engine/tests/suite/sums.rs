//! Gradient sums over seeded meshes and uneven nodes: their bits (TRAJ-1), and their bytes against
//! the evaluation of the layout.

use engine::{
    Config, Digests, Engine,
    config::{Parallel, Reduction, Sharding},
};
use job_types::NodeId;
use layouts::{
    cost::{Costs, Machine, Model, Node},
    estimate::Estimator,
};
use proptest::{
    prelude::*,
    sample::select,
    strategy::ValueTree,
    test_runner::{Config as Cases, TestRunner},
};
use settings::schema::{ComputePrecision, Reshard};
use transport::collective::Communicator;

use crate::{
    loopback::mesh,
    rounds::cost,
    support::{config, dataset, deadline, place, step, token},
};

#[derive(Clone, Debug)]
struct Job {
    sharding: Sharding,
    parallel: Parallel,
    /// The ranks of each node.
    nodes: Vec<u32>,
    micro_batches: usize,
    dtype: ComputePrecision,
    bfloat16_sums: bool,
    reduction: Reduction,
    round: u32,
}

struct Stepped {
    digests: Digests,
    grad_norm: f64,
    /// What the busiest node sent to the others, and what was planned for it.
    sent: [f64; 2],
}

impl Job {
    /// The same arithmetic on as few ranks as possible.
    fn alone(&self) -> Self {
        let parallel = Parallel { stages: 1, shards: 0, ..self.parallel };
        Self {
            sharding: Sharding::Replicated,
            parallel,
            nodes: vec![parallel.team()],
            ..self.clone()
        }
    }

    fn step(&self, plain: &Config) -> Stepped {
        let mut config = Config { sharding: self.sharding, ..plain.clone() };
        (config.parallelism.mesh, config.parallelism.reshard_after_forward) =
            (self.parallel, Reshard::Always);
        let training = &mut config.training;
        (training.seq_len, training.local_batch_size) = (8, 1);
        (training.global_batch_size, training.dtype) = (self.micro_batches, self.dtype);
        (config.bfloat16_sums, config.reduction) = (self.bfloat16_sums, self.reduction);

        let node = |(number, ranks): (usize, &u32)| {
            let (machine, host_bytes) = (format!("n{number}"), 1 << 40);
            Node {
                name: NodeId::new(&machine).unwrap(),
                ranks: *ranks,
                zone: None,
                machine,
                host_bytes,
                gpu_bytes: None,
            }
        };
        let nodes = Vec::from_iter(self.nodes.iter().enumerate().map(node));
        let node_of = Vec::from_iter(
            self.nodes.iter().enumerate().flat_map(|(at, ranks)| vec![at; *ranks as usize]),
        );
        let run = Estimator {
            compute_bytes: if self.dtype == ComputePrecision::Float32 { 4 } else { 2 },
            ..cost(&config)
        };
        let mut all = mesh(token(1), node_of.len(), |comm| {
            let mut engine = Engine::new(config.clone()).unwrap();
            place(&mut engine, comm);
            let host = nodes[node_of[comm.rank()]].host(0);
            engine.locate(comm, &host, deadline()).unwrap();
            engine
                .group_micro_batches(comm, run.clone(), (self.round, u64::MAX), deadline())
                .unwrap();
            engine.initialize();
            let grad_norm = step(&mut engine, comm).grad_norm;
            let from = comm.ended.from.lock().unwrap().clone();
            (from, engine.digests(comm, deadline()).unwrap(), grad_norm)
        });
        let mut sent = vec![0; nodes.len()];
        for ((from, ..), to) in all.iter().zip(&node_of) {
            from.iter()
                .filter(|of| node_of[*of.0] != *to)
                .for_each(|(rank, bytes)| sent[node_of[*rank]] += bytes);
        }

        let run = Estimator { bfloat16_sums: self.bfloat16_sums, ..run };
        let model = Model {
            always_reshards: true,
            max_round: self.round,
            max_copies: 0,
            ..Model::new(run)
        };
        let costs = Costs::new(
            model,
            Machine::of(&nodes).unwrap(),
            self.parallel,
            Some(self.micro_batches as u32),
        );
        let mesh = self.parallel.fit(self.sharding, node_of.len() as u32, None).unwrap();
        let planned = costs.evaluate_in_order(mesh, &nodes).bytes_between_nodes();
        let (_, digests, grad_norm) = all.remove(0);
        Stepped { digests, grad_norm, sent: [sent.into_iter().max().unwrap() as f64, planned] }
    }
}

fn jobs() -> impl Strategy<Value = Job> {
    use Sharding::*;
    let layout =
        (select(&[Replicated, Replicated, Zero1, Zero2, Zero3, Zero3]), select(&[0, 0, 1, 2, 3]));
    let degrees = select(&[[1, 1, 1], [1, 1, 1], [1, 1, 1], [2, 1, 1], [1, 2, 1], [1, 1, 2]]);
    let numbers = (
        select(&[
            ComputePrecision::Bfloat16,
            ComputePrecision::Bfloat16,
            ComputePrecision::Float32,
        ]),
        any::<bool>(),
    );
    let nodes = prop::collection::vec(1_u32..=4, 2..=4);
    let jobs = (layout, degrees, numbers, nodes, 3_usize..=24, select(&[1, 2, 99]));
    let job = |(
        (sharding, shards),
        [stages, context, tensor],
        (dtype, bfloat16_sums),
        nodes,
        micro_batches,
        round,
    ): ((Sharding, _), [u32; 3], _, Vec<u32>, _, _)| {
        let shards = if sharding.cuts_gradients() { shards } else { 0 };
        let parallel =
            Parallel { stages, context, tensor, shards, layers: 2, ..Parallel::default() };
        let nodes =
            Vec::from_iter(nodes.into_iter().map(|ranks| ranks.next_multiple_of(parallel.team())));
        let ranks = nodes.iter().sum();
        let is_whole = parallel.fit(sharding, ranks, Some(micro_batches as u32))?.ranks() == ranks;
        let reduction = Reduction::Ordered;
        is_whole.then_some(Job {
            sharding,
            parallel,
            nodes,
            micro_batches,
            dtype,
            bfloat16_sums,
            reduction,
            round,
        })
    };
    jobs.prop_filter_map("every rank trains", job)
}

fn check(cases: u32) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let (mut plain, mut wrong) = (config(folder.path()), Vec::new());
    // Shards are whole blocks of 4,096 elements, so a narrower model leaves some ranks without any.
    plain.model.dim = 96;
    let mut runner =
        TestRunner::new_with_rng(Cases::default(), TestRunner::deterministic().new_rng());
    for _ in 0..cases {
        let job = jobs().new_tree(&mut runner).unwrap().current();
        let Stepped { digests, sent: [counted, planned], .. } = job.step(&plain);
        assert_eq!(digests, job.alone().step(&plain).digests, "{job:?}");
        wrong.extend(
            ((planned / counted - 1.0).abs() > 0.15)
                .then(|| format!("{planned:.0} for {counted}: {job:?}")),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn traj_1_sums_have_the_same_bits_on_any_nodes_and_the_planned_bytes() {
    check(5);
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_sums_on_many_meshes() {
    check(300);
}

#[test]
fn bfloat16_sums_halve_the_bytes_and_stay_close() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let step = |bfloat16_sums, reduction, sharding| {
        let (parallel, nodes, dtype) =
            (Parallel::default(), vec![4, 4], ComputePrecision::Bfloat16);
        let job = Job {
            sharding,
            parallel,
            nodes,
            micro_batches: 16,
            dtype,
            bfloat16_sums,
            reduction,
            round: 99,
        };
        job.step(&config(folder.path()))
    };
    let [wide, narrow] =
        [false, true].map(|sums| step(sums, Reduction::Ordered, Sharding::Replicated));
    // Each node adds its four gradients first. It sends half of that sum, and half of the result.
    let gradient = 4.0 * cost(&config(folder.path())).model.parameters as f64;
    assert!(
        wide.sent[0] < 1.1 * gradient && narrow.sent[0] == wide.sent[0] / 2.0,
        "{:?}",
        [wide.sent, narrow.sent]
    );
    assert_ne!(narrow.digests, wide.digests);
    let fast = [Sharding::Replicated, Sharding::Zero1, Sharding::Zero3]
        .map(|of| step(true, Reduction::Fast, of));
    for found in fast.iter().chain([&narrow]) {
        assert!((found.grad_norm / wide.grad_norm - 1.0).abs() < 5e-3, "{}", found.grad_norm);
    }
}
