//! Saves and resumes on a bucket that is slow, damages a file, or does not answer.

use std::{
    fs,
    thread::sleep,
    time::{Duration, Instant},
};

use actors::breakpoint;
use chaos_tests::{bucket::Fault, harness::Setup};
use dcp::folder::{Commit, live};
use job::activity::Phase;

use super::{
    fleet::{Fleet, NOTICE_FILE},
    says,
};
use crate::{fake, large};

/// Starts a sharded job with 12.6 MB of state, which saves only when it is preempted.
fn start_sharded(name: &'static str, nodes: u32, min_nodes: u32, more: &[&str]) -> Fleet {
    let (steps, checkpoint_interval) = (1_000_000, 1_000_000);
    let mut setup =
        Setup { steps, checkpoint_interval, min_nodes, micro_batches: 4, ..large(name, nodes) };
    let flags = ["--parallelism.sharding=FULL_SHARD", "--checkpoint.recovery=false", NOTICE_FILE];
    setup.arguments.extend(flags.iter().chain(more).map(ToString::to_string));
    let mut fleet = Fleet::new(setup);
    fleet.start(1..=nodes);
    fleet.wait_all_train();
    fleet
}

fn newest(fleet: &Fleet) -> Option<Commit> {
    live(&fleet.ledger()).into_values().next_back().cloned()
}

#[test]
#[ignore = "campaign: four nodes of the real engine, and a slow save"]
fn campaign_stop_5_a_wave_of_notices_keeps_the_step_of_the_first() {
    const NOTICE: Duration = Duration::from_secs(25);
    let mut fleet = start_sharded("wave", 4, 1, &[]);
    // A save by all four nodes takes 11 s, and one by a single node 42 s.
    fleet.bucket.inject(Fault::SlowUploads(300_000));
    let (step, began) = (fleet.step(4), Instant::now());
    fleet.preempt(1..=3, NOTICE);
    // Meanwhile the three hand their shards to the fourth.
    sleep(Duration::from_secs(6));
    fleet.preempt([4], NOTICE);
    let is_saved = |fleet: &Fleet| newest(fleet).is_some_and(|commit| commit.step >= step);
    fleet.wait("a checkpoint or the first deadline", |fleet| {
        (is_saved(fleet) || began.elapsed() > NOTICE).then_some(())
    });
    fleet.kill(1..=4);
    assert!(is_saved(&fleet), "step {step} is lost: {}", fleet.log(4));
}

#[test]
#[ignore = "campaign: four nodes of the real engine"]
fn campaign_load_1_a_resume_downloads_the_checkpoint_once() {
    resumes_with_one_download(start_sharded("resume", 2, 2, &[]));
}

/// Only a load in the order of saving can hash such a file without reading parts of it again.
#[test]
#[ignore = "campaign: 700 MB of state"]
fn campaign_load_1_files_that_exceed_the_read_buffer_are_downloaded_once() {
    let model = ["--model.dim=1024", "--model.hidden_dim=4096"];
    resumes_with_one_download(start_sharded("large-resume", 2, 2, &model));
}

fn resumes_with_one_download(mut fleet: Fleet) {
    fleet.preempt(1..=2, Duration::from_secs(120));
    assert_eq!([1, 2].map(|node| fleet.exit_code(node)), [75, 75]);
    let (saved, before) = (newest(&fleet).expect("a checkpoint"), fleet.bucket.downloaded());
    fleet.start(3..=4);
    fleet.wait_all_train();
    assert_eq!(fleet.history(3).steps[0].step, saved.step + 1);
    let shards = saved.files.iter().filter(|file| file.name.ends_with(".distcp"));
    let size: u64 = shards.map(|file| file.bytes).sum();
    let read = fleet.bucket.downloaded() - before;
    assert!((size..=size * 11 / 10).contains(&read), "{read} bytes were read for {size}");
}

#[test]
fn ckpt_4_a_damaged_last_checkpoint_in_a_bucket_is_saved_again() {
    // The job reads its last checkpoint back while the breakpoint holds the final digests.
    let breakpoints = tempfile::tempdir().unwrap();
    let hold = breakpoints.path().join(breakpoint::name(Phase::Finishing));
    fs::write(&hold, "").unwrap();
    let mut fleet = Fleet::new(Setup {
        steps: 20,
        checkpoint_interval: 10,
        arguments: vec!["--checkpoint.keep_latest_k=1".into()],
        environment: vec![(breakpoint::VARIABLE, breakpoints.path().display().to_string())],
        ..fake("damaged-last", 1, 20)
    });
    fleet.bucket.inject(Fault::Corrupt("-0-1-20/__0_0.distcp"));
    fleet.start([1]);
    fleet.wait("the damage", |fleet| {
        fleet.log(1).contains("checkpoint of step 20 is damaged").then_some(())
    });
    fs::remove_file(hold).unwrap();
    fleet.finish();
    let last = newest(&fleet).expect("a checkpoint");
    assert!(last.step == 20 && last.generation > 1, "{last:?}");
    says(fleet.login(&["ckpt", "verify", &fleet.bucket.url("run/step-20")]), 0, "good");
}

#[test]
#[ignore = "campaign: waits for 20 s of retries"]
fn campaign_store_6_ckpt_verify_gives_up_on_an_outage_after_one_request() {
    let fleet = Fleet::new(fake("unavailable", 1, 0));
    fleet.bucket.inject(Fault::Outage);
    let (code, text) = fleet.login(&["ckpt", "verify", &fleet.bucket.url("run")]);
    assert!(code == 1 && text.contains("unavailable for") && !text.contains("damaged"), "{text}");
    let requests = fleet.bucket.requests();
    // After the first seconds, retries are at least a second apart.
    assert!(requests.len() <= 30, "{requests:#?}");
}

#[test]
#[ignore = "campaign: waits for 20 s of retries"]
fn campaign_store_6_a_checkpoint_that_cannot_be_listed_is_not_taken_for_missing() {
    let setup = Setup { steps: 20, checkpoint_interval: 10, ..fake("unlisted", 1, 20) };
    let mut fleet = Fleet::new(setup);
    fleet.start([1]);
    fleet.finish();
    fleet.bucket.inject(Fault::OutageOf(".stage-0-1-20"));
    says(fleet.login(&["ckpt", "ls", &fleet.bucket.url("run")]), 1, "unavailable for");
}
