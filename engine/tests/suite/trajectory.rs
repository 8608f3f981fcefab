//! The trajectory does not depend on placement (TRAJ-1).

use engine::{Config, Digests, config::Sharding};
use job_types::Step;
use settings::schema::{Algorithm, ComputePrecision, Optimizer};

use crate::{
    loopback::mesh,
    support::{config, dataset, deadline, enter, step, token},
};

/// Enough to compare bits: a digest shows the first one that differs.
pub(crate) const STEPS: u64 = 3;

/// Digests, validation loss and all losses of a quiet run on `ranks` ranks.
pub(crate) fn quiet(config: &Config, ranks: usize) -> (Digests, f64, Vec<f32>) {
    quiet_for(config, ranks, STEPS)
}

/// [`quiet`] for another number of steps.
pub(crate) fn quiet_for(config: &Config, ranks: usize, steps: u64) -> (Digests, f64, Vec<f32>) {
    let runs = mesh(token(1), ranks, |comm| {
        let mut engine = enter(config, comm);
        engine.initialize();
        let losses = (0..steps).map(|_| step(&mut engine, comm).loss).collect::<Vec<_>>();
        let digests = engine.digests(comm, deadline()).unwrap();
        let validation = engine.evaluate(comm, None, &|| false, deadline()).unwrap();
        assert_eq!(engine.position(), Some(Step(steps)));
        (digests, validation, losses)
    });
    assert!(runs.windows(2).all(|pair| pair[0] == pair[1]), "ranks disagree: {runs:?}");
    runs.into_iter().next().unwrap()
}

#[test]
fn every_degree_and_sharding_gives_the_same_bits() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let replicated = config(folder.path());
    let expected = quiet(&replicated, 1);
    let losses = quiet_for(&replicated, 1, 8).2;
    assert!(losses[0] > 5.0 && losses[7] < losses[0] - 0.5, "it learns: {losses:?}");
    let sharded = Config { sharding: Sharding::Zero1, ..replicated.clone() };
    for ranks in [2, 3, 4, 7] {
        assert_eq!(quiet(&replicated, ranks), expected, "replicated over {ranks}");
    }
    for ranks in [1, 2, 3, 4, 7] {
        assert_eq!(quiet(&sharded, ranks), expected, "ZeRO-1 over {ranks}");
    }
    for mut config in [replicated, sharded] {
        config.parallelism.bucket_elements = usize::MAX;
        assert_eq!(quiet(&config, 3), expected, "{:?} with all units in a bucket", config.sharding);
    }
}

#[test]
fn a_vote_in_two_stages_gives_the_same_norm_and_loss() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let config = Config { sharding: Sharding::Zero1, ..config(folder.path()) };
    let reports = |ranks| {
        mesh(token(1), ranks, |comm| {
            let mut engine = enter(&config, comm);
            engine.initialize();
            [(); 2].map(|()| step(&mut engine, comm)).map(|step| (step.grad_norm, step.loss))
        })
    };
    assert_eq!(reports(19), reports(1).repeat(19));
}

#[test]
fn recomputation_changes_no_bit() {
    use engine::config::Recompute;
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let keeping = config(folder.path());
    let mut recomputing = keeping.clone();
    recomputing.training.activation_checkpoint = Recompute::Every(1);
    assert_eq!(quiet(&keeping, 1), quiet(&recomputing, 2));
}

#[test]
fn half_precision_has_the_same_bits_at_every_degree() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let exact = config(folder.path());
    let mut half = exact.clone();
    let other = quiet_for(&exact, 1, 8);
    for dtype in [ComputePrecision::Bfloat16, ComputePrecision::Float16] {
        half.training.dtype = dtype;
        let expected = quiet_for(&half, 1, 8);
        assert_eq!(quiet_for(&half, 3, 8), expected);
        assert_ne!(other, expected);
        // The scale of the loss does not show in it.
        let apart = other.2.iter().zip(&expected.2).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
        assert!(apart < 0.05, "{dtype:?}: {apart}");
    }
}

#[test]
fn descent_without_adaptation_learns_too() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut config = config(folder.path());
    config.optimizer = Optimizer {
        name: Algorithm::Sgd,
        lr: 0.5,
        momentum: 0.9,
        weight_decay: 0.0,
        ..Optimizer::default()
    };
    let expected = quiet_for(&config, 1, 8);
    assert!(expected.2[7] < expected.2[0] - 0.5, "{:?}", expected.2);
    config.sharding = Sharding::Zero1;
    assert_eq!(quiet_for(&config, 3, 8), expected);
}
