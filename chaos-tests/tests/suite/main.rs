//! The promises under real faults. `.config/nextest.toml` says which tests may run together.
//!
//! The long ones use the fake trainer, whose run costs no compute; the engine's
//! own are few and short.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod averaging;
mod background;
mod bad_hosts;
mod bad_input;
mod bad_machine;
mod buckets;
mod chaos_command;
mod churn;
mod clocks;
mod commands;
mod corruption;
mod data;
mod data_sources;
mod divergence;
mod doctor;
mod end_of_turn;
mod eras;
mod failing_storage;
mod file_systems;
mod finetune;
mod history;
mod hugging_face;
mod large_model;
mod leader_costs;
mod leftovers;
mod lifecycle;
mod litgpt;
mod logs;
mod many_ranks;
mod membership;
mod networks;
mod open_ended;
mod output;
mod own_model;
mod page;
mod partitions;
mod peers;
mod phases;
mod purges;
mod python;
mod pytorch;
mod real_kills;
mod recipe;
mod record;
mod recovery;
mod released;
mod reruns;
mod restarts;
mod scrape;
mod settings;
mod sleepers;
mod slow;
mod speed;
mod spot;
mod starts;
mod status;
mod stops;
mod stragglers;
mod strangers;
mod tidy;
mod trajectory;
mod unattended;
mod watching;
mod weights;

use std::{sync::OnceLock, time::Duration};

use chaos_tests::harness::{Digests, Run, Setup, program};

/// The longest time for which a job may make no progress.
const LIMIT: Duration = Duration::from_secs(120);

/// For tests that have to wait out a step timeout, as nodes without a quorum do for the others.
const SHORT_STEP_TIMEOUT: &str = "--elastic.step_timeout_s=8";

/// Steps of a run of the fake trainer.
const STEPS: u64 = 400;

/// Steps of a run of the real engine.
const REAL_STEPS: u64 = 60;

/// The fake trainer, with micro-batches of this many milliseconds.
fn fake(name: &'static str, nodes: u32, millis: u64) -> Setup {
    // Beside the programs that speak its protocol; cargo builds it for this suite.
    let program = program("fake-worker");
    Setup {
        name,
        nodes,
        min_nodes: 1,
        steps: STEPS,
        micro_batches: 8,
        seq_len: 64,
        seed: 42,
        checkpoint_interval: 20,
        fake: Some((program, Duration::from_millis(millis))),
        arguments: Vec::new(),
        environment: Vec::new(),
    }
}

/// The real engine with a tiny model.
fn real(name: &'static str, nodes: u32) -> Setup {
    let base = fake(name, nodes, 0);
    Setup { steps: REAL_STEPS, seq_len: 16, checkpoint_interval: 10, fake: None, ..base }
}

/// [`real`] with one micro-batch for each of four nodes, and just enough steps for a few faults.
fn brief(name: &'static str, nodes: u32) -> Setup {
    Setup { steps: 40, micro_batches: 4, ..real(name, nodes) }
}

/// The model of [`real`] with one layer instead of four, for jobs without pipeline stages.
const ONE_LAYER: [&str; 3] = ["--model.dim=32", "--model.hidden_dim=64", "--model.n_layers=1"];

/// [`brief`] with [`ONE_LAYER`].
fn shallow(name: &'static str, nodes: u32) -> Setup {
    Setup { arguments: ONE_LAYER.map(String::from).into(), ..brief(name, nodes) }
}

/// The real engine with a million parameters, where the size of files or the length of a step
/// matters.
fn large(name: &'static str, nodes: u32) -> Setup {
    Setup { steps: 30, arguments: vec!["--model.flavor=byte-1M".into()], ..real(name, nodes) }
}

/// A run without faults.
#[track_caller]
fn quietly(setup: Setup) -> Digests {
    let mut run = Run::start(setup);
    let digests = run.finish(LIMIT);
    eprintln!("{}: {:.1} s, {digests:?}", run.setup.name, run.age());
    digests
}

/// What one undisturbed node computes with the fake trainer.
fn quiet() -> &'static Digests {
    static QUIET: OnceLock<Digests> = OnceLock::new();
    QUIET.get_or_init(|| Run::reference(fake("quiet-1", 1, 0), LIMIT))
}

/// What one undisturbed node computes in a [`brief`] job.
fn quiet_real() -> &'static Digests {
    static QUIET: OnceLock<Digests> = OnceLock::new();
    QUIET.get_or_init(|| Run::reference(brief("real-quiet-1", 1), LIMIT))
}

/// What one undisturbed node computes in a [`shallow`] job.
fn quiet_shallow() -> Digests {
    Run::reference(shallow("real-shallow-quiet", 1), LIMIT)
}

/// One node that saves three checkpoints of 12.6 MB, and computes little else.
fn large_saves(name: &'static str) -> Setup {
    Setup { micro_batches: 1, ..large(name, 1) }
}
