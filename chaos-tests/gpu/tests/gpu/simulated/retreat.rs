//! MEM-1: the allocator refuses at a drawn point, and from then on gives only a part of what the
//! job needed. The job ends with the quiet digest, or with a saved step and the true cause.

use std::{fs, path::Path, sync::LazyLock};

use actors::breakpoint;
use chaos_tests::harness::{Digests, Random, Role, Run, Setup, cached};
use gpu_tests::{Counter::PeakAllocated, Counters};
use job::activity::Phase;
use nix::sys::signal::Signal;

use crate::support::{LIMIT, job, read};

const STEPS: u64 = 6;
const RETREAT: &str = "has too little memory";
const FATAL: &str = "out of GPU memory: CUDA out of memory";

#[derive(Clone, Copy, Debug)]
struct Draw {
    nodes: u32,
    phase: Phase,
    /// The allocations that still succeed, from the start of the phase.
    allocations: usize,
    is_everywhere: bool,
    /// Of the quiet job's peak.
    percent: i64,
    sharding: &'static str,
    mode: &'static str,
}

/// A job whose activations outweigh its state.
fn setup(Draw { nodes, sharding, mode, .. }: Draw, folder: &Path) -> Setup {
    let mut setup = job("gpu-retreat", nodes, STEPS, folder);
    (setup.seq_len, setup.micro_batches, setup.checkpoint_interval) = (64, 4, 4);
    setup.min_nodes = nodes;
    setup.arguments.retain(|it| !it.contains("sharding") && !it.contains("n_layers"));
    let keys = format!(
        "--parallelism.sharding={sharding} --activation_checkpoint.mode={mode} --model.n_layers=4 \
         --lora.r=4 --lora.dropout=0.1"
    );
    setup.arguments.extend(keys.split(' ').map(String::from));
    for name in ["NCCL_DOUBLE_REFUSALS", breakpoint::VARIABLE] {
        setup.environment.push((name, folder.display().to_string()));
    }
    setup
}

/// The digests of a job without faults, and the most bytes that it allocates.
static QUIET: LazyLock<(Digests, i64)> = LazyLock::new(|| {
    const FILE: &str = "quiet.json";
    let shared = cached("gpu-retreat", |shared| {
        let folder = tempfile::tempdir().expect("a temporary file");
        let digests =
            Run::start(setup(Draw { nodes: 1, ..IN_A_STEP }, folder.path())).finish(LIMIT);
        let peaks = Counters::read_all(folder.path()).into_iter().map(|it| it[PeakAllocated]);
        let quiet = serde_json::to_vec(&(digests, peaks.max().expect("a rank"))).expect("JSON");
        fs::write(shared.join(FILE), quiet).expect("a temporary file");
    });
    serde_json::from_slice(&fs::read(shared.join(FILE)).expect(FILE)).expect("JSON")
});

/// Returns the console's output.
fn check(draw: Draw) -> String {
    eprintln!("{draw:?}");
    let ((quiet, peak), folder) = (&*QUIET, tempfile::tempdir().expect("a temporary file"));
    let point = |phase| folder.path().join(breakpoint::name(phase));
    let hold = |phase| fs::write(point(phase), "").expect("a temporary file");
    let wait_at = |run: &mut Run, phase| {
        let is_held = || point(phase).metadata().is_ok_and(|file| file.len() > 0);
        run.wait("a breakpoint", LIMIT, |_| is_held().then_some(()));
    };
    let workers = |run: &Run| {
        Vec::from_iter(run.processes().into_iter().filter(|it| it.role == Role::Worker))
    };
    // Each of the other phases is reached after the first save.
    let is_early = matches!(draw.phase, Phase::Initializing | Phase::Saving);
    let first = if is_early { draw.phase } else { Phase::Saving };
    hold(first);
    let mut run = Run::start(setup(draw, folder.path()));
    wait_at(&mut run, first);
    if !is_early {
        // One more step, which is not saved.
        hold(Phase::Applying);
        fs::remove_file(point(first)).expect("a temporary file");
        wait_at(&mut run, Phase::Applying);
        run.wait("the checkpoint", LIMIT, |run| {
            run.history().checkpoints().contains(&4).then_some(())
        });
        hold(draw.phase);
        let victims = match draw.phase {
            Phase::Loading => draw.nodes,
            Phase::Resharding => 1,
            _ => 0,
        };
        workers(&run).iter().take(victims as usize).for_each(|it| _ = it.signal(Signal::SIGKILL));
        if draw.phase != Phase::Applying {
            fs::remove_file(point(Phase::Applying)).expect("a temporary file");
        }
        wait_at(&mut run, draw.phase);
    }
    let refusal = format!("{} {}", draw.allocations, peak * draw.percent / 100);
    for worker in workers(&run).iter().take(if draw.is_everywhere { usize::MAX } else { 1 }) {
        fs::write(folder.path().join("refusal"), &refusal).expect("a temporary file");
        fs::rename(folder.path().join("refusal"), folder.path().join(worker.pid.to_string()))
            .expect("a temporary file");
    }
    fs::remove_file(point(draw.phase)).expect("a temporary file");

    let has_finished = run.end(LIMIT).success();
    let log = read(&run, "run.log");
    assert!(!log.contains("panic") && !log.contains("frame #"), "{draw:?}\n{log}");
    assert!(!log.contains("connection"), "no link is accused: {draw:?}\n{log}");
    // A node that fails is restarted without the limit, so a finished job alone shows little.
    let (before, error) = log.split_once(FATAL).unwrap_or((&log, ""));
    assert!(has_finished || !error.is_empty(), "{draw:?}\n{log}");
    if has_finished {
        assert_eq!(run.finished(), *quiet, "{draw:?}\n{log}");
    }
    if error.is_empty() {
        let mut losses = log.lines().filter(|line| line.contains(" lost "));
        assert!(losses.all(|line| line.contains("SIGKILL")), "{draw:?}\n{log}");
    } else if let Phase::Saving | Phase::Computing = draw.phase {
        // The refusal may also come in a later phase than the drawn one.
        let mut held = if draw.phase == Phase::Saving { 4 } else { 5 }..=STEPS;
        let is_saved = |step| before.contains(&format!("checkpoint of step {step} committed"));
        assert!(held.any(is_saved), "{draw:?}\n{log}");
    }
    log
}

const IN_A_STEP: Draw = Draw {
    nodes: 2,
    phase: Phase::Computing,
    allocations: 200,
    is_everywhere: false,
    percent: 70,
    sharding: "auto",
    mode: "auto",
};

#[test]
fn a_rank_that_runs_out_of_memory_makes_the_job_recompute() {
    let log = check(IN_A_STEP);
    let retreats = log.matches("has too little memory, so the job recomputes activations").count();
    assert!(retreats == 1 && !log.contains(FATAL) && !log.contains("lost"), "{log}");
}

#[test]
fn a_job_without_a_smaller_layout_saves_its_step_and_says_what_helps() {
    let log = check(Draw { nodes: 1, percent: 10, ..IN_A_STEP });
    let (before, after) = log.split_once("out of GPU memory: ").unwrap();
    assert!(before.contains("so the job saves before it tries again"), "{log}");
    for part in ["estimated to need", "activations", "same results, shard", "training.seq_len"] {
        assert!(after.contains(part), "{part}: {log}");
    }
}

/// tch panics if an operator with a scalar fails, also while gradients are off.
#[test]
#[ignore = "campaign: 24 jobs"]
fn campaign_a_job_that_recomputes_survives_a_refusal_at_each_operator() {
    for allocations in 10..34 {
        let draw = Draw { nodes: 1, allocations, percent: 100, mode: "full", ..IN_A_STEP };
        let log = check(draw);
        assert!(log.contains(RETREAT) && !log.contains(FATAL), "{draw:?}\n{log}");
    }
}

#[test]
#[ignore = "campaign: 100 jobs"]
fn campaign_any_refused_allocation_ends_with_the_quiet_digest_or_a_saved_step() {
    use Phase::*;
    let mut random = Random::seeded();
    let phases = [Initializing, Loading, Computing, Computing, Applying, Saving, Resharding];
    let logs = phases.into_iter().cycle().take(100).map(|phase| {
        let draw = Draw {
            nodes: (1 + random.below(3) as u32).max(if phase == Resharding { 2 } else { 1 }),
            phase,
            allocations: random.below(if phase == Computing { 1500 } else { 12 }),
            is_everywhere: random.below(2) == 1,
            percent: 50 + random.below(51) as i64,
            sharding: ["auto", "auto", "zero3", "zero1", "none"][random.below(5)],
            mode: ["auto", "auto", "full", "none"][random.below(4)],
        };
        check(draw)
    });
    let (failed, others): (Vec<_>, Vec<_>) = logs.partition(|log| log.contains(FATAL));
    let (failed, retreated) =
        (failed.len(), others.iter().filter(|it| it.contains(RETREAT)).count());
    eprintln!("of 100 jobs, {retreated} have only paused, and in {failed} a node has failed");
    assert!(retreated >= 30 && retreated + failed >= 70, "too few refusals took effect");
}
