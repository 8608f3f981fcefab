//! Leaving, stopping and going on: nothing is lost, and nothing shows (LIVE-2,
//! TRAJ-1).

use std::time::{Duration, Instant};

use chaos_tests::{
    fake::{LOAD_MICROS, PROCESSOR},
    harness::{Patience, Run, Setup, send},
};
use nix::sys::signal::{
    Signal::{SIGINT, SIGKILL, SIGTERM},
    kill,
};

use crate::{LIMIT, fake, quiet};

fn ask(run: &Run, arguments: &[&str]) {
    let output = run.client(arguments).output().expect("elastic starts");
    eprint!("elastic {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// A node that is told to leave takes no step with it.
#[track_caller]
fn check_leave(name: &'static str, node: &str, leave: fn(&Run, &str)) {
    let expected = quiet();
    let mut run = Run::start(fake(name, 4, 10));
    run.wait_for_all_nodes();
    run.settle_voters();
    let before = run.history().of("planned").count();
    leave(&run, node);
    let told = Instant::now();
    run.wait("agent's end", LIMIT, |run| run.agent(node).is_none().then_some(()));
    let (at, gone) = (run.step(), told.elapsed().as_secs_f64() * 1e3);
    run.hurry();
    let digests = run.finish(LIMIT);
    let history = run.history();
    let left = history.of("node_leaving").any(|line| line["node"] == node);
    let failures =
        history.of("planned").skip(before).filter(|line| line["failure"] == true).count();
    eprintln!(
        "{name}: {node} left by step {at}, {gone:.0} ms after it was told to, \
         {failures} failures, {} steps redone",
        history.redone()
    );
    assert!(at < run.setup.steps, "it stayed until the end");
    assert!(left, "no node_leaving in the events");
    assert_eq!((failures, history.redone()), (0, 0), "leaving costs nothing");
    let last = history.of("planned").last().expect("a plan");
    assert_eq!(last["mesh"].as_array().map(Vec::len), Some(3), "it does not come back: {last}");
    assert_eq!(&digests, expected, "{name}");
}

#[test]
fn traj_1_a_node_that_leaves_does_not_show() {
    check_leave("sigterm", "n3", |run, node| {
        assert!(send(run.agent(node), SIGTERM), "{node} runs");
    });
    check_leave("drain", "n2", |run, node| ask(run, &["drain", node]));
}

#[test]
#[ignore = "campaign: another test lets a node leave"]
fn campaign_traj_1_a_drained_leader_does_not_show() {
    check_leave("drain-founder", "n1", |run, node| ask(run, &["drain", node]));
}

#[test]
fn traj_1_a_stop_and_a_start_do_not_show() {
    let expected = quiet();
    let mut run = Run::start(fake("stop", 3, 5));
    for (round, how) in ["elastic stop", "SIGINT"].iter().enumerate() {
        run.wait_step(30 * (round as u64 + 1), LIMIT);
        match *how {
            "SIGINT" => {
                let launcher = run.launcher().expect("the launcher runs");
                kill(launcher, SIGINT).expect("it takes a signal");
            }
            _ => ask(&run, &["stop"]),
        }
        let status = run.end(LIMIT);
        let saved = run.history().checkpoints().last().copied();
        eprintln!("{how}: exit {:?} at step {}, checkpoint {saved:?}", status.code(), run.step());
        assert_eq!(status.code(), Some(130), "{}", run.report());
        assert_eq!(saved, Some(run.step()), "a stop saves where it stands");
        assert!(run.processes().is_empty(), "{:?}", run.processes());
        run.launch();
    }
    run.hurry();
    let digests = run.finish(LIMIT);
    assert_eq!(run.history().redone(), 0, "a stop costs no step");
    assert_eq!(&digests, expected);
}

#[test]
fn traj_1_the_launcher_starts_again_what_was_killed_together() {
    let mut run = Run::start(fake("launcher", 3, 10));
    let saved = run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().last().copied());
    run.wait_step(saved + 2, LIMIT);
    let agents: Vec<_> = ["n1", "n2", "n3"].iter().filter_map(|node| run.agent(node)).collect();
    assert_eq!(agents.len(), 3);
    agents.into_iter().for_each(|agent| kill(agent.pid, SIGKILL).expect("it runs"));
    run.hurry();
    let digests = run.finish(LIMIT);
    let history = run.history();
    eprintln!("launcher: tiers {:?}, {} steps redone", history.tiers(), history.redone());
    assert!(history.tiers().contains(&"checkpoint"), "nobody was left to remember more");
    assert_eq!(&digests, quiet());
}

#[test]
fn traj_1_a_stop_below_min_nodes_saves_what_is_left() {
    let expected = quiet();
    let mut run = Run::start(Setup { min_nodes: 2, ..fake("stop-below", 2, 5) });
    run.wait_step(5, LIMIT);
    ask(&run, &["drain", "n2"]);
    run.wait("empty mesh", LIMIT, |run| {
        run.history().of("planned").last()?["mesh"].as_array()?.is_empty().then_some(())
    });
    ask(&run, &["stop"]);
    let status = run.end(LIMIT);
    let saved = run.history().checkpoints().last().copied();
    eprintln!("stop-below: exit {:?} at step {}, checkpoint {saved:?}", status.code(), run.step());
    assert_eq!(status.code(), Some(130), "{}", run.report());
    assert_eq!(saved, Some(run.step()), "a stop saves where it stands");
    run.launch();
    run.hurry();
    let digests = run.finish(LIMIT);
    assert_eq!(run.history().redone(), 0, "a stop costs no step");
    assert_eq!(&digests, expected);
}

#[test]
fn live_2_the_launcher_takes_everything_with_it() {
    let mut run = Run::start(fake("launcher", 3, 5));
    run.wait_step(5, LIMIT);
    kill(run.launcher().expect("the launcher runs"), SIGKILL).expect("it takes a signal");
    run.end(LIMIT);
    let mut patience = Patience::new(run.folder(), LIMIT);
    while !run.processes().is_empty() {
        assert!(!patience.is_over(), "orphans: {:?}", run.processes());
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(run.step() < run.setup.steps, "the nodes went on without their launcher");
}

#[test]
fn live_2_a_worker_ends_with_its_agent() {
    let mut run = Run::start(fake("orphan", 2, 5));
    run.wait_for_all_nodes();
    let worker = run.worker("n2").expect("a worker");
    assert!(send(run.agent("n2"), SIGKILL), "n2 runs");
    run.wait("end of the worker", LIMIT, |run| {
        run.processes().iter().all(|process| process.pid != worker.pid).then_some(())
    });
    run.settle();
    let agreed = run.wait("status of both nodes", LIMIT, |run| {
        let status = run.status()?;
        let agents = status["agents"].as_array()?;
        let pid = |node: &str| run.agent(node).map(|agent| i64::from(agent.pid.as_raw()));
        let agree = |agent: &serde_json::Value| {
            agent["node"].as_str().is_some_and(|node| agent["pid"].as_i64() == pid(node))
        };
        (agents.len() == 2 && agents.iter().all(agree)).then_some(agents.len())
    });
    eprintln!("orphan: status and /proc agree on {agreed} agents");
}

/// Stops a job after a few steps and starts it again with an environment variable.
fn restarted_with(setup: Setup, variable: &'static str, value: &str) -> Run {
    let mut run = Run::start(setup);
    run.settle();
    run.wait_step(5, LIMIT);
    ask(&run, &["stop"]);
    assert_eq!(run.end(LIMIT).code(), Some(130), "{}", run.report());
    run.setup.environment.push((variable, value.into()));
    run.launch();
    run.hurry();
    run
}

#[test]
fn cg_a_stopped_job_resumes_with_a_note_on_other_hardware() {
    let mut run = restarted_with(fake("other-hardware", 3, 20), PROCESSOR, "another");
    assert_eq!(&run.finish(LIMIT), quiet());
    let history = run.history();
    assert_eq!(history.of("node_refused").count(), 0);
    assert_eq!(history.of("digests_recorded").count(), 2);
    let log = std::fs::read_to_string(run.folder().join("run.log")).expect("a log");
    assert_eq!(log.matches("now compute the canary digest").count(), 1, "{log}");
}

/// As in NCCL start-up, the device thread is busy after the seal for longer than the step, seal
/// and fence timeouts.
#[test]
fn live_1_ranks_that_are_slow_to_start_a_generation_are_not_evicted() {
    let arguments = vec!["--elastic.step_timeout_s=3".into()];
    let setup = Setup { arguments, min_nodes: 2, ..fake("slow-start", 2, 20) };
    let mut run = restarted_with(setup, LOAD_MICROS, "9000000");
    assert_eq!(&run.finish(LIMIT), quiet());
    let history = run.history();
    let load = history.of("sealed").find(|seal| seal["tier"] == "checkpoint").expect("a load");
    assert_eq!(load["generation"], history.generation(), "{}", run.report());
}
