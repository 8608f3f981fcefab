//! Mixtures of experts through the shipped programs.

use chaos_tests::harness::{Run, Setup, send};
use nix::sys::signal::Signal::SIGKILL;

use crate::{
    LIMIT,
    open_ended::{ask, setup, trains},
    real,
};

/// The families with experts, and their debug flavors.
pub(super) const FAMILIES: [(&str, &str); 5] = [
    ("mixtral", "debugmodel"),
    ("qwen3_moe", "debugmodel_moe"),
    ("deepseek_v3", "debugmodel"),
    ("llama4", "debugmodel"),
    ("gpt_oss", "debugmodel"),
];

#[test]
#[ignore = "campaign: the engine's `extensions` reshards experts"]
fn campaign_traj_1_experts_are_resharded_after_a_kill_in_the_engine() {
    let flags = "--model.name=deepseek_v3 --model.dim=32 --model.n_layers=2 \
                 --model.aux_loss_coeff=0.01 --parallelism.expert_parallel_degree=2 \
                 --parallelism.sharding=FULL_SHARD";
    let mut run = Run::start_paced(setup("experts", 4, &Vec::from_iter(flags.split_whitespace())));
    let (generation, mesh) = trains(&mut run, 0, 4);
    run.settle_voters();
    assert!(send(run.agent(&mesh[1]), SIGKILL));
    let (generation, mesh) = trains(&mut run, generation, 4);
    // One expert-parallel group takes over the shards of the other.
    ask(&run, &["drain", &mesh[3]]);
    trains(&mut run, generation, 2);
    assert_eq!(run.history().tiers().last(), Some(&"live"), "{}", run.report());
    ask(&run, &["stop"]);
    run.end(LIMIT);

    // `Run::reference` expects one sequence in a micro-batch, and a group has two.
    let steps = run.history().steps.iter().map(|line| line.step).max().unwrap_or(0) + 1;
    run.setup = Setup { steps, nodes: 2, ..run.setup.clone() };
    run.launch();
    let digests = |mut run: Run| {
        assert!(run.end(LIMIT).success(), "{}", run.report());
        let summary = run.summary();
        summary.state_sha256.zip(summary.loss_sha256).expect("a finished run has digests")
    };
    let quiet = run.setup.clone();
    assert_eq!(digests(run), digests(Run::start(quiet)));
}

#[test]
#[ignore = "trains 316 million parameters"]
fn campaign_the_debug_flavors_learn() {
    for (name, flavor) in FAMILIES {
        let flags = format!(
            "--model.name={name} --model.flavor={flavor} --checkpoint.enable=false \
             --lr_scheduler.warmup_steps=1 --optimizer.lr=3e-3 --elastic.final_digest=checksum"
        );
        let arguments = flags.split_whitespace().map(String::from).collect();
        let mut run = Run::start(Setup {
            steps: 6,
            micro_batches: 1,
            seq_len: 64,
            arguments,
            ..real("moe-debug", 1)
        });
        assert!(run.end(LIMIT).success(), "{}", run.report());
        let losses: Vec<_> = run.history().steps.iter().map(|line| line.loss).collect();
        assert!(losses[5] < losses[0] - 1.0, "{name}: {losses:?}");
    }
}
