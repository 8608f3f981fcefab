//! Network file systems and mounted buckets, imitated by a preloaded library.

use std::{path::Path, process::Command};

use crate::commands::{Job, assert_says};

/// Writes the library `faults.so` into a folder.
pub(crate) fn compile_faults(folder: &Path) {
    std::fs::write(folder.join("faults.c"), include_str!("file_systems.c")).expect("a file");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "faults.c", "-o", "faults.so"]).current_dir(folder);
    assert!(compiler.status().expect("a C compiler").success());
}

#[test]
fn lg_1_a_file_system_works_or_is_refused_for_what_it_lacks() {
    let mut job = Job::fake();
    compile_faults(&job.path(""));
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

#[test]
fn stop_1_a_dataset_that_hangs_or_fails_on_all_nodes_costs_no_step_in_the_engine() {
    const NODES: [&str; 2] = ["a", "b"];
    let (mut job, mut quiet) = (Job::real(), Job::real());
    compile_faults(&job.path(""));
    let flags = "--min-nodes 2 --parallelism.sharding FULL_SHARD --checkpoint.interval 100000 \
                 --lr_scheduler.total_steps 100000 --elastic.step_timeout_s 4";
    for (fault, words) in
        [("reads-hang", "no data for 4 s: the read hangs"), ("reads-are-denied", "denied")]
    {
        for node in NODES {
            let mut command = job.command(node, "a", &format!("{flags} --training.steps 100000"));
            command.env("LD_PRELOAD", job.path("faults.so"));
            job.spawn(node, command.env("ELASTIC_FS_SWITCHES", job.path("")));
        }
        job.trains(&NODES);
        job.write(fault, "");
        let is_fenced =
            |job: &Job, node| job.read(&format!("{node}.out")).contains("was removed from the job");
        let first = job.wait("fenced node", |job| NODES.iter().position(|n| is_fenced(job, *n)));
        let (output, other) = (job.exit(&[NODES[first]], 76), NODES[1 - first]);
        // If the other node had read one step further, it lacks no sample and waits for a peer.
        job.terminate(other);
        job.exit_with_any(&[other], &[75, 76, 130]);
        assert_says(&output, "train.tok");
        assert_says(&output, words);
        assert_eq!(job.checkpoints().pop(), Some(job.steps("a").len() as u64), "{output}");
        std::fs::remove_file(job.path(fault)).expect("the switch");
    }
    let steps = format!("--training.steps {}", job.steps("a").len() + 2);
    job.run(&NODES, &format!("{flags} {steps}"), 0);
    assert_eq!(job.history().redone(), 0);
    quiet.run(&["a"], &format!("{steps} --lr_scheduler.total_steps 100000"), 0);
    assert_eq!(job.digest("a"), quiet.digest("a"));
}
