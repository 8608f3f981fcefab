//! Decides whether a worker's fatal error is its node's or the job's (BLAME-1).
//!
//! The error itself does not tell: a bad GPU and a bad token id both give a CUDA error. So the node
//! exits, and the job watches where the error occurs next. It is the job's if it occurs on other
//! nodes too, and the node's if it follows that node to other ranks.

use std::collections::BTreeSet;

use crate::{
    NodeId, Step,
    failure::{FailureKind, worker_errors::WorkerErrors},
    plan::{Member, WorkerRef},
    planner::{Heard, Limits, Observed, first_of, mesh::workers_of_plan},
    report::{WorkerReport, WorkerState},
    state::{JobState, Node, Phase, Standing},
    unstable::{Command, Decision},
};

/// Errors of one node at one step after which it gets other ranks.
const MOVE_AFTER: u32 = 2;

/// The first fatal error that a node reports.
struct NodeError<'a> {
    worker: WorkerRef,
    kind: FailureKind,
    why: &'a str,
    /// The steps that the worker had applied.
    step: Step,
    was_ready: bool,
}

/// Removes the nodes whose workers report a fatal error, or fails the job.
pub(super) fn decide(state: &JobState, view: &Observed, limits: &Limits) -> Decision {
    let errors = reported(state, view);
    let Some(first) = errors.first().filter(|_| state.is_going()) else {
        return Decision::default();
    };
    if awaits_other_ranks(state, view, limits) {
        return wait(first);
    }
    let has_working_node = view.live(state).any(|(_, _, heard)| heard.is_some_and(has_started));
    let (unfit, unexplained): (Vec<_>, Vec<_>) =
        errors.iter().partition(|error| !error.was_ready && has_working_node);
    let mut commands =
        Vec::from_iter(unfit.into_iter().map(|error| remove_unfit(state, view, error)));
    let Some(first) = unexplained.first() else { return commands.into() };

    let mut record = state.ext().worker_errors.clone();
    for error in &unexplained {
        record.add(error.worker.node.clone(), first.step);
    }
    match verdict(state, view, limits, first, &record) {
        Verdict::Wait => return Decision { commands, ..wait(first) },
        Verdict::FailJob => commands.push(fail(view, first, &record)),
        Verdict::RemoveNodes => {
            for error in &unexplained {
                let node = error.worker.node.clone();
                let incarnation = error.worker.incarnation;
                commands.push(Command::RecordWorkerError { node, incarnation, step: first.step });
                commands.push(remove(state, view, error, &record));
            }
        }
    }
    commands.into()
}

/// Whether the next plan waits for the ranks that may be about to report the same error. It would
/// abort them, and the fastest node would look like the only one that fails. The first error of a
/// job that has trained is most likely a node's, so that recovery does not wait.
pub(super) fn awaits_other_ranks(state: &JobState, view: &Observed, limits: &Limits) -> bool {
    if state.phase != Phase::Running || view.now.saturating_sub(view.quiet_since) >= limits.seal {
        return false;
    }
    let errors = reported(state, view);
    let is_in_doubt = |error: &NodeError| {
        workers_of_plan(state).any(|worker| *worker == error.worker)
            && (!state.has_advanced() || state.ext().worker_errors.has_error_at(error.step))
    };
    let is_running = |report: &WorkerReport| {
        report.state == WorkerState::Ready
            && report.accuses.is_none_or(|(generation, _)| generation != state.generation())
    };
    let failed: BTreeSet<&NodeId> = errors.iter().map(|error| &error.worker.node).collect();
    errors.iter().any(is_in_doubt)
        && workers_of_plan(state)
            .filter(|worker| !failed.contains(&worker.node))
            .any(|worker| view.worker(state, worker).is_some_and(is_running))
}

/// The failures that do not count against `elastic.max_failures`, because one node caused them.
pub(super) fn of_one_node(state: &JobState) -> u32 {
    let Some((node, count)) = state.most_failing_node() else { return 0 };
    let is_alone = state.spec.min_nodes <= 1 && state.live_nodes().all(|(other, _)| other == node);
    if is_alone { 0 } else { count }
}

/// Gives other ranks, and so other samples and layers, to a node that keeps failing at one step.
/// `members` are grouped by node.
pub(super) fn move_failing_node(state: &JobState, members: &mut [Member]) {
    let Some((node, MOVE_AFTER..)) = state.most_failing_node() else { return };
    let is_first = members.first().is_some_and(|member| member.worker.node == *node);
    // To the back if it is first, and otherwise to the front.
    members.sort_by_key(|member| (member.worker.node == *node) == is_first);
}

enum Verdict {
    Wait,
    RemoveNodes,
    FailJob,
}

/// `record` includes the errors that are being decided on.
fn verdict(
    state: &JobState,
    view: &Observed,
    limits: &Limits,
    first: &NodeError,
    record: &WorkerErrors,
) -> Verdict {
    let counts = record.counts();
    let is_unaffected = |(name, node, heard): &(&NodeId, &Node, Option<&Heard>)| {
        node.standing == Standing::Active
            && !counts.contains_key(name)
            && !heard.is_some_and(has_error)
    };
    let unaffected = view.live(state).filter(is_unaffected).count();
    let min_nodes = state.spec.min_nodes.max(1) as usize;

    if state.has_advanced() {
        // The job has worked, so a restart may cure an error that all nodes share.
        let repeats = counts.values().filter(|count| **count > 1).count();
        let needed = if first.was_ready { min_nodes } else { 1 };
        let is_shared = repeats > 1 && unaffected < needed;
        return if is_shared { Verdict::FailJob } else { Verdict::RemoveNodes };
    }
    if unaffected > 0 && !first.was_ready {
        // Their workers are starting, and will show whether any can.
        return Verdict::Wait;
    }
    if counts.len() > 1 {
        return Verdict::FailJob;
    }
    if unaffected > 0 {
        return Verdict::RemoveNodes;
    }
    let expects_nodes = min_nodes > 1
        && state.phase == Phase::Running
        && view.now.saturating_sub(view.quiet_since) < limits.step;
    if expects_nodes { Verdict::Wait } else { Verdict::FailJob }
}

fn reported<'a>(state: &'a JobState, view: &'a Observed) -> Vec<NodeError<'a>> {
    let sealed = state.chain.last().map(|link| link.generation);
    let mut errors = Vec::new();
    for (name, node, heard) in view.live(state) {
        let mut reports = heard.iter().flat_map(|heard| &heard.report.workers);
        errors.extend(reports.find_map(|report| {
            let (kind, why) = view.fatal_error(name, report)?;
            let progress = report.progress.filter(|progress| Some(progress.generation) == sealed);
            Some(NodeError {
                worker: WorkerRef {
                    node: name.clone(),
                    incarnation: node.incarnation,
                    worker: report.worker,
                },
                kind,
                why,
                step: progress.map_or(state.committed, |progress| progress.step),
                was_ready: report.address.is_some(),
            })
        }));
    }
    errors
}

fn has_error(heard: &Heard) -> bool {
    heard.report.workers.iter().any(|worker| matches!(worker.state, WorkerState::Fatal(_)))
}

/// Whether a node shows that the job's workers can start.
fn has_started(heard: &Heard) -> bool {
    let has = |state| heard.report.workers.iter().any(|worker| worker.state == state);
    has(WorkerState::Ready) && !has(WorkerState::Starting) && !has_error(heard)
}

fn wait(error: &NodeError) -> Decision {
    let node = &error.worker.node;
    let why = error.why.lines().next().unwrap_or_default();
    let line = format!("waiting to see whether other nodes share the error of {node}: {why}");
    Decision { waiting: Some(line), ..Decision::default() }
}

fn fail(view: &Observed, error: &NodeError, record: &WorkerErrors) -> Command {
    let node = &error.worker.node;
    let others = Vec::from_iter(record.counts().keys().filter(|other| *other != node));
    let mut place = format!("worker on node {node}");
    if !others.is_empty() {
        place += &format!(
            " (workers on {} failed too)",
            first_of(&others, ", ", |node| node.to_string())
        );
    }
    let why = format!("{place}: {}", error.why);
    Command::Fail { why, final_: true, at: view.clock, kind: Some(error.kind) }
}

/// Removes a node whose worker cannot start, although those of another node can.
fn remove_unfit(state: &JobState, view: &Observed, error: &NodeError) -> Command {
    let cause = format!("its worker cannot run: {}", error.why);
    if state.has_advanced() { evict(view, error, cause) } else { refuse(view, error, cause) }
}

/// A job that needs the node cannot exclude it. It refuses it instead, so that it gets replaced.
fn remove(state: &JobState, view: &Observed, error: &NodeError, record: &WorkerErrors) -> Command {
    let node = &error.worker.node;
    let count = record.counts().get(node).copied().unwrap_or_default();
    let limit = view.settings.max_node_failures;
    let follows_node = count > MOVE_AFTER
        && record.counts().len() == 1
        && workers_of_plan(state).any(|worker| *worker == error.worker)
        && workers_of_plan(state).any(|worker| worker.node != *node);
    if follows_node && (1..=count).contains(&limit) {
        let cause = format!(
            "its workers failed {count} times at step {}, also as other ranks, and no other \
             node's did (elastic.max_node_failures). Replace the machine. The last error: {}",
            error.step.next(),
            error.why
        );
        return refuse(view, error, cause);
    }
    evict(view, error, format!("its worker cannot run: {}", error.why))
}

fn evict(view: &Observed, error: &NodeError, cause: String) -> Command {
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Evict { node, incarnation, cause, at: view.clock, kind: Some(FailureKind::Other) }
}

fn refuse(view: &Observed, error: &NodeError, cause: String) -> Command {
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Refuse { node, incarnation, cause, at: view.clock, kind: Some(FailureKind::Other) }
}
