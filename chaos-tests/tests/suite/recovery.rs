//! Recovery from what is not a clean death: everything at once, damage, silence
//! (CKPT-1, LIVE-1, STEP-1, TRAJ-1).

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::FileExt,
    thread::sleep,
    time::{Duration, Instant},
};

use chaos_tests::{
    fake::LOAD_MICROS,
    harness::{Process, Run, Setup},
};
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use serde_json::Value;

use crate::{LIMIT, SHORT_STEP_TIMEOUT, fake, quiet};

/// Trains until some steps after a checkpoint, then kills everything.
fn killed_after(run: &mut Run, checkpoints: usize) -> Vec<u64> {
    let saved = run.wait("checkpoint", LIMIT, |run| {
        let saved = run.history().checkpoints();
        // A commit comes before the rename: what is damaged next needs its name.
        let named = run.folder().join(format!("checkpoint/step-{}", saved.last()?)).exists();
        (named && saved.len() >= checkpoints).then_some(saved)
    });
    run.wait_step(saved.last().copied().unwrap_or(0) + 4, LIMIT);
    run.kill_all();
    // One more may have been committed since.
    run.history().checkpoints()
}

#[test]
fn step_1_the_death_of_everything_costs_steps_only() {
    let expected = quiet();
    let arguments = vec![SHORT_STEP_TIMEOUT.into()];
    let mut run = Run::start(Setup { arguments, ..fake("all", 4, 20) });
    for nodes_after in [4, 3] {
        run.settle();
        let saved = run.history().checkpoints().len();
        killed_after(&mut run, saved + 1);
        let killed_at = run.step();
        let before = run.history();
        run.setup.nodes = nodes_after;
        run.launch();
        run.wait_step(killed_at + 2, LIMIT);
        let after = run.history();
        let tiers = after.tiers();
        assert!(
            after.redone() > before.redone(),
            "steps after the checkpoint were lost and redone"
        );
        assert_eq!(tiers.get(before.tiers().len()), Some(&"checkpoint"), "{tiers:?}");
    }
    run.hurry();
    assert_eq!(&run.finish(LIMIT), expected);
    run.check_accounting();
}

/// Flips a bit in a shard of a checkpoint.
#[track_caller]
fn flip(run: &Run, step: u64) {
    let folder = run.folder().join("checkpoint").join(format!("step-{step}"));
    let shard = fs::OpenOptions::new().write(true).read(true).open(folder.join("__0_0.distcp"));
    let shard = shard.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let middle = shard.metadata().expect("metadata").len() / 2;
    let mut byte = [0];
    shard.read_exact_at(&mut byte, middle).expect("a byte");
    shard.write_all_at(&[byte[0] ^ 1], middle).expect("a flipped bit");
}

#[test]
fn ckpt_1_a_bit_that_flips_after_the_verification_costs_that_checkpoint_only() {
    let expected = quiet();
    let mut run = Run::start(fake("late-damage", 2, 5));
    killed_after(&mut run, 2);
    let seals = run.history().tiers().len();
    // Between the seal, which needs a sound checkpoint, and the load.
    run.setup.environment = vec![(LOAD_MICROS, "500000".into())];
    run.launch();
    let chosen = run.wait("seal from a checkpoint", LIMIT, |run| {
        let history = run.history();
        let seal = history.of("sealed").nth(seals)?.clone();
        (seal["tier"] == "checkpoint").then(|| seal["restore"].as_u64())?
    });
    flip(&run, chosen);
    run.hurry();
    let digests = run.finish(LIMIT);
    let history = run.history();
    let distrusted = history.of("checkpoint_distrusted").next().expect("the damage is told");
    eprintln!("late-damage: {distrusted}, tiers {:?}", &history.tiers()[seals..]);
    assert_eq!(distrusted["step"], chosen);
    let next = history.of("sealed").nth(seals + 1).expect("another seal");
    assert!(next["restore"].as_u64() < Some(chosen), "{next}");
    let evicted = history
        .of("node_evicted")
        .filter(|line| line["cause"].as_str().is_some_and(|cause| cause.contains("cannot run")));
    assert_eq!(evicted.count(), 0, "damage is nobody's death");
    assert_eq!(&digests, expected);
}

/// A process that does nothing for five seconds.
pub(crate) struct Frozen {
    process: Process,
    since: Instant,
}

const FROZEN: Duration = Duration::from_secs(5);

impl Frozen {
    /// Stops the worker of a node: the group plans without it.
    #[track_caller]
    pub(crate) fn worker(run: &mut Run, node: &str) -> Self {
        let worker = run.worker(node);
        Self::new(run, worker, |line| {
            let lost = line["kind"] == "planned" && line["failure"] == true;
            lost.then(|| line["reason"].to_string())
        })
    }

    /// Stops the agent of a node: the group evicts the node.
    #[track_caller]
    pub(crate) fn agent(run: &mut Run, node: &str) -> Self {
        let agent = run.agent(node);
        Self::new(run, agent, |line| {
            let evicted = line["kind"] == "node_evicted" && line["node"] == node;
            evicted.then(|| line["cause"].to_string())
        })
    }

    #[track_caller]
    fn new(
        run: &mut Run,
        victim: Option<Process>,
        noticed: impl Fn(&Value) -> Option<String>,
    ) -> Self {
        let process = victim.expect("the victim runs");
        let events = run.history().events.len();
        let since = Instant::now();
        assert!(process.signal(SIGSTOP), "{process:?} is gone");
        let what = run.wait("eviction", FROZEN, |run| {
            run.history().events.iter().skip(events).find_map(|event| noticed(&event.line))
        });
        eprintln!(
            "{}: {:?} is silent, noticed after {:.0} ms: {what}",
            run.setup.name,
            process.role,
            since.elapsed().as_secs_f64() * 1e3
        );
        let at = run.step();
        run.wait_step(at + 3, FROZEN);
        Self { process, since }
    }

    /// Lets it go on when its time is over.
    pub(crate) fn thaw(self) {
        sleep(FROZEN.saturating_sub(self.since.elapsed()));
        assert!(self.process.signal(SIGCONT), "{:?} was killed", self.process);
    }
}

#[track_caller]
fn check_freeze(name: &'static str, freeze: fn(&mut Run, &str) -> Frozen) {
    let expected = quiet();
    let mut run = Run::start(fake(name, 4, 20));
    run.wait_for_all_nodes();
    run.settle_voters();
    let pids = |run: &Run| run.processes().iter().map(|of| of.pid).collect::<BTreeSet<_>>();
    let before = pids(&run);
    freeze(&mut run, "n2").thaw();
    run.settle();
    assert_eq!(pids(&run), before, "a process was replaced\n{}", run.report());
    run.hurry();
    let digests = run.finish(LIMIT);
    // LG-3: who was away has heard of no quorum for long, and begins no era for that.
    let history = run.history();
    assert!(history.of("planned").all(|line| line["era"] == 0), "{}", run.report());
    assert_eq!(&digests, expected, "{name}");
}

#[test]
fn gray_1_a_stopped_worker_is_left_out_and_comes_back() {
    check_freeze("stop-worker", Frozen::worker);
}

#[test]
#[ignore = "campaign: other tests stop a worker and the leader"]
fn campaign_gray_1_a_stopped_agent_is_evicted_and_comes_back() {
    check_freeze("stop-agent", Frozen::agent);
}

#[test]
fn live_1_a_stopped_leader_is_followed_by_another() {
    check_freeze("stop-leader", |run, _| {
        let leader = run.leader().expect("somebody leads");
        Frozen::agent(run, &leader)
    });
}
