//! The summary in `elastic status --json` describes the processes that really run.

use chaos_tests::harness::Run;
use serde_json::{Value, json};

use crate::{LIMIT, fake};

#[test]
fn the_status_summary_describes_the_running_job() {
    let mut run = Run::start(fake("status", 2, 10));
    let status = run.wait("a step on both nodes", LIMIT, |run| {
        let trains = |worker: &Value| worker["rank"].is_u64() && worker["step"].as_u64() > Some(0);
        run.status().filter(|status| (0..2).all(|index| trains(&status["workers"][index])))
    });
    assert_eq!(status["job"]["id"], status["status"]["job"]["spec"]["job"]);
    assert_eq!(status["job"]["state"], "running");
    let steps = [0, 1].map(|index| status["workers"][index]["step"].as_u64());
    assert_eq!(status["step"].as_u64(), steps[0].max(steps[1]));
    assert_eq!(
        status["mesh"],
        json!({"world_size": 2, "pp": 1, "dp_replicate": 2, "dp_shard": 1, "cp": 1, "tp": 1})
    );
    assert_eq!(status["workers"].as_array().map(Vec::len), Some(2));
    for (index, name) in ["n1", "n2"].into_iter().enumerate() {
        let (node, worker) = (&status["nodes"][index], &status["workers"][index]);
        assert_eq!([&node["id"], &node["state"], &worker["node"]], [name, "active", name]);
        assert_eq!(node["pid"], run.agent(name).expect("an agent").pid.as_raw());
        assert_eq!(worker["pid"], run.worker(name).expect("a worker").pid.as_raw());
    }
}
