//! Network file systems and mounted buckets, imitated by a preloaded library.

use std::process::Command;

use crate::commands::{Job, assert_says};

#[test]
fn lg_1_a_file_system_works_or_is_refused_for_what_it_lacks() {
    let mut job = Job::fake();
    job.write("faults.c", include_str!("file_systems.c"));
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "faults.c", "-o", "faults.so"]).current_dir(job.path(""));
    assert!(compiler.status().expect("a C compiler").success());
    for (fault, code, words) in [
        ("no-links", 2, "has no hard links"),
        ("no-locks", 2, "needs a file system with flock"),
        ("retransmitted-link", 0, "finished: step 3"),
    ] {
        let mut command = job.command("a", "a", "--training.steps 3");
        command.env("LD_PRELOAD", job.path("faults.so")).env("ELASTIC_FS_FAULT", fault);
        job.spawn("a", &mut command);
        assert_says(&job.exit(&["a"], code), words);
    }
    assert_eq!(job.history().of("planned").last().expect("a plan")["era"], 0);
}
