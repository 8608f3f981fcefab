//! Keeps the requests to leave or stop, and carries out the agent's exit.
//!
//! The heartbeat passes a request on to the leader. The exit starts with `begin`, and `poll` then
//! waits for the workers, the ledger writes, and the peers that must learn of the job's end.
//! `Outcome::Failed(_, false)` is a failure after which a restart may succeed.

use std::{sync::Arc, time::Duration};

use job::{
    failure::FailureKind,
    state::{Node, Phase},
    vocabulary::ToWorker,
};

use super::{Context, Workers, io::Effect, leaving::LeaveDeadline, notice::Notice};
use crate::agent::ending::{Ended, Outcome, UNKNOWN_DEADLINE};

#[derive(Default)]
pub(super) struct Shutdown {
    /// This node is to leave the job, and has not necessarily begun to exit.
    pub(super) is_leaving: bool,
    deadline: Option<LeaveDeadline>,
    /// A signal has asked the node to leave now, whatever time the deadline leaves.
    signalled: bool,
    pub(super) is_preempted: bool,
    /// The fault for which the node leaves without being asked.
    fault: Option<String>,
    /// This node asks the whole job to save and stop.
    pub(super) stops_job: bool,
    exit: Option<Exit>,
    pub(super) has_exited: bool,
    /// The job has ended in a later state than this node knows.
    pub(super) is_outdated: bool,
}

struct Exit {
    /// `None` continues in a newer era.
    outcome: Option<Outcome>,
    kind: FailureKind,
    prints_summary: bool,
    began: Duration,
    /// Workers may exit by themselves, and ledger writes are awaited.
    graceful: bool,
    /// This agent leads, and so fails unless the ledger records how the job ended.
    records_end: bool,
}

impl Shutdown {
    pub(super) fn leave(&mut self) {
        self.is_leaving = true;
        self.signalled = true;
    }

    /// Without a deadline, the node leaves as it does for a signal.
    pub(super) fn on_preemption(&mut self, cx: &Context, deadline: Duration) {
        self.is_preempted = true;
        match deadline {
            UNKNOWN_DEADLINE => self.leave(),
            deadline => self.leave_by(cx, deadline),
        }
    }

    fn leave_by(&mut self, cx: &Context, deadline: Duration) {
        self.is_leaving = true;
        self.deadline = Some(LeaveDeadline::new(cx, self.deadline.take(), deadline));
    }

    /// Leaves without losing state, because this node cannot go on (STOP-1).
    pub(super) fn give_up(&mut self, cx: &mut Context, why: &str) {
        if self.fault.is_none() {
            cx.warn(format!("{why}; this node hands over or saves its state, and leaves"));
            self.fault = Some(why.into());
        }
        self.leave_by(cx, cx.now());
    }

    /// When the step in progress is to be abandoned, if this node has a deadline.
    pub(super) fn abandon_at(&mut self, cx: &Context, workers: &Workers) -> Option<Duration> {
        self.deadline.as_mut().map(|deadline| deadline.abandon_at(cx, workers))
    }

    /// Whether a leaving node has time for a step after the one in progress.
    pub(super) fn trains_on(&self, cx: &Context, workers: &Workers) -> bool {
        let Some(deadline) = &self.deadline else { return false };
        !self.signalled && deadline.allows_another_step(cx, &workers.pace)
    }

    pub(super) fn time_left(&self, cx: &Context) -> Option<Duration> {
        self.deadline.as_ref().map(|deadline| deadline.time_left(cx))
    }

    /// A request to leave or stop still holds in the next era.
    pub(super) fn into_next_era(self) -> Self {
        Self { exit: None, has_exited: false, ..self }
    }

    /// Whether a node without a quorum should leave now, instead of waiting for one to return.
    pub(super) fn leaves_without_quorum(&self, cx: &Context, unanswered: Duration) -> bool {
        let is_out_of_time = self.time_left(cx) == Some(Duration::ZERO);
        let hurries = self.signalled || (is_out_of_time && self.fault.is_none());
        let timeout = if hurries { cx.stretched().reform } else { cx.timeouts.step };
        self.is_leaving && unanswered > timeout
    }

    pub(super) fn has_begun(&self) -> bool {
        self.exit.is_some()
    }

    /// The outcome when the job goes on without this process.
    pub(super) fn evicted(&self, kind: FailureKind, cause: &str, refused: bool) -> Outcome {
        match (refused, self.is_leaving || kind == FailureKind::Left) {
            (true, _) => Outcome::Refused(cause.into()),
            (false, true) => Outcome::Left,
            (false, false) => Outcome::Fenced(cause.into()),
        }
    }

    /// Starts the exit. The first outcome stands, but a later interrupt ends the grace period.
    pub(super) fn begin(
        &mut self,
        cx: &mut Context,
        workers: &Workers,
        leads: bool,
        outcome: Option<Outcome>,
        kind: FailureKind,
    ) {
        if let Some(exit) = &mut self.exit {
            exit.graceful &= outcome != Some(Outcome::Interrupted);
            return;
        }
        let graceful = !matches!(
            outcome,
            None | Some(Outcome::Interrupted | Outcome::Fenced(_) | Outcome::Refused(_))
        );
        if graceful {
            workers.tell_all(cx, &ToWorker::End);
        }
        let records_end = leads
            && !self.is_outdated
            && matches!(outcome, Some(Outcome::Finished | Outcome::Stopped));
        if records_end {
            cx.publish();
        }
        let prints_summary = prints_summary(cx, leads);
        let began = cx.now();
        self.exit = Some(Exit { outcome, kind, prints_summary, began, graceful, records_end });
    }

    /// Exits once nothing is left to wait for.
    pub(super) fn poll(&mut self, cx: &mut Context, workers: &Workers, leads: bool) {
        let Some(exit) = &mut self.exit else { return };
        let Some(mut outcome) = exit.outcome.clone() else {
            self.has_exited = true;
            return cx.emit(Effect::Exit(None));
        };
        let waited = cx.since(exit.began);
        let grace = if exit.graceful { cx.timeouts.reap } else { Duration::ZERO };
        if waited >= grace {
            workers.kill_all(cx);
        }
        // A leader stays until its peers have learned of the job's end. A leader that only leaves
        // must go at once, because it decides nothing any more (LIVE-1).
        let informs_peers =
            exit.graceful && outcome != Outcome::Left && leads && !cx.links.is_empty();
        let awaits_exits =
            (informs_peers || !workers.is_empty()) && waited < grace + cx.timeouts.budget;
        let is_writing = exit.graceful && !cx.writes.is_empty();
        if awaits_exits || (is_writing && waited < cx.timeouts.long_phase()) {
            return;
        }
        if is_writing {
            let why = "a write to the ledger (commit log) hangs: check the checkpoint folder";
            outcome = Outcome::Failed(why.into(), false);
            exit.kind = FailureKind::Other;
        } else if let Some(why) = &cx.writes.unrecorded
            && exit.records_end
        {
            let why = format!("{why}; fix that and run the same command on these nodes");
            outcome = Outcome::Failed(why, false);
        }
        report_lost_steps(cx, workers, &mut outcome);
        // A node that has left because of its own fault must not exit as if all were well.
        match (&outcome, &self.fault) {
            (Outcome::Left | Outcome::Stopped, Some(why)) => {
                outcome = Outcome::Fenced(why.clone());
                exit.kind = FailureKind::Data;
            }
            (Outcome::Failed(_, false), Some(_)) => exit.kind = FailureKind::Data,
            _ => {}
        }
        self.has_exited = true;
        let state = (cx.raft.applied > 0 && !self.is_outdated).then(|| Arc::clone(&cx.job));
        let speaks = exit.prints_summary && !self.is_outdated;
        cx.emit(Effect::Exit(Some(Ended { kind: exit.kind, outcome, state, speaks })));
    }
}

/// STOP-1: an exit that loses steps says how many. A stopped job's summary does so itself.
fn report_lost_steps(cx: &mut Context, workers: &Workers, outcome: &mut Outcome) {
    let job = &cx.job;
    let saved = cx.newest_checkpoint().0;
    let unsaved = workers.reached.0.saturating_sub(saved);
    let is_last =
        job.phase == Phase::Stopping || job.live_nodes().all(|(name, _)| *name == cx.me.node);
    let handed_over = cx.myself().and_then(Node::fenced).is_some() || cx.raft.leader.is_some();
    let lost = format!("{unsaved} steps after step {saved} are not saved and are lost");
    match outcome {
        _ if unsaved == 0 => {}
        Outcome::Failed(why, false) => *why = format!("{why}; {lost}"),
        Outcome::Left if handed_over => {
            let restore = job.seal.as_ref().map(|seal| seal.restore.step());
            let has_rank = job.sealed_members.iter().any(|member| member.node == cx.me.node);
            let has_rolled_back = restore.is_some_and(|restore| restore.0 == saved);
            if has_rolled_back && !has_rank {
                cx.emit(Effect::Notice(Notice::Unsaved(lost)));
            }
        }
        Outcome::Interrupted if is_last => cx.emit(Effect::Notice(Notice::Unsaved(lost))),
        Outcome::Interrupted | Outcome::Left => {
            let line = format!("{lost}, unless the other nodes hold the whole state");
            cx.emit(Effect::Notice(Notice::Unsaved(line)));
        }
        _ => {}
    }
}

/// One node reports the job's end: the one with rank 0 of the newest plan, or else the leader.
pub(super) fn prints_summary(cx: &Context, leads: bool) -> bool {
    let first = cx.job.plan.as_ref().and_then(|plan| plan.members.first());
    let first = first.map(|first| &first.worker.node);
    match first.filter(|name| cx.job.nodes.get(name).is_some_and(Node::is_live)) {
        Some(name) => *name == cx.me.node || (leads && cx.links.is_empty()),
        None => leads,
    }
}
