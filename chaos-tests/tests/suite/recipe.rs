//! Muon, parameter groups, z-losses, the spike filter and schedules, in whole jobs.

use std::{path::Path, process::Command, time::Duration};

use actors::breakpoint;
use chaos_tests::harness::{Pacer, elastic};
use job::activity::Phase;

use crate::{
    commands::{Job, assert_says},
    hugging_face::python,
};

#[test]
fn a_recipe_follows_a_plain_pytorch_loop() {
    let scratch = tempfile::tempdir().expect("a folder");
    let said = python("recipe.py", &[&elastic(), scratch.path()]);
    eprint!("{said}");
    ["adamw matches", "muon matches"].iter().for_each(|words| assert_says(&said, words));
}

#[test]
#[ignore = "campaign: the engine's `recipe` loses a rank"]
fn campaign_traj_1_a_whole_recipe_survives_kills_under_full_shard() {
    // The schedules keep changing, whenever the kills come.
    let stages = |value: fn(u64) -> String| {
        Vec::from_iter((0..300).map(|at| format!("{}:{}", 3 * at, value(at)))).join(",")
    };
    let mut job = Job::new(&format!(
        "model = {{ name = 'qwen3_moe', dim = 32, n_layers = 1, moe_inter_dim = 16 }}
         optimizer = {{ name = 'Muon', param_groups = ['tok_* weight_decay=0 lr_scale=2'] }}
         lr_scheduler.total_steps = 1000000
         parallelism.sharding = 'FULL_SHARD'
         elastic.peer_copies = 'on'
         training.global_batch_size = 3
         training.z_loss_coeff = 1e-3
         training.router_z_loss_coeff = 1e-2
         training.spike_sigma = 0.5
         training.spike_window = 4
         training.max_high_loss_steps = 0
         training.batch_size_schedule = '{}'
         training.mixture_schedule = '{}'",
        stages(|at| (1 + at % 3).to_string()),
        stages(|at| format!("1 {}", at % 2)),
    ));
    job.prepare("words", &"the king and a queen said: go. ".repeat(500));
    job.prepare("numbers", &String::from_iter((0..4000).map(|n| format!("{n} "))));
    let flags =
        |steps: u64| format!("--training.dataset_path 1:words,1:numbers --training.steps {steps}");
    let all = ["a", "b", "c"];
    let _pacer =
        Pacer::start(job.path(&breakpoint::name(Phase::Computing)), Duration::from_millis(200));
    let start = |job: &mut Job, node| {
        let mut command = job.command(node, "a", &flags(1_000_000));
        job.spawn(node, command.env(breakpoint::VARIABLE, job.path("")));
    };
    all.into_iter().for_each(|node| start(&mut job, node));
    job.trains(&all);
    for node in ["c", "b"] {
        job.kill(node);
        job.trains(&["a"]);
        start(&mut job, node);
        job.trains(&all);
    }
    // Enough for a spike, however early the job stops.
    let steps = job.stop(&all).max(35) + 5;
    job.run(&["a"], &flags(steps), 0);
    let quiet = format!("{} --dump-folder quiet", flags(steps));
    assert_says(&job.run(&["quiet"], &quiet, 0), "skipped as a spike");
    assert_eq!(job.digest("a"), job.digest("quiet"));

    // DATA-1, by a program that shares no code with the engine.
    let mut replay = Command::new("python3");
    replay.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles/replay.py")).arg("quiet");
    let verdict = replay.current_dir(job.path("")).output().expect("python3 starts");
    assert!(verdict.status.success(), "{verdict:?}");
}
