//! Output neither stalls a job, nor fills its disk, nor gives its token away.

use std::{
    fs,
    io::Write,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use crate::{
    commands::{Job, TOKEN, assert_says},
    quiet,
};

/// A stream that blocks every write, and its other end.
fn full_stream() -> (UnixStream, UnixStream) {
    let (mut full, reader) = UnixStream::pair().expect("a socket pair");
    full.set_nonblocking(true).expect("a socket");
    while full.write(b"x").is_ok() {}
    full.set_nonblocking(false).expect("a socket");
    (full, reader)
}

#[test]
fn a_job_finishes_while_nobody_reads_its_output() {
    let (full, _reader) = full_stream();
    let stream = || OwnedFd::from(full.try_clone().expect("a second handle"));
    let mut job = Job::fake();
    job.write("pace", "0");
    let mut command = job.command("a", "a", "--metrics.log_freq 1");
    job.spawn("a", command.stdout(stream()).stderr(stream()));
    job.exit(&["a"], 0);
    assert_eq!((job.history().generation(), &job.digest("a")), (1, &quiet().state));
}

#[test]
fn a_job_says_how_much_of_its_output_nobody_has_read() {
    let (full, _reader) = full_stream();
    let mut job = Job::fake();
    job.write("pace", "0");
    let errors = fs::File::create(job.path("errors")).expect("a file");
    let mut command = job.command("a", "a", "--training.steps 2");
    job.spawn("a", command.stdout(OwnedFd::from(full)).stderr(errors));
    job.exit(&["a"], 0);
    assert_says(&job.read("errors"), "B of elastic's own stdout, because its reader had stopped");
}

#[test]
fn logs_rotate_and_three_old_ones_are_kept() {
    let mut job = Job::fake();
    let log = |suffix: &str| format!("outputs/nodes/a/worker-0.log{suffix}");
    fs::create_dir_all(job.path("outputs/nodes/a")).expect("a folder");
    [".1", ".2", ".3"].iter().for_each(|suffix| job.write(&log(suffix), suffix));
    fs::File::create(job.path(&log(""))).and_then(|file| file.set_len(33 << 20)).expect("a log");
    job.start(&["a"], "a", "");
    let size = |job: &Job, suffix| fs::metadata(job.path(&log(suffix))).map_or(0, |m| m.len());
    job.wait("rotation", |job| (size(job, ".1") >= 33 << 20).then_some(()));
    assert!(size(&job, "") < 1 << 20);
    assert_eq!([".2", ".3", ".4"].map(|suffix| job.read(&log(suffix))), [".1", ".2", ""]);
}

#[test]
fn the_metrics_log_rotates_only_on_request() {
    for (arguments, rotates) in [("", false), ("--metrics.rotate_mib 1", true)] {
        let mut job = Job::fake();
        fs::create_dir_all(job.path("outputs/nodes/a")).expect("a folder");
        let log = fs::File::create(job.path("outputs/nodes/a/metrics.jsonl")).expect("a log");
        log.set_len(33 << 20).expect("a sparse file");
        job.run(&["a"], &format!("--training.steps 2 {arguments}"), 0);
        assert_eq!(job.path("outputs/nodes/a/metrics.000001.jsonl").exists(), rotates);
    }
}

#[test]
fn a_given_token_is_never_printed() {
    let mut job = Job::fake();
    job.start(&["a"], "a", "");
    job.stop(&["a"]);
    let mut outputs = vec![job.read("a.out")];
    // The store still knows the token.
    let mut again = job.command("a", "a", "--checkpoint.interval 7");
    job.spawn("a", again.env_remove("ELASTIC_TOKEN"));
    job.trains(&["a"]);
    outputs.push(job.read("a.out"));
    assert_eq!(job.command("a", "a", "").status().expect("elastic starts").code(), Some(2));
    outputs.push(job.read("a.out"));
    outputs.iter().for_each(|output| assert_says(output, "--token \"$ELASTIC_TOKEN\""));
    outputs
        .extend(["agent.log", "events.jsonl"].map(|f| job.read(&format!("outputs/nodes/a/{f}"))));
    assert!(!outputs.concat().contains(TOKEN));
}
