//! The engine's device options on the CPU. `chaos-tests/gpu` tests them on GPUs.

use engine::{
    Config, Engine,
    config::{Parallel, Reduction, Sharding},
};

use crate::{
    loopback::mesh,
    support::{config, dataset, place, step, token},
};

#[test]
fn fast_reduction_gives_the_same_gradient_up_to_rounding() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let norms = |reduction, sharding, shards, context, ranks| {
        let mut config = Config { sharding, reduction, ..config(folder.path()) };
        config.parallelism.mesh = Parallel { layers: 2, shards, context, ..Parallel::default() };
        mesh(token(1), ranks, |comm| {
            let mut engine = Engine::new(config.clone()).unwrap();
            place(&mut engine, comm);
            engine.initialize();
            [(); 3].map(|()| step(&mut engine, comm).grad_norm)
        })[0]
    };
    let expected = norms(Reduction::Ordered, Sharding::Replicated, 0, 1, 1);
    // Five micro-batches: unequal shares, short waves, and ranks without any.
    for case @ (sharding, shards, context, ranks) in [
        (Sharding::Replicated, 0, 1, 2),
        (Sharding::Replicated, 0, 1, 6),
        (Sharding::Zero1, 0, 2, 4),
        (Sharding::Zero2, 0, 2, 4),
        (Sharding::Zero3, 0, 1, 3),
        (Sharding::Zero3, 3, 1, 6),
    ] {
        let fast = norms(Reduction::Fast, sharding, shards, context, ranks);
        assert_ne!(fast, expected, "{case:?} adds in tree order");
        let close =
            fast.iter().zip(expected).all(|(fast, exact)| (fast / exact - 1.0).abs() < 1e-4);
        assert!(close, "{case:?}: {fast:?} instead of {expected:?}");
    }
}

#[test]
fn a_state_beyond_the_address_space_is_an_error() {
    let mut config = config(std::path::Path::new("unused"));
    (config.model.dim, config.model.vocab_size) = (1 << 16, 1 << 30);
    let mut engine = Engine::new(config).unwrap();
    let error = engine.try_initialize().unwrap_err();
    assert!(error.is_out_of_memory(), "{error}");
    assert_eq!(engine.position(), None);
}
