//! Nodes that keep failing, or fail their health check, stay out.

use std::fs;

use chaos_tests::fake;
use serde_json::Value;

use crate::{membership::Nodes, quiet};

/// Waits for the exclusion with this number, and returns the entry of `elastic status --json`.
fn excluded(nodes: &mut Nodes, number: usize) -> Value {
    nodes.wait("exclusion", |nodes| {
        nodes.history().of("node_excluded").nth(number)?;
        let status: Value = serde_json::from_str(&nodes.ask(&["status", "--json"]).1).ok()?;
        status["excluded"].get(0).cloned()
    })
}

#[test]
fn a_bad_node_stays_out_until_it_is_readmitted() {
    let mut nodes = Nodes::new("bad-host");
    let (traps, fault) = (nodes.path("traps"), nodes.path("fault"));
    fs::create_dir(&traps).unwrap();
    nodes.environment.push(("FAULT", fault.display().to_string()));
    nodes.start_with(
        "n1",
        &["--elastic.max_node_failures=2", "--elastic.step_timeout_s=3"].map(String::from),
    );
    nodes.settle(&["n1"]);

    nodes.environment.push((fake::TRAPS, traps.display().to_string()));
    let check = r#"--elastic.health_command=sh -c '! cat "$FAULT"'"#;
    fs::write(&fault, "the fan has stopped").unwrap();
    nodes.start_with("n2", &[check, "--nproc-per-node=2"].map(String::from));
    let reason = "elastic.health_command exited with code 1: the fan has stopped";
    assert_eq!(excluded(&mut nodes, 0)["reason"], reason);
    let (_, text) = nodes.ask(&["status"]);
    assert!(
        text.contains(&format!("n2 is excluded until it passes its check: {reason}")),
        "{text}"
    );
    assert_eq!(nodes.history().of("planned").count(), 1, "n1 was not disturbed");
    assert_eq!(nodes.ask(&["readmit", "n1"]).0, Some(1));
    fs::remove_file(&fault).unwrap();

    for crash in ["", fake::HANG] {
        nodes.settle(&["n1", "n2", "n2"]);
        let failures = |nodes: &Nodes| {
            nodes.history().of("planned").filter(|plan| plan["failure"] == true).count()
        };
        let before = failures(&nodes);
        fs::write(traps.join("draft"), crash).unwrap();
        fs::rename(traps.join("draft"), traps.join(fake::Point::Open.name())).unwrap();
        nodes.wait("crash", |nodes| (failures(nodes) > before).then_some(()));
    }
    let entry = excluded(&mut nodes, 1);
    assert!(entry["reason"].as_str().unwrap().contains("failed 2 times"), "{entry}");
    nodes.wait("new worker on n2", |nodes| {
        let status = nodes.status("n2")?;
        [0, 1]
            .iter()
            .all(|slot| status["status"]["workers"][slot]["state"] == "Ready")
            .then_some(())
    });
    let checkpoints = nodes.checkpoints();
    nodes.wait("checkpoints", |nodes| (nodes.checkpoints() > checkpoints + 1).then_some(()));
    let last = nodes.history().of("planned").last().cloned().unwrap();
    assert_eq!(last["mesh"], serde_json::json!(["n1"]));
    assert!(nodes.history().of("sealed").all(|seal| seal["tier"] != "checkpoint"));
    let answer = "node n2 is readmitted, unless it fails a health check\n";
    assert_eq!(nodes.ask(&["readmit", "n2"]), (Some(0), answer.into()));
    nodes.settle(&["n1", "n2", "n2"]);
    assert_eq!(&nodes.hurry_to_end(&["n1", "n2"]), quiet(), "TRAJ-1");
}

#[test]
fn a_health_command_that_cannot_be_run_is_an_error_before_training() {
    for (command, code) in [("no-such-program", 2), ("sh -c no-such-program", 3)] {
        let mut nodes = Nodes::new(&format!("bad-check-{code}"));
        nodes.start_with("n1", &[format!("--elastic.health_command={command}")]);
        let (exit, said) = nodes.ended("n1");
        assert!(exit == Some(code) && said.contains("elastic.health_command"), "{exit:?}: {said}");
    }
}

#[test]
fn an_exclusion_outlasts_a_container_but_not_its_machine() {
    let mut nodes = Nodes::new("replaced-host");
    nodes.steps = 1_000_000;
    let traps = nodes.path("traps");
    fs::create_dir(&traps).unwrap();
    nodes.start_with("n1", &["--elastic.max_node_failures=1".into()]);
    nodes.settle(&["n1"]);
    nodes.start("n2", &[(fake::TRAPS, traps.to_str().unwrap())]);
    nodes.settle(&["n1", "n2"]);
    fs::write(traps.join(fake::Point::Open.name()), "").unwrap();
    excluded(&mut nodes, 0);
    for (machine, mesh) in [("", &["n1"][..]), ("another", &["n1", "n2"])] {
        assert_eq!(nodes.history().of("node_readmitted").count(), 0);
        let evictions = nodes.history().of("node_evicted").count();
        nodes.kill_and_wait("n2");
        nodes.wait("eviction", |nodes| nodes.history().of("node_evicted").nth(evictions).map(drop));
        nodes.lose_store("n2");
        nodes.start("n2", &[("ELASTIC_MACHINE_ID", machine)]);
        nodes.wait("worker", |nodes| {
            (nodes.status("n2")?["status"]["workers"][0]["state"] == "Ready").then_some(())
        });
        let checkpoints = nodes.checkpoints();
        nodes.wait("checkpoint", |nodes| (nodes.checkpoints() > checkpoints).then_some(()));
        nodes.settle(mesh);
    }
}
