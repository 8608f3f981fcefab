//! One step, and what an engine refuses (ST-1 to ST-3, GEN-1).

use std::{cell::Cell, sync::atomic::Ordering, time::Instant};

use engine::{Config, Engine, Error, config::Sharding};
use job_types::{Step, shares::Shares};
use settings::schema::{ComputePrecision, Reshard};
use transport::collective::{Communicator, Solo};

use crate::{
    loopback::mesh,
    support::{config, dataset, deadline, enter, step, token},
    trajectory::{STEPS, quiet},
};

/// `prepare`, with `abort` polled only between units. The wait for the samples before them polls
/// as often as their reads happen to take.
fn prepare_polling(
    engine: &mut Engine,
    comm: &mut dyn Communicator,
    abort: &dyn Fn() -> bool,
) -> Result<Vec<u8>, Box<Error>> {
    let computes = Cell::new(false);
    let abort = || computes.get() && abort();
    Ok(engine.prepare_observed(comm, &abort, &|_| computes.set(true), deadline())?)
}

#[test]
fn a_step_is_whole_or_not_at_all() {
    // ST-1, ST-3
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = config(folder.path());
    let mut comm = Solo::new(token(1));
    let mut engine = enter(&config, &comm);

    let fresh = engine.prepare(&mut comm, &|| false, deadline());
    assert!(matches!(fresh, Err(Error::Fresh)), "HEAL-1: {fresh:?}");
    engine.initialize();
    let early = engine.tally(&[]).unwrap_err().to_string();
    assert_eq!(early, "tally needs the rank to be prepared at step 0");

    let polls = std::cell::Cell::new(0);
    let abort = || {
        polls.set(polls.get() + 1);
        polls.get() > 9
    };
    let aborted = prepare_polling(&mut engine, &mut comm, &abort).unwrap_err();
    assert!(aborted.is_abort() && aborted.peer().is_none());
    assert_eq!((engine.position(), engine.is_prepared()), (Some(Step(0)), false));

    let first = engine.prepare(&mut comm, &|| false, deadline()).unwrap();
    let twice = engine.prepare(&mut comm, &|| false, deadline()).unwrap_err().to_string();
    assert_eq!(twice, "prepare needs the rank to be open at step 0");
    let verdict = engine.tally(std::slice::from_ref(&first)).unwrap();
    engine.discard();
    assert!(engine.apply(&verdict).is_err(), "nothing is prepared");
    let again = engine.prepare(&mut comm, &|| false, deadline()).unwrap();
    assert_eq!(again, first, "an attempt repeats its ballot (GN-5)");
    assert!(engine.tally(&[first.clone(), first]).is_err(), "a rank votes twice");
    assert!(engine.tally(&[vec![0; 7]]).is_err(), "not a ballot");
    assert!(engine.apply(&verdict[1..]).is_err() && engine.is_prepared());
    let report = engine.apply(&verdict).unwrap();
    assert_eq!((report.step, report.tokens, report.update_skipped), (Step(1), 320, false));
    engine.prepare(&mut comm, &|| false, deadline()).unwrap();
    let late = engine.apply(&verdict).unwrap_err().to_string();
    assert_eq!(late, "the verdict is on step 0, the prepared gradient is for step 1");
}

#[test]
fn a_rank_keeps_to_the_mesh_that_it_entered() {
    // GEN-1, DATA-2
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = config(folder.path());
    let mut engine = enter(&config, &Solo::new(token(2)));
    engine.initialize();
    let old = engine.prepare(&mut Solo::new(token(1)), &|| false, deadline());
    assert!(matches!(old, Err(Error::OtherMesh { .. })), "{old:?}");
    let other = engine.enter(token(3), 0, 1, &Shares::even(4, 1)).unwrap_err().to_string();
    assert!(other.contains("5 micro-batches"), "{other}");
    assert!(engine.enter(token(3), 2, 1, &Shares::even(5, 2)).is_err());
}

/// Why an engine does not come to train.
#[track_caller]
fn check_refused(change: impl FnOnce(&mut Config), expected: &str) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = config(folder.path());
    change(&mut config);
    let refused = match Engine::new(config) {
        Ok(mut engine) => engine.enter(token(1), 0, 1, &Shares::even(5, 1)),
        Err(error) => Err(error),
    };
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains(expected), "{refused}");
}

#[test]
fn what_cannot_be_trained_is_refused_before_it_starts() {
    check_refused(|config| config.model.vocab_size = 200, "a vocabulary of 256 tokens");
    check_refused(|config| config.training.seq_len = 30_000, "too few");
    check_refused(|config| config.dataset.push("nowhere"), "nowhere/train.tok");
    check_refused(|config| config.training.global_batch_size = 9, "global_batch_size = 9");
}

#[test]
fn what_is_not_finite_updates_nothing() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = config(folder.path());
    config.optimizer.lr = 1e30;
    config.training.max_norm = f64::INFINITY;
    let mut comm = Solo::new(token(1));
    let mut engine = enter(&config, &comm);
    engine.initialize();
    let reports: Vec<_> = (0..4).map(|_| step(&mut engine, &mut comm)).collect();
    let skipped: Vec<_> = reports.iter().map(|report| report.update_skipped).collect();
    assert_eq!(skipped, [false, true, true, true], "{reports:?}");
    let progress = engine.progress().unwrap();
    assert_eq!((progress.step, progress.updates, progress.tokens), (Step(4), 1, 4 * 320));
}

/// STEP-1: every rank skips the step, halves the scale and counts.
#[test]
fn an_overflow_in_half_precision_is_skipped_and_counted_by_all() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = config(folder.path());
    config.training.dtype = settings::schema::ComputePrecision::Float16;
    config.optimizer.lr = 1e30;
    config.training.max_norm = f64::INFINITY;
    let scales = mesh(token(1), 3, |comm| {
        let mut engine = enter(&config, comm);
        engine.initialize();
        let mut scale = || step(&mut engine, comm).loss_scale.unwrap();
        let scales = (0..4).map(|_| scale());
        scales.map(|scale| (scale.exponent, scale.overflows)).collect::<Vec<_>>()
    });
    assert_eq!(scales, vec![[(16, 0), (15, 1), (14, 2), (13, 3)].to_vec(); 3]);
}

/// GN-2: also a step that is given up leaves nothing under way.
#[test]
fn the_next_weights_travel_while_a_unit_is_computed() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let plain = config(folder.path());
    let mut cut = Config { sharding: Sharding::Zero3, ..plain.clone() };
    cut.parallelism.reshard_after_forward = Reshard::Always;
    let digests = mesh(token(1), 2, |comm| {
        let mut engine = enter(&cut, comm);
        engine.initialize();
        let ended = std::sync::Arc::clone(&comm.ended);
        let (polls, expected) = (Cell::new(0_usize), Cell::new(0));
        // Before each unit its weights arrive, although nobody waits for them yet.
        let abort = || {
            // Embedding, two blocks and head, and back: each is gathered once on its way.
            expected.set(expected.get() + usize::from(!polls.get().is_multiple_of(4)));
            polls.set(polls.get() + 1);
            let until = deadline();
            while polls.get() > 1 && ended.gathers.load(Ordering::Relaxed) <= expected.get() {
                assert!(Instant::now() < until, "{} units without the next", polls.get());
                std::thread::yield_now();
            }
            polls.get() > 6
        };
        assert!(prepare_polling(&mut engine, comm, &abort).unwrap_err().is_abort());
        while engine.position() != Some(Step(STEPS)) {
            step(&mut engine, comm);
        }
        engine.digests(comm, deadline()).unwrap()
    });
    assert_eq!(digests, [quiet(&plain, 1).0; 2]);
}

#[test]
fn gradients_are_summed_while_others_are_computed() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let plain = config(folder.path());
    for sharding in [Sharding::Replicated, Sharding::Zero1] {
        let config = Config { sharding, ..plain.clone() };
        mesh(token(1), 2, |comm| {
            let mut engine = enter(&config, comm);
            engine.initialize();
            let ended = std::sync::Arc::clone(&comm.ended);
            // Embedding, two blocks and head, and back; five micro-batches for two ranks.
            let passes = [24, 16][comm.rank()];
            let polls = Cell::new(0);
            let abort = || {
                polls.set(polls.get() + 1);
                // In the last pass back: all units behind the one that comes.
                let expected = (polls.get() + 3_usize).saturating_sub(passes);
                let until = deadline();
                while ended.sums.load(Ordering::Relaxed) < expected {
                    assert!(Instant::now() < until, "{expected} units without a sum");
                    std::thread::yield_now();
                }
                false
            };
            prepare_polling(&mut engine, comm, &abort).unwrap();
            assert_eq!((polls.get(), ended.sums.load(Ordering::Relaxed)), (passes, 4));
        });
    }
}

#[test]
fn generation_repeats_with_its_seed() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = config(folder.path());
    let mut engine = enter(&config, &Solo::new(token(1)));
    engine.initialize();
    let prompt = b"the king ".map(i64::from);
    let text = |seed, end| engine.generate(&prompt, 40, 1.0, seed, end).unwrap();
    let drawn = text(1, None);
    assert_eq!((drawn.len(), &drawn), (40, &text(1, None)));
    assert_ne!(drawn, text(2, None));
    let likeliest = |seed| engine.generate(&prompt, 3, 0.0, seed, None).unwrap();
    assert_eq!(likeliest(1), likeliest(2));
    let end = drawn.iter().position(|token| *token == drawn[20]).unwrap();
    assert_eq!(text(1, Some(drawn[20])), drawn[..end]);
}

#[test]
fn logits_use_the_weights_that_a_forward_pass_gathered() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    for (sharding, reshard, dtype) in [
        (Sharding::Zero1, Reshard::Default, ComputePrecision::Float32),
        (Sharding::Zero3, Reshard::Default, ComputePrecision::Bfloat16),
        (Sharding::Zero3, Reshard::Always, ComputePrecision::Float32),
    ] {
        let mut config = Config { sharding, ..config(folder.path()) };
        (config.parallelism.reshard_after_forward, config.training.dtype) = (reshard, dtype);
        mesh(token(1), 2, |comm| {
            let logits = |engine: &Engine| match engine.logits(&[1, 2, 3]) {
                Err(Error::Shard { .. }) => None,
                logits => Some(logits.unwrap()),
            };
            let mut engine = enter(&config, comm);
            engine.initialize();
            step(&mut engine, comm);
            let stale = logits(&engine);
            engine.evaluate(comm, Some(1), &|| false, deadline()).unwrap();
            let kept = logits(&engine);
            engine.gather(comm, deadline()).unwrap();
            let expected = (reshard != Reshard::Always).then(|| logits(&engine).unwrap());
            assert_eq!((stale, kept), (None, expected), "{sharding:?} {reshard:?}");
        });
    }
}

#[test]
#[ignore = "computes 12,000 micro-batches"]
fn campaign_a_vote_on_thousands_of_micro_batches_is_short_and_keeps_the_verdict() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 40_000);
    let mut plain = config(folder.path());
    let training = &mut plain.training;
    (training.seq_len, training.local_batch_size, training.global_batch_size) = (4, 1, 4099);
    plain.model.n_layers = 1;
    let verdicts = |sharding, ranks| {
        mesh(token(1), ranks, |comm| {
            let mut engine = enter(&Config { sharding, ..plain.clone() }, comm);
            engine.initialize();
            let later = deadline() + std::time::Duration::from_secs(600);
            let ballot = engine.prepare(comm, &|| false, later).unwrap();
            assert!(ranks == 1 || ballot.len() < 300, "{} bytes", ballot.len());
            engine.tally(&comm.all_gather_bytes(&ballot, 1 << 20, later).unwrap()).unwrap()
        })
    };
    let alone = verdicts(Sharding::Replicated, 1).remove(0);
    for (sharding, ranks) in [(Sharding::Replicated, 2), (Sharding::Zero3, 3)] {
        assert_eq!(verdicts(sharding, ranks), vec![alone.clone(); ranks]);
    }
}
