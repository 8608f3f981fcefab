//! A world or a unit test notices each rule that `broken_rules.patch` breaks.

use std::{collections::BTreeSet, process::Command};

#[test]
fn every_broken_rule_names_the_test_that_notices_it() {
    let calls = include_str!("broken_rules.patch").split("is_broken(\"").skip(1);
    let broken = BTreeSet::from_iter(calls.filter_map(|rest| rest.split('"').next()));
    let rows = include_str!("broken_rules.txt").lines().filter(|line| !line.starts_with('#'));
    let listed = BTreeSet::from_iter(rows.filter_map(|row| row.split_whitespace().next()));
    assert_eq!(broken, listed);
}

#[test]
#[ignore = "campaign: compiles the planner and the agent once more"]
fn campaign_the_worlds_notice_every_broken_rule() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/broken_rules.sh");
    let status = Command::new(script).status().expect("the script starts");
    assert!(status.success(), "{script}: {status}");
}
