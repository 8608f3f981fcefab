//! Every architecture, and documents that do not see each other, on every kind of mesh.

use engine::{
    Config,
    config::{Parallel, PipelineSchedule, Recompute, Sharding},
    model::{Boundary, Shape, registry},
};

use crate::{
    checkpoint::{load, save},
    degrees::{curve, furthest, with},
    support::{config, dataset},
    trajectory::quiet_for,
};

/// Small ones. The last keeps lines apart.
fn all(plain: &Config) -> [(&'static str, Config); 4] {
    let of = |name, sizes: fn(Shape) -> Shape| {
        let flavor = registry::find(name, "byte-1M").unwrap();
        let model = sizes(Shape { dim: 32, n_layers: 4, ..flavor });
        (name, Config { model, ..plain.clone() })
    };
    let narrow = |shape| Shape { head_dim: Some(8), hidden_dim: Some(64), ..shape };
    let (_, mut lines) = of("qwen3", narrow);
    lines.training.documents = Some(Boundary::After(b'\n'.into()));
    [
        of("llama3", |shape| Shape { multiple_of: 32, enable_weight_tying: true, ..shape }),
        of("qwen3", narrow),
        of("gpt2", |shape| Shape { max_seq_len: Some(40), ..shape }),
        ("documents", lines),
    ]
}

#[test]
fn every_architecture_has_the_bits_of_one_process_on_sharded_stages() {
    check_architectures(|sharding| sharding == Sharding::Zero2);
}

#[test]
#[ignore = "campaign: six further meshes"]
fn campaign_every_architecture_has_the_bits_of_one_process_on_every_mesh() {
    check_architectures(|_| true);
}

fn check_architectures(is_chosen: fn(Sharding) -> bool) {
    // TRAJ-1; tied matrices lie on one rank, in two cuts, or on two stages.
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let one = Parallel::default();
    let (two, chunks) = (Parallel { stages: 2, ..one }, Parallel { stages: 2, chunks: 2, ..one });
    let meshes = [
        (Sharding::Replicated, one, 3),
        (Sharding::Zero1, one, 3),
        (Sharding::Zero2, two, 4),
        (Sharding::Zero3, one, 3),
        (Sharding::Zero3, Parallel { replicas: 2, ..one }, 4),
        (Sharding::Replicated, chunks, 4),
        (Sharding::Zero1, two, 6),
    ];
    for (name, plain) in all(&config(folder.path())) {
        let expected = quiet_for(&plain, 1, 2);
        let losses = quiet_for(&plain, 1, 8).2;
        assert!(losses[7] < losses[0] - 0.3, "{name} learns: {losses:?}");
        for (sharding, mesh, ranks) in meshes.into_iter().filter(|mesh| is_chosen(mesh.0)) {
            let mut config = with(&plain, mesh);
            config.sharding = sharding;
            if mesh.chunks > 1 {
                config.parallelism.schedule = PipelineSchedule::Interleaved;
                config.training.activation_checkpoint = Recompute::Every(2);
            }
            if sharding == Sharding::Zero3 {
                config.training.activation_checkpoint = Recompute::Cheap;
            }
            assert_eq!(quiet_for(&config, ranks, 2), expected, "{name}: {sharding:?} {mesh:?}");
        }
    }
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_every_architecture_is_divided_over_tensors_and_sequences() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 20_000);
    let mut plain = config(folder.path());
    (plain.training.steps, plain.training.global_batch_size) = (10, 4);
    for (name, plain) in all(&plain) {
        let expected = curve(&plain);
        for (context, tensor) in [(1, 2), (2, 1), (2, 2)] {
            let divided = with(&plain, Parallel { context, tensor, ..Parallel::default() });
            let found = curve(&divided);
            let loss = furthest(&found, &expected, |(loss, _)| *loss);
            let norm = furthest(&found, &expected, |(_, norm)| *norm);
            println!("{name} cp {context} tp {tensor}: loss {loss:.1e}, gradient norm {norm:.1e}");
            assert!(loss < 1e-5 && norm < 1e-4, "{name} {context} {tensor}: {loss} {norm}");
            if (context, tensor) == (1, 2) {
                // What is gathered again has the same bits.
                let mut again = divided.clone();
                again.training.activation_checkpoint = Recompute::Cheap;
                assert_eq!(curve(&again), found, "{name}");
            }
        }
        // CKPT-2, and tied matrices under both degrees and on two stages.
        let mesh = Parallel { stages: 2, context: 2, tensor: 2, ..Parallel::default() };
        let (spread, stage) = (with(&plain, mesh), folder.path().join(name));
        let saved = save(&spread, 8, 2, &stage);
        assert_eq!(load(&plain, 1, &stage).1, saved, "{name}");
    }
}
