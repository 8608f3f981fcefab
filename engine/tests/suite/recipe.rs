//! Muon, parameter groups, z-losses, the spike filter and schedules, on every kind of mesh.

use std::{collections::BTreeSet, fs, path::Path};

use engine::{
    Config, Engine,
    config::{PipelineSchedule, Sharding, Spikes},
};
use job_types::Step;
use layouts::model::Extensions;
use settings::schema::{Algorithm, ComputePrecision};

use crate::{
    extensions::{cases, configure, engines, first_steps, save, team},
    loopback::mesh,
    resilience::{Layout, generation, seal, train},
    support::{dataset, deadline, place, step, token},
};

fn recipe(folder: &Path, layout: Layout, extensions: &Extensions) -> Config {
    let mut config = configure(folder, layout, extensions);
    (config.z_loss, config.router_z_loss) = (0.01, 0.01);
    config.optimizer.name = Algorithm::Muon;
    config.optimizer.param_groups.0 =
        ["tok_* weight_decay=0 lr_scale=2", "*.1.*wo.weight muon=false"].map(String::from).into();
    config.batch_sizes = vec![(0, 2), (1, 4), (2, 6), (4, 2)];
    config.mixtures = vec![(0, vec![1.0, 0.0]), (2, vec![1.0, 2.0]), (5, vec![0.0, 1.0])];
    // So tight that it skips ordinary steps.
    config.spikes = Spikes::new(Some(0.01), 4, 50);
    config
}

/// The recipe over two datasets.
fn mixed(folder: &Path, layout: Layout, extensions: &Extensions) -> Config {
    let second = folder.join("second");
    fs::create_dir_all(&second).unwrap();
    dataset(&second, 4000);
    let dataset = format!("1:{},1:{}", folder.display(), second.display()).into();
    Config { dataset, ..recipe(folder, layout, extensions) }
}

/// Each mesh trains, loses a rank, continues on `after` ranks and saves. The smallest one finishes.
#[test]
fn traj_1_a_whole_recipe_survives_a_lost_rank_and_a_checkpoint() {
    use Sharding::{Replicated, Zero1, Zero2, Zero3};
    for (layout, after, dtype, extensions) in [
        ((Zero3, [1, 1, 1, 0], 3), 2, ComputePrecision::Float16, Extensions::default()),
        ((Zero3, [1, 1, 1, 2], 4), 6, ComputePrecision::Bfloat16, cases::gpt_oss()),
        ((Zero1, [2, 1, 1, 0], 4), 4, ComputePrecision::Float32, Extensions::default()),
        ((Zero2, [1, 2, 1, 0], 4), 4, ComputePrecision::Float32, Extensions::default()),
        ((Replicated, [1, 1, 2, 0], 4), 4, ComputePrecision::Float32, cases::deepseek(false)),
        ((Zero3, [2, 1, 2, 0], 8), 8, ComputePrecision::Float32, cases::deepseek(true)),
    ] {
        eprintln!("{layout:?}");
        let folder = tempfile::tempdir().unwrap();
        let ([_, context, tensor, _], saved) = (layout.1, folder.path().join("saved"));
        let fewest = (context * tensor) as usize;
        let [smallest, config] =
            [(Replicated, [1, context, tensor, 0], fewest), layout].map(|of| {
                let mut config = mixed(folder.path(), of, &extensions);
                (config.training.dtype, config.model.enable_weight_tying) = (dtype, true);
                config.parallelism.schedule = PipelineSchedule::ZeroBubble;
                config
            });
        let ranks = engines(&config, layout.2);
        let mut ranks = generation(&config, layout.2, ranks, |of, comm| train(of, comm, Step(2)));
        ranks.remove(1);
        let (sources, receivers) = seal(&ranks, after);
        ranks.extend(engines(&config, receivers.len()));
        let mut ranks = generation(&config, after, ranks, |engine, comm| {
            engine.sync(comm, &sources, &receivers, deadline()).unwrap();
            train(engine, comm, Step(5));
        });
        save(&mut ranks, &saved);
        let [quiet, resumed] = [false, true].map(|resumes| {
            mesh(token(1), fewest, |comm| {
                let mut engine = engines(&smallest, 1).remove(0);
                place(&mut engine, comm);
                if resumes {
                    assert_eq!(engine.load(&saved).unwrap(), Step(5));
                }
                train(&mut engine, comm, Step(7));
                (engine.digests(comm, deadline()).unwrap(), engine.progress().unwrap().updates)
            })
        });
        assert_eq!(quiet, resumed);
        assert!((2..7).contains(&quiet[0].1), "{} updates", quiet[0].1);
    }
}

/// A matrix that was put together wrongly from the ranks' parts would still have equal bits.
#[test]
fn tensor_expert_and_context_parallelism_change_only_the_rounding_of_a_recipe() {
    let folder = tempfile::tempdir().unwrap();
    for extensions in [Extensions::default(), cases::deepseek(false), cases::deepseek(true)] {
        let [one, many] = [[1, 1], [2, 2]].map(|degrees| {
            let mut config = recipe(folder.path(), team(degrees), &extensions);
            (config.mixtures, config.spikes) = Default::default();
            (config.z_loss, config.router_z_loss) = (0.1, 0.5);
            first_steps(&config)
        });
        let apart = Vec::from_iter(one.iter().zip(&many).map(|(a, b)| (b / a - 1.0).abs()));
        assert!(apart[1] < 1e-5 && apart.iter().all(|x| *x < 2e-3), "{one:?} and {many:?}");
    }
}

#[test]
fn data_1_schedules_change_batch_and_mixture_and_repeat_no_sample() {
    let folder = tempfile::tempdir().unwrap();
    let config =
        mixed(folder.path(), (Sharding::Replicated, [1, 1, 1, 0], 1), &Extensions::default());
    let ledger = folder.path().join("ledger.jsonl");
    let tokens = mesh(token(1), 1, |comm| {
        let mut engine = Engine::new(config.clone()).unwrap();
        engine.keep_ledger(&ledger).unwrap();
        place(&mut engine, comm);
        engine.initialize();
        [(); 7].map(|()| step(&mut engine, comm).tokens / 16)
    });
    assert_eq!(tokens, [[2, 4, 6, 6, 2, 2, 2]]);
    let (mut seen, mut of_second) = (BTreeSet::new(), [0; 7]);
    for line in fs::read_to_string(&ledger).unwrap().lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        for sample in line["samples"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()) {
            assert!(seen.insert(sample), "sample {sample} is read twice");
            // The first dataset has the samples before this one.
            of_second[line["step"].as_u64().unwrap() as usize] += u32::from(sample >= 19_999 / 16);
        }
    }
    assert_eq!((seen.len(), of_second), (24, [0, 0, 4, 4, 1, 2, 2]));
}
