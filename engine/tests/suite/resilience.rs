//! Peer copies (PEER-1), integrity checks (SDC-1) and unequal workloads (SLOW-1), on every kind of mesh.

use std::{path::Path, sync::Mutex};

use engine::{
    Config, Engine,
    config::{Parallel, PipelineSchedule, Sharding},
    flip_gradient_bits,
};
use job_types::{
    NodeId, Step,
    integrity::{Checksum, Mismatch},
    shard::{Shard, Source},
};
use layouts::{
    peers::{Host, Policy},
    stragglers::Workload,
};
use settings::schema::ComputePrecision;
use shards::{
    Checked,
    policy::{Context, Protection, Rank, Status},
};
use transport::collective::Communicator;

use crate::{
    loopback::{Loopback, mesh},
    support::{config, dataset, deadline, place, step, token},
};

const STEPS: Step = Step(4);

/// Sharding, then stages, context and tensor degrees and FSDP group size, then ranks.
pub(crate) type Layout = (Sharding, [u32; 4], usize);

pub(crate) fn configure(
    folder: &Path,
    (sharding, [stages, context, tensor, shards], _): Layout,
) -> Config {
    dataset(folder, 20_000);
    let mut config = Config { sharding, ..config(folder) };
    config.parallelism.mesh = Parallel { stages, context, tensor, shards, ..Parallel::default() };
    (config.training.seq_len, config.training.local_batch_size) = (8, 1);
    config
}

fn node(rank: usize) -> NodeId {
    NodeId::new(format!("n{rank}")).unwrap()
}

/// Runs a generation. Ranks without an engine get a fresh one.
pub(crate) fn generation(
    config: &Config,
    ranks: usize,
    engines: Vec<Engine>,
    run: impl Fn(&mut Engine, &mut Loopback) + Sync,
) -> Vec<Engine> {
    generation_with(config, ranks, engines, &Policy::default(), run)
}

fn generation_with(
    config: &Config,
    ranks: usize,
    engines: Vec<Engine>,
    policy: &Policy,
    run: impl Fn(&mut Engine, &mut Loopback) + Sync,
) -> Vec<Engine> {
    let engines: Vec<_> = engines.into_iter().map(|engine| Mutex::new(Some(engine))).collect();
    let config = Config { sdc_check_interval: 2, detect_stragglers: true, ..config.clone() };
    mesh(token(1), ranks, |comm| {
        let old = engines.get(comm.rank()).and_then(|engine| engine.lock().unwrap().take());
        let mut engine = old.unwrap_or_else(|| Engine::new(config.clone()).unwrap());
        place(&mut engine, comm);
        let host =
            Host { node: node(comm.rank()), domain: None, machine: String::new(), capacity: 99 };
        engine.introduce_with(comm, &host, policy, deadline()).unwrap();
        crate::rounds::arrange(&mut engine, comm, 2, u32::MAX);
        run(&mut engine, comm);
        engine
    })
}

pub(crate) fn train(engine: &mut Engine, comm: &mut Loopback, until: Step) {
    if engine.position().is_none() {
        engine.initialize();
    }
    while engine.position() < Some(until) {
        engine.before_step(comm, &|| false, deadline()).unwrap();
        step(engine, comm);
    }
}

/// Returns a function that trains to the end, and compares with the smallest mesh.
fn finisher(config: &Config) -> impl Fn(&mut Engine, &mut Loopback) + Sync + use<> {
    let expected = Mutex::new(None);
    let finish = move |engine: &mut Engine, comm: &mut Loopback| {
        train(engine, comm, STEPS);
        engine.check_integrity(comm, &|| false, deadline()).unwrap();
        let sums = engine.checksums(comm, &|| false, deadline()).unwrap();
        let digests = (engine.digests(comm, deadline()).unwrap(), sums);
        assert_eq!(
            digests,
            *expected.lock().unwrap().get_or_insert(digests),
            "{:?}",
            engine.config()
        );
    };
    generation(config, config.parallelism.mesh.team() as usize, Vec::new(), &finish);
    finish
}

/// The sources and receivers of a seal.
pub(crate) fn seal(engines: &[Engine], ranks: usize) -> (Vec<Source>, Vec<u32>) {
    let held: Vec<_> = engines.iter().map(|engine| engine.health().shards).collect();
    let source = |shard| {
        Some(Source { rank: held.iter().position(|own| own.contains(&shard))? as u32, shard })
    };
    let all = |like: &Shard| (0..like.of).map(|index| source(Shard { index, ..*like })).collect();
    let sources = held.iter().flatten().find_map(all).expect("a complete state");
    (sources, (engines.len() as u32..ranks as u32).collect())
}

#[test]
fn peer_1_survivors_hold_the_lost_shards() {
    let folder = tempfile::tempdir().unwrap();
    for (layout, after) in [
        ((Sharding::Zero1, [1, 1, 1, 0], 3), 2),
        ((Sharding::Zero2, [1, 1, 1, 0], 2), 1),
        ((Sharding::Zero3, [1, 1, 1, 0], 4), 5),
        ((Sharding::Replicated, [2, 1, 1, 0], 2), 1),
        ((Sharding::Zero3, [2, 1, 1, 0], 4), 4),
        ((Sharding::Zero3, [1, 1, 2, 0], 4), 4),
        ((Sharding::Zero1, [1, 2, 1, 0], 2), 4),
    ] {
        let mut config = configure(folder.path(), layout);
        config.training.global_batch_size = 5;
        let finish = finisher(&config);
        let mut engines = generation(&config, layout.2, Vec::new(), |engine, comm| {
            train(engine, comm, Step(2));
            // The gradient of an abandoned step must not reach the copy.
            engine.prepare(comm, &|| false, deadline()).unwrap();
        });
        let held = layout.2.min(3);
        assert!(engines.iter().all(|engine| engine.health().shards.len() == held), "{layout:?}");
        engines.drain(1..held);
        let (sources, receivers) = seal(&engines, after);
        generation(&config, after, engines, |engine, comm| {
            engine.sync(comm, &sources, &receivers, deadline()).unwrap();
            assert_eq!(engine.position(), Some(Step(2)));
            finish(engine, comm);
        });
    }
}

#[test]
fn stop_1_copies_that_leavers_hand_over_follow_further_steps() {
    let folder = tempfile::tempdir().unwrap();
    let config = configure(folder.path(), (Sharding::Zero3, [1, 1, 1, 0], 4));
    let finish = finisher(&config);
    let engines = generation(&config, 4, Vec::new(), |engine, comm| train(engine, comm, Step(1)));
    let ((sources, receivers), policy) = (seal(&engines, 4), Policy::new(2, vec![1, 2, 3]));
    let mut engines = generation_with(&config, 4, engines, &policy, |engine, comm| {
        engine.sync(comm, &sources, &receivers, deadline()).unwrap();
        train(engine, comm, Step(3));
    });
    engines.truncate(1);
    let (sources, receivers) = seal(&engines, 1);
    generation(&config, 1, engines, |engine, comm| {
        engine.sync(comm, &sources, &receivers, deadline()).unwrap();
        finish(engine, comm);
    });
}

#[test]
fn peer_1_a_loss_while_ranks_switch_layouts_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = configure(folder.path(), (Sharding::Zero3, [1, 1, 1, 0], 3));
    config.training.global_batch_size = 5;
    let finish = finisher(&config);
    for switched in 0..=3 {
        let engines =
            generation(&config, 3, Vec::new(), |engine, comm| train(engine, comm, Step(2)));
        let (sources, receivers) = seal(&engines, 4);
        let mut engines = generation(&config, 4, engines, |engine, comm| {
            engine.stage_sync(comm, &sources, &receivers, deadline()).unwrap();
            if comm.rank() < switched {
                engine.commit_sync().unwrap();
            }
        });
        engines.remove(2);
        let (sources, receivers) = seal(&engines, 3);
        generation(&config, 3, engines, |engine, comm| {
            engine.sync(comm, &sources, &receivers, deadline()).unwrap();
            finish(engine, comm);
        });
    }
}

#[test]
fn sdc_1_a_flipped_bit_names_its_node() {
    let folder = tempfile::tempdir().unwrap();
    for (layout, dtype, blamed) in [
        ((Sharding::Replicated, [1, 1, 1, 0], 3), ComputePrecision::Float32, &[1][..]),
        ((Sharding::Zero3, [1, 1, 1, 0], 3), ComputePrecision::Bfloat16, &[1]),
        ((Sharding::Zero1, [2, 1, 1, 0], 6), ComputePrecision::Float32, &[1]),
        ((Sharding::Zero3, [1, 1, 2, 0], 6), ComputePrecision::Float32, &[1]),
        ((Sharding::Zero3, [1, 1, 1, 0], 2), ComputePrecision::Float32, &[0, 1]),
    ] {
        let mut config = configure(folder.path(), layout);
        (config.training.dtype, config.parallelism.schedule) =
            (dtype, PipelineSchedule::ZeroBubble);
        let nodes = blamed.iter().copied().map(node).collect();
        let expected = Mismatch { nodes, outvoted: blamed.len() == 1, in_state: false };
        generation(&config, layout.2, Vec::new(), |engine, comm| {
            train(engine, comm, Step(3));
            flip_gradient_bits(engine, comm.rank() == 1);
            train(engine, comm, Step(4));
            engine.before_step(comm, &|| false, deadline()).unwrap_err();
            let found = engine.health().corruption.unwrap();
            assert_eq!((found.step, found.trusted, &found.mismatch), (Step(4), Step(2), &expected));
            assert_eq!(engine.position(), None, "the state is dropped");
        });
    }
}

/// An engine whose bit flips end after one computation of its checksums.
struct FlipsOnce<'a>(&'a mut Engine);

impl Rank for FlipsOnce<'_> {
    type Error = engine::Error;

    fn integrity_checksums(&mut self, cx: &mut Context) -> Result<Vec<Checksum>, Self::Error> {
        let checksums = self.0.integrity_checksums(cx);
        flip_gradient_bits(self.0, false);
        checksums
    }

    fn error(error: shards::Error) -> Self::Error {
        error.into()
    }

    fn status(&self) -> Result<Status, Self::Error> {
        Rank::status(self.0)
    }

    fn protection(&mut self) -> (&mut Protection, &mut Checked) {
        Rank::protection(self.0)
    }

    fn begin_step(&mut self, cx: &mut Context) -> Result<bool, Self::Error> {
        Rank::begin_step(self.0, cx)
    }

    fn copy_to_peers(&mut self, sources: &[Source], cx: &mut Context) -> Result<(), Self::Error> {
        Rank::copy_to_peers(self.0, sources, cx)
    }

    fn drop_state(&mut self) {
        Rank::drop_state(self.0);
    }

    fn assign(&mut self, workload: Workload) {
        Rank::assign(self.0, workload);
    }
}

#[test]
fn blame_1_ranks_of_several_nodes_that_do_not_repeat_their_bits_are_not_outvoted() {
    let folder = tempfile::tempdir().unwrap();
    let config = configure(folder.path(), (Sharding::Replicated, [1, 1, 1, 0], 5));
    for (flipping, outvoted) in [(&[1][..], true), (&[1, 3], false)] {
        let nodes = flipping.iter().copied().map(node).collect();
        let expected = Mismatch { nodes, outvoted, in_state: false };
        generation(&config, 5, Vec::new(), |engine, comm| {
            train(engine, comm, Step(1));
            flip_gradient_bits(engine, flipping.contains(&comm.rank()));
            let mut cx = Context { comm, abort: &|| false, deadline: deadline() };
            shards::policy::check_integrity(&mut FlipsOnce(engine), &mut cx).unwrap_err();
            assert_eq!(engine.health().corruption.unwrap().mismatch, expected);
        });
    }
}

#[test]
fn sdc_1_a_state_that_differs_from_its_replicas_or_its_copy_is_found() {
    let folder = tempfile::tempdir().unwrap();
    for (sharding, copies, blamed) in [
        (Sharding::Replicated, 2, &[0][..]),
        (Sharding::Zero3, 2, &[0]),
        (Sharding::Zero3, 1, &[0, 2]),
    ] {
        let config = configure(folder.path(), (sharding, [1, 1, 1, 0], 4));
        // Rank 0's optimizer computes slightly differently.
        let mut faulty = config.clone();
        faulty.optimizer.beta2 += 1e-6;
        let first = generation(&faulty, 1, Vec::new(), |_, _| ());
        let nodes = blamed.iter().copied().map(node).collect();
        let expected = Mismatch { nodes, outvoted: blamed.len() == 1, in_state: true };
        generation_with(&config, 4, first, &Policy::new(copies, Vec::new()), |engine, comm| {
            train(engine, comm, Step(1));
            engine.check_integrity(comm, &|| false, deadline()).unwrap_err();
            assert_eq!(engine.health().corruption.unwrap().mismatch, expected);
        });
    }
}

#[test]
fn slow_1_unequal_workloads_change_no_bit() {
    let folder = tempfile::tempdir().unwrap();
    for (layout, left) in [
        ((Sharding::Replicated, [1, 1, 1, 0], 3), 1),
        ((Sharding::Zero1, [2, 1, 1, 0], 4), 1),
        ((Sharding::Zero3, [1, 1, 1, 0], 4), 0),
        ((Sharding::Zero3, [2, 1, 1, 2], 8), 0),
        ((Sharding::Zero2, [1, 2, 1, 0], 6), 0),
    ] {
        let config = configure(folder.path(), layout);
        let finish = finisher(&config);
        let mut slowdowns = vec![100; layout.2];
        slowdowns[0] = 900;
        let ledger = folder.path().join(format!("{layout:?}.jsonl"));
        generation(&config, layout.2, Vec::new(), |engine, comm| {
            train(engine, comm, Step(1));
            if comm.rank() == 0 {
                engine.keep_ledger(&ledger).unwrap();
            }
            engine.rebalance(&slowdowns);
            finish(engine, comm);
        });
        let read = std::fs::read_to_string(ledger).unwrap().matches("\"step\"").count();
        assert_eq!(read, 3 * left, "{layout:?}");
    }
}
