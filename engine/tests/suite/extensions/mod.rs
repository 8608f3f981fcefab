//! LoRA, float8 and experts with every kind of parallelism, through a lost rank and a checkpoint.

pub(crate) mod cases;

use std::path::Path;

use engine::{
    Config, Engine,
    config::{PipelineSchedule, Recompute, Sharding},
    model::Boundary,
};
use job_types::Step;
use layouts::model::{BaseFormat, Extensions, Float8Recipe, Local};
use settings::schema::{Algorithm, ComputePrecision, Reshard};

use crate::{
    checkpoint,
    loopback::mesh,
    resilience::{self, Layout, generation, seal, train},
    support::{deadline, place, step, token},
};

/// A change of a configuration.
type Change = fn(&mut Config);

pub(crate) fn configure(folder: &Path, layout: Layout, extensions: &Extensions) -> Config {
    let mut config = resilience::configure(folder, layout);
    (config.extensions, config.sdc_check_interval) = (extensions.clone(), 2);
    (config.model.n_heads, config.model.n_kv_heads, config.model.head_dim) = (4, 4, Some(8));
    (
        config.training.seq_len,
        config.training.local_batch_size,
        config.training.global_batch_size,
    ) = (16, 2, 6);
    config.parallelism.reshard_after_forward = Reshard::Always;
    config
}

pub(crate) fn engines(config: &Config, count: usize) -> Vec<Engine> {
    (0..count).map(|_| Engine::new(config.clone()).unwrap()).collect()
}

pub(crate) fn save(engines: &mut [Engine], folder: &Path) {
    let write = |(engine, rank): (&mut Engine, u32)| {
        engine.snapshot(&mut None).unwrap().write(folder, rank).unwrap()
    };
    dcp::write_metadata(folder, &Vec::from_iter(engines.iter_mut().zip(0..).map(write))).unwrap();
}

fn check_trajectory(extensions: &Extensions) {
    let meshes = [
        ((Sharding::Zero3, [1, 1, 1, 0], 3), 2, ComputePrecision::Bfloat16, Recompute::Cheap),
        ((Sharding::Zero1, [2, 1, 1, 0], 4), 4, ComputePrecision::Float32, Recompute::Never),
        ((Sharding::Zero3, [2, 1, 2, 0], 4), 8, ComputePrecision::Float32, Recompute::Every(1)),
    ];
    check_meshes(extensions, &meshes, |_| ());
}

/// Each mesh trains, loses a rank, continues on so many and saves. The smallest one finishes.
fn check_meshes(
    extensions: &Extensions,
    meshes: &[(Layout, usize, ComputePrecision, Recompute)],
    change: Change,
) {
    for &(layout, after, dtype, recompute) in meshes {
        eprintln!("{layout:?}, {extensions:?}");
        let (folder, [_, context, tensor, _]) = (tempfile::tempdir().unwrap(), layout.1);
        let fewest = (context * tensor) as usize;
        let mut smallest = configure(
            folder.path(),
            (Sharding::Replicated, [1, context, tensor, 0], fewest),
            extensions,
        );
        let mut config = configure(folder.path(), layout, extensions);
        [&mut smallest, &mut config].into_iter().for_each(change);
        (smallest.training.dtype, config.training.dtype) = (dtype, dtype);
        config.training.activation_checkpoint = recompute;
        config.parallelism.schedule = PipelineSchedule::ZeroBubble;

        let mut ranks =
            generation(&config, layout.2, engines(&config, layout.2), |engine, comm| {
                train(engine, comm, Step(2))
            });
        let loss = engine::last_loss(&ranks.remove(1)).unwrap();
        let (sources, receivers) = seal(&ranks, after);
        ranks.extend(engines(&config, receivers.len()));
        let mut ranks = generation(&config, after, ranks, |engine, comm| {
            engine.sync(comm, &sources, &receivers, deadline()).unwrap();
            assert_eq!(engine::last_loss(engine), Some(loss));
            train(engine, comm, Step(3));
        });
        let saved = folder.path().join("saved");
        save(&mut ranks, &saved);
        let [quiet, resumed] = [false, true].map(|resumes| {
            mesh(token(1), fewest, |comm| {
                let mut engine = engines(&smallest, 1).remove(0);
                place(&mut engine, comm);
                if resumes {
                    assert_eq!(engine.load(&saved).unwrap(), Step(3));
                }
                train(&mut engine, comm, Step(4));
                engine.digests(comm, deadline()).unwrap()
            })
        });
        assert_eq!(quiet, resumed);
    }
}

/// FSDP with these degrees of context and tensor parallelism.
pub(crate) fn team([context, tensor]: [u32; 2]) -> Layout {
    (Sharding::Zero3, [1, context, tensor, 0], (context * tensor) as usize)
}

/// The losses and gradient norms of the first steps.
pub(crate) fn first_steps(config: &Config) -> Vec<f64> {
    steps_of(config, 3)
}

fn steps_of(config: &Config, steps: usize) -> Vec<f64> {
    let mut all = mesh(token(1), config.parallelism.mesh.team() as usize, |comm| {
        let mut engine = engines(config, 1).remove(0);
        place(&mut engine, comm);
        engine.initialize();
        (0..steps)
            .map(|_| step(&mut engine, comm))
            .flat_map(|report| [f64::from(report.loss), report.grad_norm])
            .collect()
    });
    all.remove(0)
}

#[test]
fn traj_1_lora() {
    check_trajectory(&cases::lora(Extensions::default(), BaseFormat::Nf4));
    // Each CP rank has its own dropout masks, and draws the same ones when it recomputes.
    let mesh =
        ((Sharding::Zero3, [1, 2, 1, 0], 4), 2, ComputePrecision::Float32, Recompute::Every(1));
    let plain = cases::lora(Extensions::default(), BaseFormat::Plain);
    check_meshes(&plain, &[mesh], |_| ());
}

#[test]
fn traj_1_float8() {
    check_trajectory(&cases::float8(Float8Recipe::Tensorwise, true));
}

#[test]
fn traj_1_experts() {
    check_trajectory(&cases::deepseek(true));
}

#[test]
#[ignore = "campaign: further variants"]
fn campaign_traj_1_other_adapters_float8_recipes_and_experts() {
    let variants = [
        cases::lora(Extensions::default(), BaseFormat::Plain),
        cases::lora(cases::deepseek(true), BaseFormat::Nf4Double),
        cases::float8(Float8Recipe::Rowwise, true),
        cases::deepseek(false),
        cases::gpt_oss(),
        cases::llama4(),
    ];
    variants.iter().for_each(check_trajectory);
}

/// Expert parallelism over TP groups of two ranks. The auxiliary loss is per rank, so it is off.
fn in_pairs(mut extensions: Extensions) -> Extensions {
    let moe = extensions.moe.as_mut().unwrap();
    (moe.expert_parallel, moe.tensor_parallel, moe.aux_loss_coeff) = (true, 2, 0.0);
    extensions
}

fn tie_odd_vocabulary(config: &mut Config) {
    (config.model.vocab_size, config.model.enable_weight_tying) = (257, true);
}

/// Plain, with Muon, with adapters, and with trained token rows.
fn expert_parallel_pairs() -> [(Extensions, Change); 4] {
    let tie: Change = tie_odd_vocabulary;
    let muon: Change = |config| {
        tie_odd_vocabulary(config);
        config.optimizer.name = Algorithm::Muon;
    };
    let mut lora = cases::lora(in_pairs(cases::gpt_oss()), BaseFormat::Plain);
    let mut rows = lora.clone();
    lora.lora.as_mut().unwrap().target_modules.splice(2.., ["output".into()]);
    rows.lora.as_mut().unwrap().target_modules.truncate(2);
    rows.lora.as_mut().unwrap().tokens = vec![0, 128, 129, 256];
    [
        (in_pairs(cases::deepseek(true)), tie),
        (in_pairs(cases::llama4()), muon),
        (lora, tie),
        (rows, tie),
    ]
}

#[test]
fn traj_1_expert_parallelism_over_tensor_parallel_groups() {
    let [_, _, (lora, change), _] = expert_parallel_pairs();
    let mesh =
        ((Sharding::Zero3, [1, 1, 4, 0], 8), 8, ComputePrecision::Float32, Recompute::Every(1));
    check_meshes(&lora, &[mesh], change);
}

#[test]
#[ignore = "campaign: meshes of up to 16 ranks"]
fn campaign_traj_1_expert_parallelism_over_more_tensor_parallel_groups() {
    let [plain, muon, ..] = expert_parallel_pairs();
    for ((extensions, change), mesh) in [
        (
            &plain,
            ((Sharding::Zero3, [1, 1, 4, 0], 12), 8, ComputePrecision::Bfloat16, Recompute::Cheap),
        ),
        (
            &plain,
            ((Sharding::Zero1, [2, 1, 4, 0], 8), 16, ComputePrecision::Float32, Recompute::Never),
        ),
        (
            &muon,
            ((Sharding::Zero3, [1, 2, 4, 0], 8), 16, ComputePrecision::Float32, Recompute::Never),
        ),
    ] {
        check_meshes(extensions, &[mesh], *change);
    }
}

#[test]
fn expert_parallelism_over_tensor_parallel_groups_changes_only_the_rounding() {
    let folder = tempfile::tempdir().unwrap();
    for ((mut extensions, change), tolerance) in
        expert_parallel_pairs().into_iter().zip([1e-4, 1e-3, 1e-4, 1e-4])
    {
        extensions.lora.iter_mut().for_each(|lora| lora.dropout = 0.0);
        let [one, many] = [1, 4].map(|ranks| {
            let mut config = configure(folder.path(), team([1, ranks]), &extensions);
            change(&mut config);
            first_steps(&config)
        });
        assert!(is_close(&one, &many, tolerance), "{one:?} and {many:?} with {extensions:?}");
    }
}

/// Without FSDP every rank of an expert-parallel group has the whole dense state.
#[test]
fn dense_shards_divide_the_state_and_change_no_bit() {
    let folder = tempfile::tempdir().unwrap();
    let mut float8 = cases::deepseek(true);
    float8.float8 = cases::float8(Float8Recipe::Tensorwise, true).float8;
    for (extensions, context) in [(cases::deepseek(true), 1), (float8, 2)] {
        let run = |sharding, shards, pipelines| {
            let ranks = 2 * context as usize * pipelines;
            let mut config =
                configure(folder.path(), (sharding, [1, context, 2, shards], ranks), &extensions);
            (config.model.enable_weight_tying, config.training.dtype) =
                (true, ComputePrecision::Bfloat16);
            let all = mesh(token(1), ranks, |comm| {
                let mut engine = engines(&config, 1).remove(0);
                place(&mut engine, comm);
                engine.initialize();
                let norms = [(); 2].map(|()| step(&mut engine, comm).grad_norm);
                let loss = engine.evaluate(comm, Some(2), &|| false, deadline()).unwrap();
                let digests = engine.digests(comm, deadline()).unwrap();
                let sums = engine.checksums(comm, &|| false, deadline()).unwrap();
                (engine.shard_elements(), (norms, loss, digests, sums))
            });
            (all.iter().map(|(held, _)| held).sum::<usize>(), all[0].1)
        };
        let (replicated, expected) = run(Sharding::Zero1, 0, 1);
        let (held, results) = run(Sharding::Zero3, 0, 1);
        assert!(held < replicated, "{held} of {replicated} elements");
        assert_eq!(results, expected);
        assert_eq!(run(Sharding::Zero2, 0, 2), (held, expected));
        assert_eq!(run(Sharding::Zero3, 1, 2), (2 * held, expected));
    }
}

#[test]
fn tensor_expert_and_context_parallelism_change_only_the_rounding() {
    let folder = tempfile::tempdir().unwrap();
    // Dropout masks and the auxiliary loss are per rank.
    let (mut lora, mut gpt_oss) =
        (cases::lora(Extensions::default(), BaseFormat::Plain), cases::gpt_oss());
    lora.lora.as_mut().unwrap().dropout = 0.0;
    gpt_oss.moe.as_mut().unwrap().aux_loss_coeff = 0.0;
    for (extensions, context, tolerance) in [
        (lora, 2, 1e-4),
        (cases::deepseek(false), 2, 1e-4),
        (cases::deepseek(true), 2, 1e-4),
        (gpt_oss, 2, 1e-4),
        (cases::llama4(), 2, 1e-4),
        (cases::float8(Float8Recipe::Tensorwise, true), 1, 1e-3),
        (cases::float8(Float8Recipe::Rowwise, true), 1, 1e-3),
    ] {
        let [one, many] = [[1, 1], [context, 2]]
            .map(|degrees| first_steps(&configure(folder.path(), team(degrees), &extensions)));
        assert!(is_close(&one, &many, tolerance), "{one:?} and {many:?} with {extensions:?}");
    }
}

pub(crate) fn is_close(one: &[f64], many: &[f64], tolerance: f64) -> bool {
    one.iter().zip(many).all(|(one, many)| (many / one - 1.0).abs() < tolerance)
}

#[test]
fn local_attention_is_the_same_under_context_parallelism() {
    let folder = tempfile::tempdir().unwrap();
    let lines = Some(Boundary::After(b'\n'.into()));
    for (local, documents, context, seq_len) in [
        (Local::Window(2), None, 4, 16),
        (Local::Window(11), lines, 3, 48),
        (Local::Chunks(7), lines, 2, 48),
        // Several blocks of queries in a chunk of the sequence.
        (Local::Window(40), None, 2, 4104),
    ] {
        let mut extensions = Extensions::default();
        extensions.attention.local = Some((local, [0, 1].into()));
        let run = |context, rotates| {
            let mut config = configure(folder.path(), team([context, 1]), &extensions);
            (config.training.seq_len, config.training.documents) = (seq_len, documents);
            let (batch, steps) = if seq_len > 1000 { (1, 1) } else { (2, 3) };
            (config.training.local_batch_size, config.training.global_batch_size) = (batch, batch);
            config.model.n_kv_heads = 2;
            config.parallelism.rotates_context = rotates;
            steps_of(&config, steps)
        };
        let (one, many) = (run(1, false), run(context, false));
        assert!(is_close(&one, &many, 1e-5), "{one:?} and {many:?} with {local:?}");
        assert_eq!(run(context, true), many);
    }
}

#[test]
fn lora_starts_from_the_base_model_and_saves_only_adapters() {
    let folder = tempfile::tempdir().unwrap();
    let full = configure(folder.path(), team([1, 1]), &Extensions::default());
    let [base, saved] = ["base", "saved"].map(|name| folder.path().join(name));
    checkpoint::save(&full, 3, 0, &base);
    let extensions = cases::lora(Extensions::default(), BaseFormat::Plain);
    let config = Config { extensions, base_weights: Some(base), ..full.clone() };
    assert_eq!(first_steps(&full)[0], first_steps(&config)[0]);
    let mut ranks =
        generation(&config, 2, engines(&config, 2), |engine, comm| train(engine, comm, Step(1)));
    save(&mut ranks, &saved);
    let saved = dcp::Checkpoint::open(&saved).unwrap();
    assert_eq!(saved.tensor("layers.1.attention.wq.lora_A.weight").unwrap().shape, [4, 32]);
    assert!(saved.tensor("layers.1.attention.wq.weight").is_none());
}
