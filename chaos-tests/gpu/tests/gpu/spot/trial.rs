//! Takes a job through the faults of a scenario, one at a time.

use std::{fs, path::PathBuf, time::Duration};

use actors::breakpoint;
use chaos::{History, Process};
use gpu_tests::real_nccl::{Action, CREATE, SEND};
use job::activity;
use nix::sys::signal::Signal::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM};

use super::{
    fleet::{Fleet, Network, name},
    invariants::{self, Strike, has_trained_since, timestamp},
    scenario::{Fault, Job, Kind, MIN_NODES, Phase, Scenario},
};
use crate::support::LIMIT;

/// A phase or a kind of call that has not come within so many steps is not going to.
const MAX_STEPS: u64 = 5;

/// Runs a scenario, and returns how many of its faults happened.
///
/// # Panics
/// If an invariant is broken.
pub(super) fn run(scenario: &Scenario, network: Network) -> usize {
    let mut fleet = Fleet::new(scenario.job, network);
    let mut happened = 0;
    for (index, fault) in scenario.faults.iter().enumerate() {
        if index == 0 && !fault.phase.is_early() {
            start(&mut fleet);
        }
        if let Some(strike) = inject(&mut fleet, *fault) {
            recover(&mut fleet, &strike);
            happened += 1;
        } else {
            eprintln!("  missed");
            wait_for_step(&mut fleet, 0, "a fault that did not happen");
        }
        if has_failed(&fleet.history()) {
            break;
        }
    }
    happened
}

/// The time from a fault to the end of the next step, minus a normal step of the new mesh.
pub(super) fn measure(job: Job, fault: Fault) -> Duration {
    let mut fleet = Fleet::new(job, Network::Namespaces);
    start(&mut fleet);
    let strike = inject(&mut fleet, fault).expect("the fault happens");
    recover(&mut fleet, &strike);
    let history = fleet.history();
    let steps = history.steps.iter().filter(|line| line.generation == history.generation());
    let first = steps.min_by_key(|line| line.seen).expect("a step");
    let normal = wait_for_phase(&mut fleet, |fleet| {
        fleet.history().steps.iter().find(|line| line.step > first.step).map(|line| line.micros)
    });
    Duration::from_micros((first.seen - strike.at).saturating_sub(normal.expect("another step")))
}

/// Waits until all nodes train. The first three may begin without the fourth.
fn start(fleet: &mut Fleet) {
    wait_for_step(fleet, 0, "the start");
    let nodes = fleet.live();
    let is_complete = |fleet: &Fleet| (training_nodes(fleet) == nodes).then_some(());
    fleet.wait(LIMIT, is_complete).expect("all nodes train");
    wait_for_step(fleet, 0, "the start");
}

fn has_failed(history: &History) -> bool {
    history.of("job_failed").next().is_some()
}

/// Waits until `seen` gives something, unless the job goes on without that, or fails.
fn wait_for_phase<T>(fleet: &mut Fleet, seen: impl Fn(&Fleet) -> Option<T>) -> Option<T> {
    let last = fleet.step() + MAX_STEPS;
    let mut polls = 0_u32;
    let found = fleet.wait(LIMIT, |fleet| {
        // A worker waits for the test, so the logs are read less often than `seen` is asked.
        polls += 1;
        let is_over =
            polls.is_multiple_of(25) && (fleet.step() > last || has_failed(&fleet.history()));
        let found = seen(fleet);
        (found.is_some() || is_over).then_some(found)
    });
    found.unwrap_or_else(|| panic!("the job has stalled for {LIMIT:?}"))
}

/// Waits until the newest mesh has completed a step after `since`, or the job has failed.
fn wait_for_step(fleet: &mut Fleet, since: u64, after: &str) -> History {
    let history = fleet.wait(LIMIT, |fleet| {
        let has_no_aborts = invariants::aborts_return(fleet);
        let history = fleet.history();
        let is_settled = has_no_aborts && has_trained_since(&history, since);
        (is_settled || has_failed(&history)).then_some(history)
    });
    history.unwrap_or_else(|| panic!("the job does not train {LIMIT:?} after {after}"))
}

/// The running machines that are in the newest mesh.
fn training_nodes(fleet: &Fleet) -> Vec<usize> {
    let history = fleet.history();
    let mesh = history.of("planned").last().and_then(|plan| plan["mesh"].as_array());
    let mut nodes = fleet.live();
    nodes.retain(|node| mesh.is_some_and(|mesh| mesh.contains(&name(*node).into())));
    nodes
}

/// A worker that waits in the phase of a fault.
enum Hold {
    Breakpoint(PathBuf),
    /// It has stopped itself inside NCCL.
    Stopped(Process),
    /// The fault needs no worker to wait.
    None,
}

impl Hold {
    fn release(self) {
        match self {
            Self::Breakpoint(file) => fs::remove_file(file).expect("the breakpoint"),
            Self::Stopped(worker) => assert!(worker.signal(SIGCONT)),
            Self::None => {}
        }
    }
}

fn inject(fleet: &mut Fleet, fault: Fault) -> Option<Strike> {
    let nodes = if fault.phase.is_early() { fleet.live() } else { training_nodes(fleet) };
    let node = nodes[fault.victim % nodes.len()];
    let gpus = fleet.gpus(node);
    let local_rank = fault.victim / nodes.len() % gpus.len();
    let gpu = gpus.start + local_rank;
    eprintln!("{:?} of {}, GPU {gpu}, in {:?}", fault.kind, name(node), fault.phase);

    // A fourth node comes, or else one is preempted with a notice.
    let changes_mesh = matches!(fault.phase, Phase::LaterInit | Phase::Reshard);
    let mut leaver = None;
    if changes_mesh && fleet.live().len() > MIN_NODES {
        leaver = nodes.iter().copied().find(|other| *other != node);
    }
    let hold = reach(fleet, fault, node, gpu, |fleet| match leaver {
        Some(leaver) => fleet.signal(leaver, SIGTERM),
        None if changes_mesh => fleet.add_machine(),
        None => {}
    })?;

    let bystanders = training_nodes(fleet)
        .into_iter()
        .filter(|other| ![Some(node), leaver].contains(&Some(*other)));
    let mut strike = Strike {
        fault,
        bystanders: bystanders.flat_map(|other| fleet.workers(other)).collect(),
        earlier_faults: fleet.nccl.victims().len(),
        earlier_exits: fleet.exits.len(),
        at: timestamp(),
        over: 0,
    };
    match fault.kind {
        Kind::Freeze | Kind::PowerOff => {
            fleet.vanish(node, if fault.kind == Kind::Freeze { SIGSTOP } else { SIGKILL });
            if fleet.live().len() < MIN_NODES {
                fleet.sleep(Duration::from_secs(3));
                fleet.add_machine();
            }
        }
        Kind::MassNotice => {
            strike.bystanders = fleet.workers(node);
            let taken = fleet.live().into_iter().filter(|other| *other != node);
            taken.for_each(|other| fleet.preempt(other));
            hold.release();
            let are_gone = |fleet: &Fleet| (fleet.live().len() <= 1).then_some(());
            fleet.wait(LIMIT, are_gone).expect("the notices end");
            while fleet.live().len() < MIN_NODES {
                fleet.add_machine();
            }
        }
        Kind::PauseWorker(pause) => {
            let worker = match &hold {
                Hold::Stopped(worker) => worker.clone(),
                _ => fleet.workers(node).swap_remove(local_rank),
            };
            assert!(worker.signal(SIGSTOP));
            fleet.sleep(pause);
            assert!(worker.signal(SIGCONT), "a pause of {pause:?} cost a worker");
            hold.release();
        }
        Kind::PauseNode(pause) => {
            fleet.signal(node, SIGSTOP);
            fleet.sleep(pause);
            fleet.signal(node, SIGCONT);
            hold.release();
        }
        Kind::GpuError(seen_by) => {
            fleet.nccl.sticky(gpu, seen_by, 1);
            hold.release();
            wait_for_errors(fleet, &strike, &[gpu])?;
        }
        Kind::BadGpu(seen_by) => {
            fleet.nccl.sticky_always(gpu, seen_by, 1);
            hold.release();
            // The job can only do without that node if it has another.
            if fleet.live().len() == MIN_NODES {
                fleet.add_machine();
            }
            wait_for_errors(fleet, &strike, &[gpu])?;
        }
        Kind::SharedGpuError(seen_by) => {
            let gpus: Vec<_> = nodes.iter().flat_map(|node| fleet.gpus(*node)).collect();
            gpus.iter().for_each(|gpu| fleet.nccl.sticky(*gpu, seen_by, 1));
            hold.release();
            wait_for_errors(fleet, &strike, &gpus)?;
        }
    }
    strike.over = timestamp();
    Some(strike)
}

/// Waits until the victim is in the fault's phase, which `trigger` may have to bring about.
fn reach(
    fleet: &mut Fleet,
    fault: Fault,
    node: usize,
    gpu: usize,
    trigger: impl FnOnce(&mut Fleet),
) -> Option<Hold> {
    let is_gpu_error =
        matches!(fault.kind, Kind::GpuError(_) | Kind::BadGpu(..) | Kind::SharedGpuError(_));
    match fault.phase {
        Phase::Start if is_gpu_error => Some(Hold::None),
        Phase::Start => {
            let hold = at_breakpoint(fleet, node, activity::Phase::Starting, trigger)?;
            // Nodes that share only a folder need their first one until they have joined.
            let nodes = fleet.job.nodes;
            let has_all =
                |fleet: &Fleet| fleet.history().of("node_admitted").nth(nodes - 1).map(drop);
            fleet.wait(LIMIT, has_all).expect("all nodes join");
            Some(hold)
        }
        Phase::FirstInit | Phase::LaterInit => inside_nccl(fleet, node, gpu, CREATE, trigger),
        Phase::Transfer => inside_nccl(fleet, node, gpu, SEND, trigger),
        Phase::FirstStep | Phase::Compute if fault.percent == 0 => {
            at_breakpoint(fleet, node, activity::Phase::Computing, trigger)
        }
        Phase::FirstStep | Phase::Compute => {
            at_breakpoint(fleet, node, activity::Phase::Computing, trigger)?.release();
            fleet.sleep(fleet.job.step * fault.percent / 100);
            Some(Hold::None)
        }
        Phase::Reshard => at_breakpoint(fleet, node, activity::Phase::Resharding, trigger),
        Phase::Save => at_breakpoint(fleet, node, activity::Phase::Saving, trigger),
    }
}

fn at_breakpoint(
    fleet: &mut Fleet,
    node: usize,
    phase: activity::Phase,
    trigger: impl FnOnce(&mut Fleet),
) -> Option<Hold> {
    let file = fleet.breakpoints(node).join(breakpoint::name(phase));
    fs::write(&file, "").expect("a breakpoint");
    trigger(fleet);
    let is_reached = |_: &Fleet| (file.metadata().ok()?.len() > 0).then_some(());
    if wait_for_phase(fleet, is_reached).is_none() {
        Hold::Breakpoint(file).release();
        return None;
    }
    Some(Hold::Breakpoint(file))
}

fn inside_nccl(
    fleet: &mut Fleet,
    node: usize,
    gpu: usize,
    call: &str,
    trigger: impl FnOnce(&mut Fleet),
) -> Option<Hold> {
    let earlier = fleet.nccl.victims().len();
    fleet.nccl.fault(gpu, call, 1, Action::Stop);
    trigger(fleet);
    let stopped = |fleet: &Fleet| {
        let records = fleet.nccl.records().into_iter().filter(|record| record.is_fault());
        // The worker logs the fault first. A SIGCONT before it has stopped would be lost.
        records.skip(earlier).find(|record| {
            record.text.starts_with("fault stop") && invariants::is_stopped(record.pid)
        })
    };
    let Some(record) = wait_for_phase(fleet, stopped) else {
        fleet.nccl.disarm(gpu);
        return None;
    };
    let mut workers = fleet.workers(node).into_iter();
    workers.find(|worker| worker.pid.as_raw() == record.pid).map(Hold::Stopped)
}

/// Waits until each of these GPUs has had its error. Returns `None` if none had: not every trainer
/// makes every kind of call.
fn wait_for_errors(fleet: &mut Fleet, strike: &Strike, gpus: &[usize]) -> Option<()> {
    let failed = |fleet: &Fleet| {
        let errors = strike.errors(&fleet.nccl);
        gpus.iter().filter(|gpu| errors.iter().any(|error| error.gpu == **gpu)).count()
    };
    wait_for_phase(fleet, |fleet| (failed(fleet) == gpus.len()).then_some(()));
    let has_happened = failed(fleet) > 0;
    if !has_happened || !matches!(strike.fault.kind, Kind::BadGpu(..)) {
        gpus.iter().for_each(|gpu| fleet.nccl.repair(*gpu));
    }
    has_happened.then_some(())
}

/// Waits until the job trains again, and checks the invariants.
fn recover(fleet: &mut Fleet, strike: &Strike) {
    invariants::dead_contexts_are_replaced(fleet, strike);
    let history = wait_for_step(fleet, strike.over, "the fault");
    invariants::check(fleet, strike, &history);
    eprintln!("  settled after {:.1?}", Duration::from_micros(timestamp() - strike.at));
    if matches!(strike.fault.kind, Kind::BadGpu(..)) {
        // The next fault must not meet a job that is still losing workers.
        fleet.nccl.heal();
        wait_for_step(fleet, timestamp(), "the repair of a GPU");
    }
}
