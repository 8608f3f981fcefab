//! The default limits serve a model whose steps, transfers and saves take seconds.

use serde_json::Value;

use crate::commands::Job;

const FIRST: [&str; 4] = ["a", "b", "c", "d"];
const JOINED: [&str; 4] = ["a", "b", "c", "e"];
const RESTARTED: [&str; 4] = ["f", "g", "h", "i"];

fn job() -> Job {
    Job::new(
        "model = { dim = 1024, n_layers = 8, n_heads = 16, n_kv_heads = 16, hidden_dim = 2688 }\n\
         training.steps = 1000\ntraining.global_batch_size = 4\nlr_scheduler.total_steps = 1000",
    )
}

fn kill_join_stop_and_restart(sharding: &str) {
    let (mut job, mut quiet) = (job(), job());
    let flags = format!("--min-nodes 3 --parallelism.sharding {sharding}");
    job.start(&FIRST, "a", &flags);
    job.trains(&["d"]);
    job.kill("d");
    job.trains(&["a"]);
    job.start(&["e"], "a", &flags);
    job.trains(&["e"]);
    JOINED.iter().for_each(|node| job.terminate(node));
    // If a step ends between two signals, the first node leaves before the job stops.
    eprintln!("{}", job.exit_with_any(&JOINED, &[75, 130]));
    let reached = job.steps("a").len() as u64;
    assert_eq!(job.checkpoints(), [reached]);

    let steps = format!("--training.steps {}", reached + 2);
    eprintln!("{}", job.run(&RESTARTED, &format!("{flags} {steps}"), 0));
    let history = job.history();
    let failures: Vec<&Value> =
        history.of("planned").filter(|plan| plan["failure"] == true).collect();
    assert!(failures.len() == 1 && failures[0].to_string().contains("node d"), "{failures:#?}");
    assert_eq!(history.redone(), 0);
    quiet.run(&["a"], &format!("{steps} --elastic.nproc_per_node 2"), 0);
    assert_eq!(job.digest("f"), quiet.digest("a"));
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
