//! Records the failures of nodes, and excludes those that keep failing or fail their health check.
//! An *excluded* node stands by, and a *quarantined* one was removed for computing wrong results.

use job_types::NodeId;

use crate::{
    failure::FailureKind,
    hosts::{Cause, Exclusion, HostChange},
    planner::{ranks::workers_of_plan, view::View},
    report::{WorkerReport, WorkerState},
    state::{JobState, Standing},
    vocabulary::{Command, Decision},
};

/// Characters of a worker's error that become part of a reason.
const MAX_ERROR: usize = 300;

/// Adds its commands to `decision`, and applies them to `next`. Runs before evictions, which remove
/// the nodes whose workers report a fatal error.
pub(super) fn decide(decision: &mut Decision, next: &mut JobState, view: &View) {
    if next.is_going() {
        update_records(decision, next, view);
    }
    let commands = track_machines(next, view);
    decision.add(next, commands.into());
}

/// Ties a node's records to its machine. `RunsOn` clears them for a replacement with the same ID.
fn track_machines(state: &JobState, view: &View) -> Vec<Command> {
    let runs_on = |name: NodeId| {
        let heartbeat = view.heartbeat(&name)?;
        let machine = heartbeat.machine?;
        let is_admitted_process = state.nodes.get(&name)?.boot == heartbeat.boot;
        let owns_id = is_admitted_process || state.replaces_quarantined(heartbeat, machine);
        (owns_id && state.recorded_machine(&name) != Some(machine))
            .then_some(Command::ChangeHost(name, HostChange::RunsOn { machine, at: view.clock }))
    };
    state.tracked_nodes().into_iter().filter_map(runs_on).collect()
}

/// Records failures, excludes nodes, and lifts temporary exclusions after a passed health check.
fn update_records(decision: &mut Decision, next: &mut JobState, view: &View) {
    let limit = view.settings.elastic.max_node_failures;
    let at = view.clock;
    let mut change = |next: &mut JobState, node: &NodeId, change| {
        decision.add(next, vec![Command::ChangeHost(node.clone(), change)].into());
    };
    let mut failed = Vec::new();
    for (name, kind, report) in failed_workers(next, view) {
        let (WorkerState::Dying(why) | WorkerState::Lost(why) | WorkerState::Fatal(why)) =
            &report.state
        else {
            continue;
        };
        let trains =
            || workers_of_plan(next).any(|rank| rank.node == *name && rank.worker == report.worker);
        if let Some(cause) = Cause::of_check(kind) {
            change(next, name, HostChange::Exclude(Exclusion { cause, reason: why.clone(), at }));
        } else if limit > 0 && matches!(kind, FailureKind::Crashed | FailureKind::Other) && trains()
        {
            failed.push((name, why));
        }
    }
    // The state ignores repeated reports, and blames no node if several fail in one incident or at
    // one step. So only a node that fails alone gains a failure, and testing the first is enough.
    for (name, _) in &failed {
        let generation = next.generation();
        let reports = workers_of_plan(next).filter_map(|worker| view.worker(next, worker));
        let progress = reports.filter_map(|report| report.progress);
        let steps = progress.filter(|last| last.generation == generation).map(|last| last.step);
        let step = steps.max().unwrap_or(next.committed);
        change(next, name, HostChange::Failed { generation, step, at });
    }
    if let Some((name, why)) = failed.first()
        && let Some(count) = next.excess_failures(name, limit)
    {
        let why: String = why.chars().take_while(|c| *c != '\n').take(MAX_ERROR).collect();
        let why = why.replace(char::is_control, " ");
        let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
        let reason = format!(
            "its workers failed {times} within a day (elastic.max_node_failures), the last \
             time with {why}"
        );
        change(next, name, HostChange::Exclude(Exclusion { cause: Cause::Failures, reason, at }));
    }
    let temporary =
        next.exclusions().iter().filter(|(_, exclusion)| exclusion.cause.is_temporary());
    let passed = temporary.map(|(name, _)| name).filter(|name| has_passed(next, view, name));
    for name in passed.cloned().collect::<Vec<_>>() {
        change(next, &name, HostChange::PassedCheck { at });
    }
}

fn failed_workers<'a>(
    state: &JobState,
    view: &'a View,
) -> Vec<(&'a NodeId, FailureKind, &'a WorkerReport)> {
    let mut found = Vec::new();
    for (name, heard) in view.heard.iter().filter(|(_, heard)| !heard.heartbeat.failures.is_empty())
    {
        let Some(node) = state.nodes.get(name) else { continue };
        if node.standing == Standing::Active && heard.is_from(node) {
            found.extend(heard.heartbeat.failures.iter().filter_map(|(id, kind)| {
                Some((name, *kind, heard.workers().iter().find(|report| report.worker == *id)?))
            }));
        }
    }
    found
}

/// Whether all of a node's workers run, which they do only after its health check has passed.
fn has_passed(state: &JobState, view: &View, name: &NodeId) -> bool {
    let runs = |it: &&WorkerReport| matches!(it.state, WorkerState::Starting | WorkerState::Ready);
    state.nodes.get(name).zip(view.heard.get(name)).is_some_and(|(node, heard)| {
        let running = heard.workers().iter().filter(runs).count();
        heard.is_from(node) && running >= node.slots as usize
    })
}
