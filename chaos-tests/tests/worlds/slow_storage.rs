//! Saves that follow each other faster than the leader completes them (LG-2).

use dcp::folder::{Record, live};
use job::activity::Phase;
use layouts::Sharding;
use world::{Micros, Settings};

use crate::scripted::{SECOND, Script, endless};

fn recorded(job: &Script) -> Vec<u64> {
    let step = |(_, record)| match record {
        Record::Commit(commit) => Some(commit.step),
        _ => None,
    };
    job.world.ledger().expect("a ledger").into_iter().filter_map(step).collect()
}

#[test]
fn lg_2_every_save_reaches_the_ledger_in_order() {
    for (seed, keep_latest_k) in (0..20).zip([0, 2].into_iter().cycle()) {
        let settings =
            Settings { steps: 40, save_every: 1, keep_latest_k, ..endless(3, Sharding::Zero3) };
        let mut job = Script::new(seed, Settings { min_nodes: 3, ..settings });
        job.train(1);
        job.world.slow_folder(Micros::MAX);
        job.until(|job| (0..3).all(|node| !job.world.runs(node)));
        assert_eq!(recorded(&job), Vec::from_iter(1..=40), "seed={seed}");

        let state = job.world.state().unwrap();
        let kept: Vec<_> = state.checkpoints.keys().map(|step| step.0).collect();
        let ledger = job.world.ledger().unwrap();
        assert_eq!(Vec::from_iter(live(&ledger).into_keys()), kept, "seed={seed}");
        for &step in state.checkpoints.keys() {
            assert_eq!(job.world.load_checkpoint(state, step).unwrap().steps(), step.0);
        }
    }
}

#[test]
fn retention_keeps_up_when_verification_takes_longer_than_the_interval() {
    for seed in 0..5 {
        let settings = Settings { min_nodes: 3, save_every: 2, ..endless(3, Sharding::Zero3) };
        let mut job = Script::new(seed, settings);
        // Up to ten intervals.
        job.world.set_phase_length(Phase::Loading, 4 * SECOND);
        for _ in 0..100 {
            job.checkpoint();
            let kept = live(&job.world.ledger().unwrap()).len();
            assert!(kept <= 30, "seed={seed}: {kept} checkpoints");
        }
        let reads = [0, 1, 2].map(|node| job.world.costs(node).shards_read);
        let spread = reads.iter().max().unwrap() - reads.iter().min().unwrap();
        assert!(spread <= 1, "seed={seed}: the leader read the shards of others: {reads:?}");
    }
}
