//! Recovery checkpoints time and rotate themselves, and an interrupted save is repeated (CKPT-3).

use job::activity::Phase;
use layouts::Sharding;
use world::Settings;

use crate::scripted::{SECOND, Script, endless};

/// The recovery checkpoints and the others, according to the job.
fn kept(job: &Script) -> (Vec<u64>, Vec<u64>) {
    let state = job.world.state().expect("a job");
    let steps = state.checkpoints.keys().map(|step| step.0);
    steps.partition(|step| state.is_recovery_checkpoint(job_types::Step(*step)))
}

#[test]
fn ckpt_3_recovery_checkpoints_rotate_and_displace_no_others() {
    let settings =
        Settings { save_every: 40, step_micros: 20 * SECOND, ..endless(2, Sharding::Zero3) };
    let mut job = Script::new(1, settings);
    job.world.enable_recovery_checkpoints();
    let mut saved = Vec::new();
    while job.applied < 100 {
        saved.push(job.checkpoint());
    }
    job.train(2);
    let newest = saved[saved.len() - 2..].to_vec();
    assert!(saved.len() >= 8, "{saved:?}");
    assert_eq!(kept(&job), (newest.clone(), vec![40, 80]), "{saved:?}");
    let ledger = job.world.ledger().expect("a ledger");
    let stored: Vec<u64> = dcp::folder::live(&ledger).into_keys().collect();
    assert_eq!(stored, [vec![40, 80], newest].concat());
}

#[test]
fn ckpt_3_a_save_that_loses_a_writer_is_repeated_after_the_next_step() {
    for seed in [1, 2, 4] {
        let settings =
            Settings { save_every: 10, step_micros: 2 * SECOND, ..endless(4, Sharding::Zero3) };
        let mut job = Script::new(seed, settings);
        job.world.set_phase_length(Phase::Saving, 4 * SECOND);
        job.until(|job| job.applied == 10);
        job.wait(SECOND / 10);
        job.world.destroy(3);
        let saved = job.checkpoint();
        assert!((11..=13).contains(&saved), "seed={seed}: {saved}");
        assert_eq!(kept(&job), (vec![], vec![saved]));
    }
}
