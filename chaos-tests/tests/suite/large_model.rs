//! The default limits serve a model whose updates, transfers and saves take seconds.

use serde_json::Value;

use crate::commands::Job;

const FIRST: [&str; 3] = ["a", "b", "c"];
const JOINED: [&str; 3] = ["a", "b", "d"];
const RESTARTED: [&str; 3] = ["e", "f", "g"];

/// The size of the state matters here, and more tokens would only add matmuls.
const SHORT: &str = "--training.seq_len 4";

fn job() -> Job {
    Job::new(
        "model = { dim = 1024, n_layers = 8, n_heads = 16, n_kv_heads = 16, hidden_dim = 2688 }\n\
         training.steps = 1000\ntraining.global_batch_size = 3\nlr_scheduler.total_steps = 1000",
    )
}

fn kill_join_stop_and_restart(sharding: &str) {
    let (mut job, mut quiet) = (job(), job());
    let flags = format!("{SHORT} --min-nodes 2 --parallelism.sharding {sharding}");
    job.start(&FIRST, "a", &flags);
    job.trains(&["c"]);
    job.kill("c");
    job.trains(&["a"]);
    job.start(&["d"], "a", &flags);
    job.trains(&["d"]);
    JOINED.iter().for_each(|node| job.terminate(node));
    // If a step ends between two signals, the first node leaves before the job stops.
    eprintln!("{}", job.exit_with_any(&JOINED, &[75, 130]));
    let reached = job.steps("a").len() as u64;
    assert_eq!(job.checkpoints(), [reached]);

    let steps = format!("--training.steps {}", reached + 1);
    eprintln!("{}", job.run(&RESTARTED, &format!("{flags} {steps}"), 0));
    let history = job.history();
    let failures: Vec<&Value> =
        history.of("planned").filter(|plan| plan["failure"] == true).collect();
    assert!(failures.len() == 1 && failures[0].to_string().contains("node c"), "{failures:#?}");
    assert_eq!(history.redone(), 0);
    quiet.run(&["a"], &format!("{SHORT} {steps}"), 0);
    assert_eq!(job.digest("e"), quiet.digest("a"));
}

#[test]
#[ignore = "takes minutes and 16 GB of memory"]
fn campaign_100m_parameters_replicated() {
    kill_join_stop_and_restart("NO_SHARD");
}

#[test]
#[ignore = "takes minutes and 10 GB of memory"]
fn campaign_100m_parameters_sharded() {
    kill_join_stop_and_restart("FULL_SHARD");
}
