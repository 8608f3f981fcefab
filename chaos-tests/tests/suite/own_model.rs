//! A model that only a user's program knows: `examples/own-model` trains like any other.

use std::process::Command;

use chaos_tests::harness::{Fault, Random, Run, Setup, elastic, program};

use crate::{LIMIT, quietly, real};

fn own(name: &'static str, nodes: u32, arguments: &[&str]) -> Setup {
    let program = program("own-model");
    let mut all = vec![
        format!("--elastic.worker_bin={}", program.display()),
        "--model.name=parallel".to_owned(),
        "--model.dim=48".to_owned(),
        "--model.n_layers=2".to_owned(),
    ];
    all.extend(arguments.iter().map(ToString::to_string));
    Setup { arguments: all, steps: 16, min_nodes: nodes, micro_batches: 4, ..real(name, nodes) }
}

#[test]
fn traj_1_a_users_own_model_ends_with_the_bits_of_a_quiet_run() {
    let expected = quietly(own("own-quiet", 1, &[]));
    let mut run = Run::start_paced(own("own-kill", 2, &[]));
    run.wait("step 2", LIMIT, |run| (run.step() >= 2).then_some(()));
    let before = run.history().generation();
    run.inject(Fault::Worker, &mut Random::seeded());
    assert_eq!(run.finish(LIMIT), expected);
    assert!(run.history().generation() > before, "the kill made no new generation");
}

#[test]
#[ignore = "campaign: two further jobs"]
fn campaign_traj_1_a_users_own_model_keeps_its_bits_in_shards_and_stages() {
    let expected = quietly(own("own-quiet", 1, &[]));
    let spread = ["--parallelism.sharding=FULL_SHARD", "--parallelism.pipeline_parallel_degree=2"];
    assert_eq!(quietly(own("own-spread", 4, &spread)), expected);
}

#[test]
fn a_program_that_does_not_know_the_model_is_named() {
    let program = program("own-model");
    let refused = |arguments: &[String]| {
        let output = Command::new(elastic()).arg("plan").args(arguments).output();
        let output = output.expect("elastic plan starts");
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let why = refused(&["--model.name=perpendicular".into()]);
    assert!(why.contains("models are llama3, qwen3, gpt2"), "{why}");
    let worker = format!("--elastic.worker_bin={}", program.display());
    let why = refused(&[worker.clone(), "--model.name=perpendicular".into()]);
    assert!(why.contains("own-model does not describe") && why.contains("unknown model"), "{why}");
    let tensor = "--parallelism.tensor_parallel_degree=3".into();
    let why = refused(&[worker, "--model.name=parallel".into(), tensor]);
    assert!(why.contains("3 does not divide the model's 2 key heads"), "{why}");
}
