//! Decides whether a worker's fatal error is its node's or the job's (BLAME-1).
//!
//! The error itself does not tell: a bad GPU and a bad token id both give a CUDA error. So the node
//! exits, and the job watches where the error occurs next. It is the job's if it occurs on other
//! nodes too, and the node's if it follows that node to other ranks.
//!
//! Crashes are counted too, since a GPU's error can cause one. They can have a node refused, but only
//! `elastic.max_failures` of them end the job.

use std::collections::BTreeSet;

use crate::{
    NodeId, Step,
    failure::{
        FailureKind,
        worker_errors::{WorkerErrors, WorkerFailure},
    },
    plan::{Member, WorkerRef},
    planner::{Heard, Limits, Observed, absence, first_of, mesh::workers_of_plan},
    report::{WorkerReport, WorkerState},
    state::{JobState, Node, Phase, Standing},
    unstable::{Command, Decision},
};

/// Failures of one node at one step after which it gets other ranks.
const MOVE_AFTER: u32 = 2;

/// The first fatal error, or the first crash, that a node reports.
struct NodeError<'a> {
    worker: WorkerRef,
    kind: FailureKind,
    why: &'a str,
    /// The steps that the worker had applied.
    step: Step,
    was_ready: bool,
}

impl<'a> NodeError<'a> {
    fn new(
        state: &JobState,
        worker: WorkerRef,
        report: &WorkerReport,
        kind: FailureKind,
        why: &'a str,
    ) -> Self {
        let sealed = state.chain.last().map(|link| link.generation);
        let progress = report.progress.filter(|progress| Some(progress.generation) == sealed);
        let step = progress.map_or(state.committed, |progress| progress.step);
        Self { worker, kind, why, step, was_ready: report.address.is_some() }
    }

    /// Nodes that fail together all get one `step`.
    fn failure(&self, state: &JobState, step: Step) -> WorkerFailure {
        WorkerFailure {
            node: self.worker.node.clone(),
            incarnation: self.worker.incarnation,
            generation: state.generation(),
            step,
            is_fatal: self.kind != FailureKind::Crashed,
        }
    }
}

pub(super) fn record_crashes(state: &JobState, view: &Observed) -> Vec<Command> {
    let crashes = crashes(state, view);
    let Some(first) = crashes.first() else { return Vec::new() };
    // Workers of a node that die one after another would otherwise count once for each new plan.
    if !state.is_sealed() {
        return Vec::new();
    }
    let failures = crashes.iter().map(|crash| crash.failure(state, first.step));
    failures.map(Command::RecordWorkerError).collect()
}

/// Removes the nodes whose workers report a fatal error or keep crashing, or fails the job.
pub(super) fn decide(state: &JobState, view: &Observed, limits: &Limits) -> Decision {
    if !state.is_going() {
        return Decision::default();
    }
    let errors = reported(state, view);
    let crashes = crashes(state, view);
    let Some(first) = errors.first().or(crashes.first()) else { return Decision::default() };
    if awaits_other_ranks(state, view, limits) {
        return wait(first);
    }
    if errors.is_empty() {
        return Vec::from_iter(refuse_if_bad(state, view, first, &state.ext().worker_errors))
            .into();
    }
    let has_working_node = view.live(state).any(|(_, _, heard)| heard.is_some_and(has_started));
    let (unfit, unexplained): (Vec<_>, Vec<_>) =
        errors.iter().partition(|error| !error.was_ready && has_working_node);
    let mut commands =
        Vec::from_iter(unfit.into_iter().map(|error| remove_unfit(state, view, error)));
    let Some(first) = unexplained.first() else { return commands.into() };

    let mut record = state.ext().worker_errors.clone();
    for error in &unexplained {
        record.add(&error.failure(state, first.step));
    }
    match verdict(state, view, limits, first, &record) {
        Verdict::Wait => return Decision { commands, ..wait(first) },
        Verdict::FailJob => commands.push(fail(view, first, &record)),
        Verdict::RemoveNodes => {
            for error in &unexplained {
                commands.push(Command::RecordWorkerError(error.failure(state, first.step)));
                let refusal = refuse_if_bad(state, view, error, &record);
                commands.push(refusal.unwrap_or_else(|| evict(view, error)));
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
    let mut errors = reported(state, view);
    errors.extend(crashes(state, view));
    let record = &state.ext().worker_errors;
    let is_in_doubt = |error: &NodeError| match error.kind {
        FailureKind::Crashed => record.excess(&error.worker.node) > MOVE_AFTER,
        _ => {
            workers_of_plan(state).any(|worker| *worker == error.worker)
                && (!state.has_advanced() || record.has_fatal_error_at(error.step))
        }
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
    let Some((node, _)) = state.most_failing_node() else { return 0 };
    let could_replace = |other: &NodeId| other != node && !state.exclusions().contains_key(other);
    let is_alone =
        state.spec.min_nodes <= 1 && !state.live_nodes().any(|(other, _)| could_replace(other));
    if is_alone { 0 } else { state.ext().worker_errors.excess(node) }
}

/// Gives other ranks, and so other samples and layers, to a node that keeps failing at one step.
/// It alternates between its usual ranks and those. `members` are grouped by node.
pub(super) fn move_failing_node(state: &JobState, members: &mut [Member]) {
    let Some((node, failures)) = state.most_failing_node() else { return };
    if !failures.is_multiple_of(MOVE_AFTER) {
        return;
    }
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
    let counts = record.fatal_counts();
    let is_unaffected = |(name, node, heard): &(&NodeId, &Node, Option<&Heard>)| {
        node.standing == Standing::Active
            && !counts.contains_key(name)
            && !heard.is_some_and(has_error)
            // One that has failed its health check starts no worker, and so shows nothing.
            && (!state.exclusions().contains_key(name) || heard.is_some_and(has_started))
    };
    let unaffected = view.live(state).filter(is_unaffected).count();
    let min_nodes = state.spec.min_nodes.max(1) as usize;

    if state.has_advanced() {
        // The job has worked, so a restart may cure an error that all nodes share. At a worker's
        // start, that may be an outage of the storage, which takes more attempts to outlast.
        let attempts = if first.was_ready { 1 } else { state.spec.max_failures.max(1) };
        let repeats = counts.values().filter(|count| **count > attempts).count();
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
    let mut errors = Vec::new();
    for (name, node, heard) in view.live(state) {
        let mut reports = heard.iter().flat_map(|heard| &heard.report.workers);
        errors.extend(reports.find_map(|report| {
            let (kind, why) = view.fatal_error(name, report)?;
            let incarnation = node.incarnation;
            let worker = WorkerRef { node: name.clone(), incarnation, worker: report.worker };
            Some(NodeError::new(state, worker, report, kind, why))
        }));
    }
    errors
}

/// Of the ranks of the newest plan. One that only hangs may still return.
fn crashes<'a>(state: &'a JobState, view: &'a Observed) -> Vec<NodeError<'a>> {
    if view.failures.is_empty() || !state.is_going() {
        return Vec::new();
    }
    let crash = |worker: &WorkerRef| {
        let kinds = view.failures.get(&worker.node)?;
        let report = view.worker(state, worker)?;
        let (WorkerState::Dying(why) | WorkerState::Lost(why)) = &report.state else { return None };
        let has_crashed = kinds.contains(&(worker.worker, FailureKind::Crashed))
            && !absence::is_suspected(state, view, worker);
        has_crashed
            .then(|| NodeError::new(state, worker.clone(), report, FailureKind::Crashed, why))
    };
    let mut crashes = Vec::from_iter(workers_of_plan(state).filter_map(crash));
    crashes.dedup_by(|a, b| a.worker.node == b.worker.node);
    crashes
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
    let others = Vec::from_iter(record.fatal_counts().into_keys().filter(|other| *other != node));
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
    match state.has_advanced() {
        true => evict(view, error),
        false => refuse(view, error, format!("its worker cannot run: {}", error.why)),
    }
}

/// A job that needs the node cannot exclude it. It refuses it instead, so that it gets replaced.
fn refuse_if_bad(
    state: &JobState,
    view: &Observed,
    error: &NodeError,
    record: &WorkerErrors,
) -> Option<Command> {
    let node = &error.worker.node;
    let count = record.excess(node);
    let limit = view.settings.max_node_failures;
    let follows_node = count > MOVE_AFTER
        && workers_of_plan(state).any(|worker| *worker == error.worker)
        && workers_of_plan(state).any(|worker| worker.node != *node);
    if !follows_node || !(1..=count).contains(&limit) {
        return None;
    }
    let cause = format!(
        "its workers failed {count} more times at step {} than any other node's, also as other \
         ranks (elastic.max_node_failures). Replace the machine. The last error: {}",
        error.step.next(),
        error.why
    );
    Some(refuse(view, error, cause))
}

fn evict(view: &Observed, error: &NodeError) -> Command {
    let cause = format!("its worker cannot run: {}", error.why);
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Evict { node, incarnation, cause, at: view.clock, kind: Some(FailureKind::Other) }
}

fn refuse(view: &Observed, error: &NodeError, cause: String) -> Command {
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Refuse { node, incarnation, cause, at: view.clock, kind: Some(FailureKind::Other) }
}
