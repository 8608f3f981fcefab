//! The live recovery tier: who lacks state gets that of the common step
//! (STEP-1, HEAL-1), and the trajectory goes on (TRAJ-1).

use engine::{
    Config, Digests, Engine,
    config::{Parallel, Parallelism, Sharding},
};
use job_types::{
    Step,
    shard::{Shard, Source},
    shares::Shares,
};
use transport::collective::{Communicator, Solo};

use crate::{
    loopback::{Loopback, mesh},
    support::{config, dataset, deadline, enter, place, step, token},
    trajectory::{STEPS, quiet},
};

/// Two ranks train one step; the mesh of a second generation has `ranks`
/// ranks, of which the old ones keep their state and the others are fresh.
fn resized(config: &Config, ranks: usize) -> Digests {
    let engines = mesh(token(1), 2, |comm| {
        let mut engine = enter(config, comm);
        engine.initialize();
        step(&mut engine, comm);
        engine.prepare(comm, &|| false, deadline()).unwrap();
        std::sync::Mutex::new(Some(engine))
    });
    let digests = mesh(token(2), ranks, |comm| {
        let rank = comm.rank();
        let old = engines.get(rank).and_then(|engine| engine.lock().unwrap().take());
        let mut engine = old.unwrap_or_else(|| Engine::new(config.clone()).unwrap());
        let shares = Shares::even(config.micro_batches(), comm.size() as u32);
        engine.enter(comm.token(), rank, 1, &shares).unwrap();
        assert_eq!(engine.position().is_some(), rank < 2);
        assert!(!engine.is_prepared(), "an old gradient is dropped (GN-3)");
        let sources = match config.sharding {
            Sharding::Replicated => vec![Source { rank: 1, shard: Shard::WHOLE }],
            _ => (0..2)
                .map(|index| Source { rank: index, shard: Shard { index, of: 2, stages: 1 } })
                .collect(),
        };
        let receivers: Vec<u32> = (2..ranks as u32).collect();
        engine.sync(comm, &sources, &receivers, deadline()).unwrap();
        while engine.position() != Some(Step(STEPS)) {
            step(&mut engine, comm);
        }
        engine.digests(comm, deadline()).unwrap()
    });
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "ranks disagree");
    digests[0]
}

#[test]
fn growing_live_changes_no_bit() {
    // HEAL-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let replicated = config(folder.path());
    let expected = quiet(&replicated, 1).0;
    let sharded = Config { sharding: Sharding::Zero1, ..replicated.clone() };
    assert_eq!(resized(&replicated, 2), expected);
    assert_eq!(resized(&replicated, 4), expected);
    assert_eq!(resized(&sharded, 2), expected);
    assert_eq!(resized(&sharded, 3), expected);
}

/// `from` ranks train one step. Then so many go on as `to` says (the others
/// are gone or new), with state from whoever holds it.
#[track_caller]
fn migrated(config: &Config, from: usize, survivors: &[usize], to: usize) -> Digests {
    let engines = mesh(token(1), from, |comm| {
        let mut engine = enter(config, comm);
        engine.initialize();
        step(&mut engine, comm);
        engine.prepare(comm, &|| false, deadline()).unwrap();
        std::sync::Mutex::new(Some(engine))
    });
    let held: Vec<Shard> = survivors
        .iter()
        .map(|old| engines[*old].lock().unwrap().as_ref().unwrap().shard().unwrap())
        .collect();
    let source = |index| {
        let shard = Shard { index, ..held[0] };
        let rank = held.iter().position(|other| *other == shard).expect("a complete state") as u32;
        Source { rank, shard }
    };
    let sources: Vec<Source> = (0..held[0].of).map(source).collect();
    let receivers: Vec<u32> = (survivors.len() as u32..to as u32).collect();
    let digests = mesh(token(2), to, |comm| {
        let old = survivors.get(comm.rank());
        let old = old.and_then(|old| engines[*old].lock().unwrap().take());
        let mut engine = old.unwrap_or_else(|| Engine::new(config.clone()).unwrap());
        place(&mut engine, comm);
        engine.sync(comm, &sources, &receivers, deadline()).unwrap();
        while engine.position() != Some(Step(STEPS)) {
            step(&mut engine, comm);
        }
        engine.digests(comm, deadline()).unwrap()
    });
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "ranks disagree");
    digests[0]
}

#[test]
fn every_sharding_and_pipeline_moves_live_to_another_mesh() {
    // HEAL-1, TRAJ-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    plain.model.n_layers = 4;
    let expected = quiet(&plain, 1).0;
    let with = |sharding, stages, shards| {
        let mesh = Parallel { stages, layers: 4, shards, ..Parallel::default() };
        let parallelism = Parallelism { mesh, ..Parallelism::default() };
        Config { sharding, parallelism, ..plain.clone() }
    };
    let check = |config: &Config, from, survivors: &[usize], to| {
        let digests = migrated(config, from, survivors, to);
        assert_eq!(digests, expected, "{:?} {from} {survivors:?} {to}", config.sharding);
    };
    let all = |count: usize| (0..count).collect::<Vec<_>>();
    for sharding in [Sharding::Zero2, Sharding::Zero3] {
        check(&with(sharding, 1, 0), 2, &all(2), 3);
        check(&with(sharding, 1, 0), 3, &[2, 0, 1], 3);
        // Two replicas of two shards: what is lost is held by the other replica.
        check(&with(sharding, 1, 2), 4, &[0, 3], 2);
        check(&with(sharding, 2, 0), 4, &all(4), 2 + 4);
    }
    let pipeline = with(Sharding::Replicated, 2, 0);
    check(&pipeline, 2, &all(2), 4);
    check(&pipeline, 4, &[1, 2], 2);
    // No pipeline can be formed: one rank goes on with both stages.
    check(&with(Sharding::Replicated, 4, 0), 4, &all(4), 8);
    let deep = with(Sharding::Zero1, 4, 0);
    check(&deep, 4, &[3, 2, 1, 0], 4);
}

#[test]
fn parts_of_matrices_and_sequences_move_live_to_another_mesh() {
    // HEAL-1, TRAJ-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    plain.training.global_batch_size = 6;
    let with = |sharding, (stages, context)| {
        let mesh = Parallel { stages, layers: 2, context, tensor: 2, ..Parallel::default() };
        let parallelism = Parallelism { mesh, ..Parallelism::default() };
        Config { sharding, parallelism, ..plain.clone() }
    };
    let alone = [1, 2]
        .map(|context| quiet(&with(Sharding::Replicated, (1, context)), 2 * context as usize).0);
    let check = |config: &Config, from, survivors: &[usize], to| {
        let expected = alone[config.parallelism.mesh.context as usize - 1];
        let digests = migrated(config, from, survivors, to);
        assert_eq!(digests, expected, "{:?} {from} {survivors:?} {to}", config.sharding);
    };
    // Of two groups one rank each is left, with different parts; and in the other order.
    check(&with(Sharding::Replicated, (1, 1)), 4, &[0, 3], 2);
    check(&with(Sharding::Replicated, (1, 1)), 4, &[1, 2], 4);
    check(&with(Sharding::Zero1, (1, 1)), 4, &[3, 1, 2, 0], 6);
    check(&with(Sharding::Zero3, (1, 1)), 2, &[0, 1], 4);
    check(&with(Sharding::Replicated, (2, 1)), 8, &[0, 3, 5, 6], 4);
    // Who shares sequences is a copy, or has another cut.
    check(&with(Sharding::Replicated, (1, 2)), 4, &[0, 3], 4);
    check(&with(Sharding::Zero1, (1, 2)), 4, &[2, 1, 0, 3], 8);
    check(&with(Sharding::Zero3, (1, 2)), 4, &[0, 1, 2, 3], 8);
}

/// Two ranks at step 1. In the second generation, after `change`, they sync
/// from `sources`, and end where a quiet run ends.
#[track_caller]
fn check_sync(
    sharding: Sharding,
    sources: &[Source],
    receivers: &[u32],
    change: impl Fn(usize, &mut Engine) + Sync,
    place: impl Fn(usize) -> usize,
) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = Config { sharding, ..config(folder.path()) };
    let expected = quiet(&config, 1).0;
    let engines = mesh(token(1), 2, |comm| {
        let mut engine = enter(&config, comm);
        engine.initialize();
        step(&mut engine, comm);
        change(comm.rank(), &mut engine);
        std::sync::Mutex::new(Some(engine))
    });
    let places = [place(0), place(1)];
    let digests = mesh(token(2), 2, |comm| {
        let old = places.iter().position(|&place| place == comm.rank()).unwrap();
        let mut engine = engines[old].lock().unwrap().take().unwrap();
        engine.enter(comm.token(), comm.rank(), 1, &Shares::even(5, 2)).unwrap();
        engine.sync(comm, sources, receivers, deadline()).unwrap();
        while engine.position() != Some(Step(STEPS)) {
            step(&mut engine, comm);
        }
        engine.digests(comm, deadline()).unwrap()
    });
    assert_eq!(digests, [expected; 2]);
}

#[test]
fn ranks_that_changed_places_exchange_their_shards() {
    let source = |rank, index| Source { rank, shard: Shard { index, of: 2, stages: 1 } };
    let unchanged = |_: usize, _: &mut Engine| {};
    let swapped = [source(1, 0), source(0, 1)];
    check_sync(Sharding::Zero1, &swapped, &[], unchanged, |rank| 1 - rank);
    let in_place = [source(0, 0), source(1, 1)];
    check_sync(Sharding::Zero1, &in_place, &[], unchanged, |rank| rank);
    check_sync(Sharding::Zero1, &in_place, &[1], unchanged, |rank| rank);
}

#[test]
fn a_rank_that_fell_behind_receives_the_common_step() {
    // STEP-1
    let fall_behind = |rank: usize, engine: &mut Engine| {
        if rank == 1 {
            engine.initialize();
        }
    };
    let whole = [Source { rank: 0, shard: Shard::WHOLE }];
    check_sync(Sharding::Replicated, &whole, &[1], fall_behind, |rank| rank);
}

#[test]
fn shards_of_different_steps_are_no_state() {
    // STEP-1, HEAL-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = config(folder.path());
    let errors = mesh(token(1), 2, |comm| {
        let mut engine = enter(&config, comm);
        engine.initialize();
        if comm.rank() == 0 {
            engine.enter(token(0), 0, 1, &Shares::even(5, 1)).unwrap();
            step(&mut engine, &mut Solo::new(token(0)));
            engine.enter(comm.token(), 0, 1, &Shares::even(5, 2)).unwrap();
        }
        let sync = |engine: &mut Engine, comm: &mut Loopback, sources: &[Source]| {
            engine.sync(comm, sources, &[7], deadline()).map_err(|error| error.to_string())
        };
        let half = [Source { rank: 0, shard: Shard { index: 0, of: 2, stages: 1 } }];
        assert!(sync(&mut engine, comm, &half).unwrap_err().contains("1 of 2 shards"));
        assert!(sync(&mut engine, comm, &[]).is_err());
        sync(&mut engine, comm, &[Source { rank: 0, shard: Shard::WHOLE }])
    });
    for (me, other, step) in [(0, 1, 0), (1, 0, 1)] {
        let error = errors[me].as_ref().unwrap_err();
        let expected = format!("rank {other} is at Progress {{ step: Step({step})");
        assert!(error.contains(&expected), "{error}");
    }
}

#[test]
fn state_that_arrives_damaged_is_nobodys() {
    // HEAL-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = config(folder.path());
    // Large enough for three rounds.
    config.model.vocab_size = 12_000;
    for round in 0..3 {
        let outcomes = mesh(token(1), 2, |comm| {
            let mut engine = enter(&config, comm);
            if comm.rank() == 0 {
                engine.initialize();
            } else {
                comm.flip = Some(round);
            }
            let sources = [Source { rank: 0, shard: Shard::WHOLE }];
            let synced = engine.sync(comm, &sources, &[1], deadline());
            (synced.map_err(|error| error.peer()), engine.position())
        });
        assert_eq!(outcomes, [(Ok(()), Some(Step(0))), (Err(Some(0)), None)], "{round}");
    }
}

#[test]
fn a_rank_receives_only_what_it_lacks() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = Config { sharding: Sharding::Zero3, ..config(folder.path()) };
    // Large enough for several rounds.
    config.model.vocab_size = 24_000;
    let mut solo = Solo::new(token(1));
    let mut whole = enter(&config, &solo);
    whole.initialize();
    let expected = whole.digests(&mut solo, deadline()).unwrap();
    let source = |index| Source { rank: index, shard: Shard { index, of: 2, stages: 1 } };
    let shares = mesh(token(2), 3, |comm| {
        let mut engine = Engine::new(config.clone()).unwrap();
        if comm.rank() < 2 {
            engine.enter(token(1), comm.rank(), 1, &Shares::even(5, 2)).unwrap();
            engine.initialize();
        }
        place(&mut engine, comm);
        engine.sync(comm, &[source(0), source(1)], &[2], deadline()).unwrap();
        let received = comm.ended.received.load(std::sync::atomic::Ordering::Relaxed);
        assert_eq!(engine.digests(comm, deadline()).unwrap(), expected);
        received as f64 / (12 * engine.shard_elements()) as f64
    });
    // From halves to thirds: the first rank has all of its third, the second half of it.
    assert_eq!((shares[0], shares[2]), (0.0, 1.0));
    assert!((shares[1] - 0.5).abs() < 0.02, "{shares:?}");
}

#[test]
fn every_replica_sends_a_part_to_a_rank_that_joins() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = config(folder.path());
    let sent = mesh(token(1), 4, |comm| {
        let mut engine = enter(&config, comm);
        if comm.rank() < 3 {
            engine.initialize();
        }
        engine.sync(comm, &[Source { rank: 1, shard: Shard::WHOLE }], &[3], deadline()).unwrap();
        (comm.ended.sent.load(std::sync::atomic::Ordering::SeqCst), engine.shard_elements())
    });
    // A third of the weights and of both moments.
    assert!(sent[..3].iter().all(|(sent, weights)| sent.abs_diff(*weights) < 16), "{sent:?}");
}
