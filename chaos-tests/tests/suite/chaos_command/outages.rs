//! Outages of disks and buckets cost no step, in any phase of a job (STORE-1).

use chaos_tests::bucket::Bucket;

use super::{Chaos, effects, list, text};

/// Each phase with the step from which the fault waits for it.
const PHASES: [(&str, Option<u64>); 9] = [
    ("launching", None),
    ("computing", Some(15)),
    ("saving", Some(20)),
    ("committing", Some(30)),
    ("stop-saving", None),
    ("loading", None),
    ("final-saving", None),
    ("finishing", None),
    ("exporting", None),
];

#[track_caller]
fn survives(chaos: &Chaos, arguments: &str, faults: usize) {
    let json = chaos.run(&format!("--reference-nodes=1 --timeout=2m {arguments}"), &[]);
    assert_eq!(effects(&json), vec![true; faults]);
    let passed = list(&json["checks"]).filter(|check| check["result"] == "pass");
    let mut passed: Vec<_> = passed.map(|check| text(&check["promise"])).collect();
    // A wait for the storage is no pause that LIVE-4 measures, so it is usually skipped.
    passed.retain(|promise| *promise != "LIVE-4");
    assert_eq!(
        passed,
        ["LIVE-1", "TRAJ-1", "DATA-1", "CKPT-1", "LIVE-2", "STORE-1", "GRAY-1", "FAULTS"]
    );
}

#[test]
fn store_1_a_full_disk_at_a_periodic_and_at_the_final_save_costs_no_step() {
    let outages = "--outages=disk-full@saving:1s,disk-full@final-saving:1s --count=1 --every=1ms";
    survives(&Chaos::new(None), &format!("--nodes=1 {outages}"), 2);
}

#[test]
fn two_storage_faults_that_wait_for_one_save_both_take_effect() {
    let faults = "--faults=storage-full@saving:2s,storage-error@saving:1s --count=2 --every=1ms";
    let json = Chaos::new(None).run(&format!("--nodes=1 --reference-nodes=1 {faults}"), &[]);
    assert_eq!(effects(&json), [true; 2]);
}

/// An outage of all nodes or of `node` in each phase.
#[track_caller]
fn in_every_phase(kind: &str, node: Option<&str>, seconds: u32, bucket: Option<&Bucket>) {
    // With one node affected, the others may do these without it.
    let shared = ["committing", "exporting", "finishing", "computing"];
    let is_idle = |phase: &str| match node {
        _ if kind.starts_with("disk") && bucket.is_some() => phase == "exporting",
        Some(_) => shared.contains(&phase),
        None => false,
    };
    let faults = PHASES.iter().filter(|(phase, _)| !is_idle(phase)).map(|(phase, step)| {
        // The job would end without this node, whose sample ledger then lacks the last step.
        let outlasts_job = node.is_some() && kind == "disk-full" && *phase == "loading";
        let seconds = if outlasts_job { 1 } else { seconds };
        let node = node.map(|node| format!("node = '{node}'\n")).unwrap_or_default();
        let step = step.map(|step| format!("step = {step}\n")).unwrap_or_default();
        format!("[[fault]]\nkind = '{kind}'\nphase = '{phase}'\nfor = {seconds}\n{node}{step}")
    });
    let faults: Vec<_> = faults.collect();
    // A single node that cannot write stands by, and would miss the later phases of its job.
    let per_job = if node.is_some() { 1 } else { faults.len() };
    for faults in faults.chunks(per_job) {
        sharded_job_survives(faults, bucket);
    }
}

#[track_caller]
fn sharded_job_survives(faults: &[String], bucket: Option<&Bucket>) {
    let mut chaos = Chaos::new(None);
    chaos.write("scenario.toml", &format!("nodes = 3\npaced = true\n{}", faults.concat()));
    let mut arguments = "--scenario=scenario.toml --parallelism.sharding=zero3 \
        --checkpoint.last_save_model_only --elastic.min_nodes=3"
        .to_owned();
    if let Some(bucket) = bucket {
        chaos.environment = bucket.environment();
        arguments += &format!(" --checkpoint.folder={}", bucket.url("job"));
    }
    let _pacer = chaos.pace();
    survives(&chaos, &arguments, faults.len());
}

macro_rules! campaigns {
    ($($name:ident: $kind:literal, $node:expr, $seconds:literal, $in_bucket:literal;)*) => {$(
        #[test]
        #[ignore = "campaign: an outage in each phase of a job"]
        fn $name() {
            in_every_phase($kind, $node, $seconds, $in_bucket.then(Bucket::start).as_ref());
        }
    )*};
}

// 5 s outlast an eviction and the wait before a new era, and 25 s the time limit of a request.
campaigns! {
    campaign_a_full_disk: "disk-full", None, 5, false;
    campaign_a_failing_disk: "disk-error", None, 25, false;
    campaign_a_full_disk_of_one_node: "disk-full", Some("n2"), 5, false;
    campaign_a_failing_disk_of_one_node: "disk-error", Some("n2"), 5, false;
    campaign_a_full_disk_with_checkpoints_in_a_bucket: "disk-full", None, 5, true;
    campaign_a_bucket_that_denies_access: "bucket-denied", None, 5, true;
    campaign_a_bucket_token_that_expired: "bucket-expired", None, 5, true;
    campaign_a_bucket_token_that_expired_on_one_node: "bucket-expired", Some("n2"), 5, true;
    campaign_a_failing_bucket: "bucket-error", None, 5, true;
    campaign_a_hanging_bucket: "bucket-hang", None, 25, true;
    campaign_a_slow_bucket: "bucket-slow", None, 25, true;
}
