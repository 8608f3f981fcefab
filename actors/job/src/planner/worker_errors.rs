//! Decides whether a worker's fatal error is its node's or the job's (BLAME-1).
//!
//! The error itself does not tell: a bad GPU and a bad token id both give a CUDA error. So the node
//! exits, and the job watches where the error occurs next. It is the job's if it occurs on other
//! nodes too, and the node's if it follows that node to other ranks.
//!
//! Only a job that has yet to make its first step ends at once. For any other, a restart may cure an
//! error that all nodes share, so errors count against `elastic.max_failures`, as crashes do.
//! A node's *excess* is how many more times than any other node it has failed at one step.

use std::collections::BTreeSet;

use job_types::{NodeId, Step, first_of};

use crate::{
    failure::{
        FailureKind,
        worker_errors::{WorkerErrors, WorkerFailure},
    },
    plan::{Member, WorkerRef},
    planner::{
        Limits,
        ranks::{is_suspected, workers_of_plan},
        view::{Heard, View},
    },
    report::{WorkerReport, WorkerState},
    state::{JobState, Node, Phase, Standing},
    vocabulary::{Command, Decision},
};

/// Failures of one node at one step after which it gets other ranks.
const MOVE_AFTER: u32 = 2;
/// Failures after which it has had both the first and the last ranks.
const MOVED_TWICE: u32 = 2 * MOVE_AFTER;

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

    /// The record of this error. The caller passes one `step` for all nodes that fail together.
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

pub(super) fn record_crashes(state: &JobState, view: &View) -> Vec<Command> {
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
pub(super) fn decide(state: &JobState, view: &View, limits: &Limits) -> Decision {
    if !state.is_going() {
        return Decision::default();
    }
    let errors = fatal_errors(state, view);
    let crashes = crashes(state, view);
    let Some(first) = errors.first().or(crashes.first()) else { return Decision::default() };
    if awaits_other_ranks(state, view, limits) {
        return wait(first);
    }
    if errors.is_empty() {
        let refusal = refuse_if_bad(state, view, first, &state.worker_errors);
        return Vec::from_iter(refusal).into();
    }
    let has_working_node = view.live(state).any(|(_, _, heard)| heard.is_some_and(has_started));
    // A job that has trained can start, so its failed starts are never held against it.
    let can_start = has_working_node || state.has_advanced();
    let (failed_starts, unexplained): (Vec<_>, Vec<_>) =
        errors.iter().partition(|error| !error.was_ready && can_start);
    let mut commands =
        Vec::from_iter(failed_starts.into_iter().map(|error| remove_unfit(state, view, error)));
    let Some(first) = unexplained.first() else { return commands.into() };

    let mut record = state.worker_errors.clone();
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
pub(super) fn awaits_other_ranks(state: &JobState, view: &View, limits: &Limits) -> bool {
    if state.phase != Phase::Running || view.now.saturating_sub(view.quiet_since) >= limits.seal {
        return false;
    }
    let mut errors = fatal_errors(state, view);
    errors.extend(crashes(state, view));
    let record = &state.worker_errors;
    let is_in_doubt = |error: &NodeError| match error.kind {
        FailureKind::Crashed => record.excess(&error.worker.node) > MOVE_AFTER,
        _ => {
            is_rank(state, error)
                && (!state.has_advanced() || record.has_fatal_error_at(error.step))
        }
    };
    // A rank that accuses a peer of a broken connection has already given up the step.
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
pub(super) fn of_one_node(state: &JobState, view: &View) -> u32 {
    match state.most_failing_node() {
        Some((node, _)) if can_blame(state, view, node) => state.worker_errors.excess(node),
        _ => 0,
    }
}

/// Whether failures that follow a node are evidence against it. A node with more than half of the
/// ranks keeps some samples wherever it is placed, and those may be the cause.
fn can_blame(state: &JobState, view: &View, node: &NodeId) -> bool {
    let ranks = &state.sealed_members;
    let own = ranks.iter().filter(|worker| worker.node == *node).count();
    view.settings.elastic.max_node_failures > 0 && !ranks.is_empty() && 2 * own <= ranks.len()
}

/// Gives other ranks, and so other samples and layers, to a node that keeps failing at one step.
/// It gets the first and the last ranks in turn. `members` are grouped by node.
pub(super) fn move_failing_node(state: &JobState, members: &mut [Member]) {
    let Some((node, failures)) = state.most_failing_node() else { return };
    if !failures.is_multiple_of(MOVE_AFTER) {
        return;
    }
    let is_first = members.first().is_some_and(|member| member.worker.node == *node);
    let to_back = is_first != failures.is_multiple_of(MOVED_TWICE);
    members.sort_by_key(|member| (member.worker.node == *node) == to_back);
}

enum Verdict {
    Wait,
    RemoveNodes,
    FailJob,
}

/// Decides whether the nodes or the job are at fault. `record` already includes the new errors.
fn verdict(
    state: &JobState,
    view: &View,
    limits: &Limits,
    first: &NodeError,
    record: &WorkerErrors,
) -> Verdict {
    if state.has_advanced() {
        // `failures_in_a_row` starts anew if all nodes exit and lose their stores. The record lasts.
        let is_shared = is_rank(state, first) && record.nodes_beyond(state.spec.max_failures) > 1;
        return if is_shared { Verdict::FailJob } else { Verdict::RemoveNodes };
    }
    let failed = record.with_fatal_errors();
    let is_unaffected = |(name, node, heard): &(&NodeId, &Node, Option<&Heard>)| {
        node.standing == Standing::Active
            && !failed.contains(name)
            && !heard.is_some_and(has_error)
            // A node that has failed its health check starts no worker, and so shows nothing.
            && (!state.exclusions().contains_key(name) || heard.is_some_and(has_started))
    };
    let has_unaffected = view.live(state).any(|node| is_unaffected(&node));
    if has_unaffected && !first.was_ready {
        // The other nodes' workers are starting, and will show whether any worker can.
        return Verdict::Wait;
    }
    if failed.len() > 1 {
        return Verdict::FailJob;
    }
    if has_unaffected {
        return Verdict::RemoveNodes;
    }
    let expects_nodes = state.spec.min_nodes > 1
        && state.phase == Phase::Running
        && view.now.saturating_sub(view.quiet_since) < limits.step;
    if expects_nodes { Verdict::Wait } else { Verdict::FailJob }
}

fn fatal_errors<'a>(state: &'a JobState, view: &'a View) -> Vec<NodeError<'a>> {
    let mut errors = Vec::new();
    for (name, node, heard) in view.live(state) {
        if let Some((report, kind, why)) = heard.and_then(|heard| heard.fatal_errors().next()) {
            let incarnation = node.incarnation;
            let worker = WorkerRef { node: name.clone(), incarnation, worker: report.worker };
            errors.push(NodeError::new(state, worker, report, kind, why));
        }
    }
    errors
}

/// The first crash on each node of the newest plan. A rank that hangs and may return is left out.
fn crashes<'a>(state: &'a JobState, view: &'a View) -> Vec<NodeError<'a>> {
    if view.heartbeats().all(|(_, beat)| beat.failures.is_empty()) || !state.is_going() {
        return Vec::new();
    }
    let crash = |worker: &WorkerRef| {
        let report = view.worker(state, worker)?;
        let (WorkerState::Dying(why) | WorkerState::Lost(why)) = &report.state else { return None };
        let has_crashed = view.has_crashed(worker) && !is_suspected(state, view, worker);
        has_crashed
            .then(|| NodeError::new(state, worker.clone(), report, FailureKind::Crashed, why))
    };
    let mut crashes = Vec::from_iter(workers_of_plan(state).filter_map(crash));
    crashes.dedup_by(|a, b| a.worker.node == b.worker.node);
    crashes
}

fn is_rank(state: &JobState, error: &NodeError) -> bool {
    workers_of_plan(state).any(|worker| *worker == error.worker)
}

pub(super) fn has_error(heard: &Heard) -> bool {
    heard.workers().iter().any(|worker| matches!(worker.state, WorkerState::Fatal(_)))
}

/// Whether a node shows that the job's workers can start.
fn has_started(heard: &Heard) -> bool {
    let has = |state| heard.workers().iter().any(|worker| worker.state == state);
    has(WorkerState::Ready) && !has(WorkerState::Starting) && !has_error(heard)
}

fn wait(error: &NodeError) -> Decision {
    let node = &error.worker.node;
    let why = error.why.lines().next().unwrap_or_default();
    let line = format!("waiting to see whether other nodes share the error of {node}: {why}");
    Decision { waiting: Some(line), ..Decision::default() }
}

fn fail(view: &View, error: &NodeError, record: &WorkerErrors) -> Command {
    let node = &error.worker.node;
    let mut others = record.with_fatal_errors();
    others.retain(|other| *other != node);
    let mut place = format!("worker on node {node}");
    if !others.is_empty() {
        place += &format!(
            " (workers on {} failed too)",
            first_of(&others, ", ", |node| node.to_string())
        );
    }
    let why = format!("{place}: {}", error.why);
    Command::Fail { why, final_: true, at: view.clock, kind: error.kind }
}

/// Removes a node whose worker cannot start, although others have started.
fn remove_unfit(state: &JobState, view: &View, error: &NodeError) -> Command {
    match state.has_advanced() {
        true => evict(view, error),
        false => refuse(view, error, format!("its worker cannot run: {}", error.why)),
    }
}

/// Refuses a node whose failures alone would end the job, so that its machine gets replaced.
fn refuse_if_bad(
    state: &JobState,
    view: &View,
    error: &NodeError,
    record: &WorkerErrors,
) -> Option<Command> {
    let node = &error.worker.node;
    let count = record.excess(node);
    let follows_node = count > state.spec.max_failures.max(MOVED_TWICE)
        && can_blame(state, view, node)
        && is_rank(state, error);
    if !follows_node {
        return None;
    }
    let cause = format!(
        "its workers failed {count} more times at step {} than any other node's, also as other \
         ranks (elastic.max_failures). Replace the machine. The last error: {}",
        error.step.next(),
        error.why
    );
    Some(refuse(view, error, cause))
}

fn evict(view: &View, error: &NodeError) -> Command {
    let cause = format!("its worker cannot run: {}", error.why);
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Evict { node, incarnation, cause, at: view.clock, kind: FailureKind::Other }
}

fn refuse(view: &View, error: &NodeError, cause: String) -> Command {
    let WorkerRef { node, incarnation, .. } = error.worker.clone();
    Command::Refuse { node, incarnation, cause, at: view.clock, kind: FailureKind::Other }
}
