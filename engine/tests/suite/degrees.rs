//! Degrees that change the arithmetic: their loss and gradients are those of one
//! process but for rounding, and state moves between them through checkpoints (CKPT-2).

use std::path::Path;

use dcp::{Checkpoint, Region};
use engine::{
    Config,
    config::{Parallel, Parallelism, Sharding},
};
use job_types::Step;
use settings::schema::ComputePrecision;

use crate::{
    checkpoint::{load, save},
    loopback::{floats, mesh},
    support::{config, dataset, enter, step, token},
    trajectory::quiet_for,
};

/// The configuration with other degrees.
pub(crate) fn with(plain: &Config, mesh: Parallel) -> Config {
    let mesh = Parallel { layers: plain.model.n_layers as u32, ..mesh };
    let parallelism = Parallelism { mesh, ..plain.parallelism.clone() };
    Config { parallelism, ..plain.clone() }
}

fn degrees() -> [Parallel; 5] {
    [(1, 2), (1, 4), (2, 1), (4, 1), (2, 2)].map(|(context, tensor)| Parallel {
        context,
        tensor,
        ..Parallel::default()
    })
}

/// Losses and gradient norms of all steps.
pub(crate) fn curve(config: &Config) -> Vec<(f64, f64)> {
    let ranks = config.parallelism.mesh.team() as usize;
    let curves = mesh(token(1), ranks, |comm| {
        let mut engine = enter(config, comm);
        engine.initialize();
        let mut next = || {
            let report = step(&mut engine, comm);
            (f64::from(report.loss), report.grad_norm)
        };
        (0..config.training.steps).map(|_| next()).collect::<Vec<_>>()
    });
    assert!(curves.windows(2).all(|pair| pair[0] == pair[1]), "ranks disagree");
    curves.into_iter().next().unwrap()
}

pub(crate) fn furthest(a: &[(f64, f64)], b: &[(f64, f64)], of: impl Fn(&(f64, f64)) -> f64) -> f64 {
    let relative = |(a, b)| (of(a) / of(b) - 1.0).abs();
    a.iter().zip(b).map(relative).fold(0.0, f64::max)
}

#[test]
fn losses_are_those_of_one_process() {
    check_losses(6);
}

#[test]
#[ignore = "campaign: more steps"]
fn campaign_twenty_losses_are_those_of_one_process() {
    check_losses(20);
}

fn check_losses(steps: u64) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    (plain.training.steps, plain.training.global_batch_size) = (steps, 2);
    let expected = curve(&plain);
    for degree in degrees() {
        let mut config = with(&plain, degree);
        // Only tensor parallelism divides the logits.
        for whole_logits in [false, true].into_iter().filter(|whole| !whole || degree.tensor > 1) {
            config.parallelism.disable_loss_parallel = whole_logits;
            let curve = curve(&config);
            let loss = furthest(&curve, &expected, |(loss, _)| *loss);
            let norm = furthest(&curve, &expected, |(_, norm)| *norm);
            println!("{degree:?}: loss {loss:.1e}, gradient norm {norm:.1e}");
            assert!(loss < 1e-5 && norm < 1e-4, "{degree:?}: {loss} {norm}");
        }
    }
}

#[test]
fn keys_that_are_handed_round_have_the_bits_of_those_that_are_gathered() {
    // TRAJ-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    plain.training.steps = 3;
    for context in [2, 4] {
        let mut config = with(&plain, Parallel { context, ..Parallel::default() });
        let gathered = curve(&config);
        config.parallelism.rotates_context = true;
        assert_eq!(curve(&config), gathered, "{context}");
    }
}

#[test]
#[ignore = "campaign: the same degrees run in float32"]
fn campaign_half_precision_is_divided_too() {
    // TRAJ-1
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    (plain.training.dtype, plain.training.global_batch_size) = (ComputePrecision::Bfloat16, 6);
    let one = quiet_for(&plain, 1, 8);
    let both = with(&plain, Parallel { context: 2, tensor: 2, ..Parallel::default() });
    let divided = quiet_for(&both, 4, 8);
    assert!((divided.1 / one.1 - 1.0).abs() < 0.02, "{} {}", divided.1, one.1);
    assert_eq!(quiet_for(&Config { sharding: Sharding::Zero3, ..both }, 8, 8), divided);
}

/// The first moments after one step: a tenth of the clipped gradient.
fn gradients(folder: &Path) -> Vec<(String, Vec<f32>)> {
    let checkpoint = Checkpoint::open(folder).unwrap();
    let moments = checkpoint.tensors().filter(|tensor| tensor.fqn.ends_with(".exp_avg"));
    let read = |fqn: &str, shape: &[u64]| {
        let mut bytes = vec![0; 4 * shape.iter().product::<u64>() as usize];
        checkpoint.read(fqn, &Region::whole(shape), &mut bytes).unwrap();
        floats(&bytes)
    };
    moments.map(|tensor| (tensor.fqn.to_owned(), read(tensor.fqn, tensor.shape))).collect()
}

#[test]
fn every_gradient_is_that_of_one_process() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let plain = config(folder.path());
    save(&plain, 1, 1, &folder.path().join("one"));
    let expected = gradients(&folder.path().join("one"));
    assert_eq!(expected.len(), plain.model.outline().unwrap().parameters().len());
    for (number, degree) in degrees().into_iter().enumerate() {
        let config = with(&plain, degree);
        let stage = folder.path().join(number.to_string());
        save(&config, degree.team() as usize, 1, &stage);
        for ((name, gradient), (_, expected)) in gradients(&stage).iter().zip(&expected) {
            let norm = |values: &mut dyn Iterator<Item = f32>| {
                values.map(|value| f64::from(value).powi(2)).sum::<f64>().sqrt()
            };
            let difference = norm(&mut gradient.iter().zip(expected).map(|(a, b)| a - b));
            let relative = difference / norm(&mut expected.iter().copied());
            assert!(relative < 1e-4, "{degree:?} {name}: {relative}");
        }
    }
}

#[test]
fn a_vocabulary_that_the_ranks_do_not_divide_changes_only_the_rounding() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    (plain.model.vocab_size, plain.model.enable_weight_tying) = (257, true);
    plain.training.steps = 3;
    let expected = curve(&plain);
    let mut config = with(&plain, Parallel { tensor: 4, ..Parallel::default() });
    for whole_logits in [true, false] {
        config.parallelism.disable_loss_parallel = whole_logits;
        let curve = curve(&config);
        let loss = furthest(&curve, &expected, |(loss, _)| *loss);
        let norm = furthest(&curve, &expected, |(_, norm)| *norm);
        assert!(loss < 1e-5 && norm < 1e-4, "{loss} {norm}");
    }
    let saved = folder.path().join("saved");
    let digests = save(&Config { sharding: Sharding::Zero3, ..config.clone() }, 12, 2, &saved);
    assert_eq!(save(&config, 4, 2, &folder.path().join("replicated")), digests);
    let checkpoint = Checkpoint::open(&saved).unwrap();
    assert_eq!(checkpoint.tensor("tok_embeddings.weight").unwrap().shape, [257, 32]);
    assert_eq!(load(&plain, 1, &saved), (Step(2), digests));
}

#[test]
fn a_checkpoint_of_any_degree_loads_at_any_other() {
    // CKPT-2
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    plain.training.global_batch_size = 4;
    let mut all = vec![(plain.clone(), 1)];
    for degree in degrees() {
        let sharded = Config { sharding: Sharding::Zero3, ..with(&plain, degree) };
        all.push((sharded, 2 * degree.team() as usize));
        let stages = Parallel { stages: 2, ..degree };
        all.push((with(&plain, stages), 2 * degree.team() as usize));
    }
    for (number, (saver, ranks)) in all.iter().enumerate() {
        let stage = folder.path().join(number.to_string());
        let expected = save(saver, *ranks, 1, &stage);
        Checkpoint::open(&stage).unwrap().verify().unwrap();
        for (loader, ranks) in [&all[0], &all[(number + 4) % all.len()]] {
            assert_eq!(load(loader, *ranks, &stage), (Step(1), expected), "{loader:?}");
        }
    }
}
