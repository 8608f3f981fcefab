//! Starting over, rolling back and losing the ledger, all within one prefix.

use chaos_tests::harness::Setup;
use dcp::Folder;

use super::{Fleet, says};
use crate::{fake, quiet};

fn count(fleet: &Fleet, nodes: [u32; 2], words: &str) -> usize {
    nodes.into_iter().filter(|node| fleet.log(*node).contains(words)).count()
}

#[test]
fn res_2_a_fleet_rolls_back_once_and_keeps_the_earlier_checkpoints() {
    let mut fleet =
        Fleet::new(Setup { steps: 8, checkpoint_interval: 4, ..fake("rollback", 2, 0) });
    fleet.start([1]);
    let state = fleet.finish().state;
    let folder = Folder::look(fleet.bucket.dir("run"));
    let earlier = folder.commits().unwrap();

    fleet.setup.min_nodes = 2;
    fleet.setup.arguments = vec!["--fresh".into(), "--checkpoint.load_step=4".into()];
    fleet.start([1, 2]);
    assert_eq!(fleet.finish().state, state);
    assert_eq!(count(&fleet, [1, 2], "checkpoints are kept"), 1);
    assert_eq!(fleet.history(2).steps[0].step, 5);
    earlier.values().for_each(|commit| folder.check_files(commit).unwrap());
    says(fleet.login(&["ckpt", "ls", &fleet.bucket.url("run")]), 0, "8  set aside");

    // A late node, after a lifecycle rule has emptied the ledger.
    fleet.bucket.dir("run").remove("ledger").unwrap();
    fleet.start([2]);
    says((fleet.exit_code(2), fleet.log(2)), 0, "has started over in s3://bucket/run already");
    assert_eq!(Vec::from_iter(folder.commits().unwrap().into_keys()), [4, 8]);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_second_rollback_to_one_step_skips_other_batches() {
    let mut fleet = Fleet::new(Setup { steps: 8, checkpoint_interval: 4, ..fake("twice", 2, 0) });
    fleet.start([1]);
    fleet.finish();
    for (node, skipped, steps) in [(2, 2, 4), (3, 9, 4), (4, 9, 0)] {
        let skip = format!("--training.skip_batches=4:{skipped}");
        fleet.setup.arguments = vec!["--fresh".into(), "--checkpoint.load_step=4".into(), skip];
        fleet.start([node]);
        let words = if steps > 0 { "checkpoints are kept" } else { "already" };
        says((fleet.exit_code(node), fleet.log(node)), 0, words);
        assert_eq!(fleet.history(node).steps.len(), steps);
    }
    // A machine with the old template, which then follows the advice.
    fleet.setup.arguments[2] = "--training.skip_batches=4:2".into();
    fleet.start([5]);
    says((fleet.exit_code(5), fleet.log(5)), 2, "leave training.skip_batches out");
    fleet.setup.arguments.pop();
    fleet.start([5]);
    says((fleet.exit_code(5), fleet.log(5)), 0, "already");
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_fleet_starts_over_once_and_resumes_without_any_ledger() {
    let mut fleet = Fleet::new(Setup { checkpoint_interval: 100, ..fake("over", 2, 0) });
    fleet.start([1]);
    fleet.finish();
    fleet.setup.arguments = vec!["--fresh".into()];
    fleet.pace(5);
    fleet.start([2, 3]);
    fleet.wait_all_train();
    let saved = fleet.wait_saved(100);
    assert!(saved < 400, "the earlier job's checkpoint still counts");
    fleet.kill([2, 3]);
    fleet.start([4, 5]);
    fleet.wait_all_train();
    assert_eq!(count(&fleet, [4, 5], "already"), 2);
    assert!(fleet.history(4).steps[0].step > saved);
    fleet.kill([4, 5]);

    for name in ["ledger", "ledger-snapshots"] {
        fleet.bucket.dir("run").remove(name).unwrap();
    }
    says(fleet.login(&["ckpt", "verify", &fleet.bucket.url("run/step-100")]), 0, "good");
    says(fleet.login(&["ckpt", "show", &fleet.bucket.url("run")]), 0, "weights");
    fleet.setup.arguments.clear();
    fleet.start([6, 7]);
    fleet.wait_all_train();
    assert_eq!(fleet.finish().state, quiet().state);
    assert!(fleet.history(6).steps[0].step > saved);
}
