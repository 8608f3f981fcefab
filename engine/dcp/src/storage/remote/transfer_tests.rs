//! The bytes that transfers take on a link that is slow, stalls or fails.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::process::Command;
use std::thread::spawn;
use std::time::Duration;

use super::throttled::Bucket;
use crate::storage::{Dir, bytes_transferred, stall::read_stall, take_outage, write_count};
use crate::{Checkpoint, Dtype, Error, Region, ShardIndex, ShardWriter, write_index};

const MB: u64 = 1_000_000;

/// What the HTTP client and the kernel may hold of a request when it is given up.
fn buffers() -> u64 {
    let sizes = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").unwrap_or_default();
    sizes.split_whitespace().last().map_or(4 << 20, |largest| largest.parse().unwrap()) + 2 * MB
}

/// Runs the calling test in a child process, because other tests change the process-wide counters.
/// Returns false in that child.
fn ran_in_own_process() -> bool {
    const CHILD: &str = "DCP_TEST_CHILD";
    let thread = std::thread::current();
    let name = thread.name().unwrap();
    // A test on the main thread has no others beside it.
    if name == "main" || std::env::var_os(CHILD).is_some() {
        return false;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output =
        child.args(["--exact", name, "--include-ignored"]).env(CHILD, "1").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
    true
}

fn save(stage: &Dir, rank: u32, bytes: u64) -> Result<ShardIndex, Error> {
    let mut writer = ShardWriter::create_in(stage, rank, 0)?;
    let (whole, values) = (Region::whole(&[bytes]), vec![7; bytes as usize]);
    writer.tensor("w", &["w".into()], Dtype::U8, &[bytes], &whole, &values)?;
    writer.finish()
}

fn bucket_with_file() -> (Bucket, Dir) {
    let (bucket, dir) = Bucket::start();
    save(&dir.join("saved"), 0, 2 * MB).unwrap();
    bucket.drain();
    (bucket, dir)
}

#[track_caller]
fn assert_once(bucket: &Bucket, needed: u64) {
    let moved = bucket.drain();
    println!("{moved} bytes were moved for {needed}");
    assert!((needed..=needed * 11 / 10).contains(&moved), "{moved} bytes were moved for {needed}");
}

/// Runs a transfer of `bytes` at a rate. It must report progress in the middle half of them.
fn transfer_slowly(bucket: &Bucket, bytes: u64, rate: u64, work: impl FnOnce() + Send + 'static) {
    bucket.state().rate = Some(rate);
    let transfer = spawn(work);
    let [early, late] = [bytes / 4, bytes * 3 / 4].map(|at| {
        bucket.wait_until(|state| state.bytes >= at);
        bytes_transferred()
    });
    transfer.join().unwrap();
    assert_once(bucket, bytes);
    assert!(late > early, "no progress was reported");
}

#[test]
fn xfer_1_a_slow_upload_is_sent_once_and_reports_progress() {
    if ran_in_own_process() {
        return;
    }
    // The kernel takes most of so few bytes at once.
    let (bucket, dir) = Bucket::start();
    transfer_slowly(&bucket, 2 * MB, MB / 4, move || drop(save(&dir, 0, 2 * MB).unwrap()));
}

#[test]
fn xfer_1_a_slow_download_is_read_once_and_reports_progress() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = bucket_with_file();
    let read = move || drop(dir.read("saved/__0_0.distcp", u64::MAX).unwrap());
    transfer_slowly(&bucket, 2 * MB, MB / 4, read);
}

#[test]
#[ignore = "campaign: waits three minutes for the link"]
fn campaign_xfer_1_parts_that_share_a_slow_link_are_sent_once() {
    if ran_in_own_process() {
        return;
    }
    for (bytes, rate) in [(88 * MB, 650_000), (88 * MB, 10 * MB), (MB, 30_000)] {
        let (bucket, dir) = Bucket::start();
        transfer_slowly(&bucket, bytes, rate, move || drop(save(&dir, 0, bytes).unwrap()));
    }
}

#[test]
fn xfer_1_a_stalled_upload_is_repeated_and_sends_no_more() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = Bucket::start();
    bucket.state().stall_at = Some(MB);
    let file = save(&dir, 0, 16 * MB).unwrap().file;
    let abandoned = bucket.drain() - file.bytes;
    println!("the abandoned attempt sent {abandoned} bytes");
    assert!(abandoned <= MB + buffers(), "the abandoned attempt sent {abandoned} bytes");
    file.check(&dir).unwrap();
}

#[test]
fn stop_5_attempts_that_a_bucket_never_reads_are_no_progress() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = Bucket::start();
    bucket.state().hangs = true;
    let saving = spawn(move || save(&dir, 0, 16 * MB));
    bucket.wait_until(|state| state.connections >= 1);
    let before = write_count();
    bucket.wait_until(|state| state.connections >= 3);
    assert_eq!(write_count(), before);
    bucket.state().hangs = false;
    saving.join().unwrap().unwrap();
}

#[test]
fn xfer_1_a_stalled_download_is_repeated() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = bucket_with_file();
    bucket.state().stall_at = Some(MB / 10);
    dir.open("saved/__0_0.distcp").unwrap().read_at(0, &mut vec![0; 2 * MB as usize]).unwrap();
    bucket.drain();
}

#[test]
fn xfer_1_a_small_download_waits_while_the_link_is_busy() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = bucket_with_file();
    let [small, large] = [(); 2].map(|()| dir.open("saved/__0_0.distcp").unwrap());
    let before = bucket.state().requests;
    bucket.state().stall_at = Some(1);
    let small = spawn(move || small.read_at(0, &mut [0; 1000]));
    bucket.wait_until(|state| state.bytes > 0);
    // Twice as long as the small download's first limit.
    bucket.state().rate = Some(MB / 2);
    large.read_at(0, &mut vec![0; 2 * MB as usize]).unwrap();
    bucket.drain();
    small.join().unwrap().unwrap();
    assert_eq!(bucket.state().requests - before, 2);
}

#[test]
fn xfer_1_an_attempt_that_moved_for_long_ends_an_outage() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = bucket_with_file();
    let object = dir.open("saved/__0_0.distcp").unwrap();
    let before = bucket.state().requests;
    bucket.state().outage = Some("GET");
    // The reset comes after 12 s.
    bucket.state().rate = Some(MB / 10);
    bucket.state().reset_at = Some(12 * MB / 10);
    let reading = spawn(move || object.read_at(0, &mut vec![0; 2 * MB as usize]));
    bucket.wait_until(|state| state.requests > before);
    bucket.state().outage = None;
    bucket.wait_until(|state| state.reset_at.is_none());
    bucket.drain();
    reading.join().unwrap().unwrap();
    assert_eq!(take_outage(), None);
}

#[test]
fn save_1_a_cancelled_save_stops_the_requests_in_flight() {
    if ran_in_own_process() {
        return;
    }
    // One request, and then two parts. Either way the writer has no bytes left to hand over.
    for (name, bytes, requests) in [("9-9-1", 16 * MB, 1), ("9-9-2", 33 * MB, 2)] {
        let (bucket, dir) = Bucket::start();
        bucket.state().rate = Some(MB);
        let stage = dir.join(&format!(".stage-{name}"));
        let saving = spawn(move || save(&stage, 0, bytes));
        bucket.wait_until(|state| state.bytes >= MB);
        crate::staging::cancel::cancel_write(name.into());
        let error = saving.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("the save was cancelled"), "{error}");
        let before = bucket.state().bytes;
        let after = bucket.drain() - before;
        println!("{after} bytes were sent after the cancellation");
        assert!(after <= requests * buffers(), "{after} bytes were sent after the cancellation");
        let was_buffered = bytes <= before + buffers();
        assert!(was_buffered || bucket.state().objects.is_empty());
    }
}

#[test]
fn store_6_a_verification_calls_an_outage_unavailable() {
    // Each outage lasts, and hits another phase of the verification.
    let verifications = ["XXH128SUMS", "HEAD /bucket/run/__0", "GET /bucket/run/__0"].map(|text| {
        let (bucket, dir) = Bucket::start();
        write_index(&dir, &[save(&dir, 0, 1000).unwrap()]).unwrap();
        let checkpoint = Checkpoint::open_in(dir).unwrap();
        bucket.state().outage = Some(text);
        spawn(move || checkpoint.verify().unwrap_err())
    });
    for verification in verifications {
        let error = verification.join().unwrap();
        let told = error.to_string();
        assert!(told.contains("unavailable") && !told.contains("damaged"), "{told}");
        assert!(!error.is_damage());
    }
}

#[test]
fn a_read_counts_as_stalled_while_it_is_retried() {
    if ran_in_own_process() {
        return;
    }
    let (bucket, dir) = bucket_with_file();
    let object = dir.open("saved/__0_0.distcp").unwrap();
    bucket.state().outage = Some("GET");
    let reading = spawn(move || object.read_at(0, &mut [0]));
    // Longer than the pause between two retries.
    bucket.wait_until(|_| read_stall() > Duration::from_secs(3));
    bucket.state().outage = None;
    reading.join().unwrap().unwrap();
    bucket.wait_until(|_| read_stall().is_zero());
}
