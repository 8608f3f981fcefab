//! How an agent exits: after its workers, its ledger writes, and the peers that need the news.

use std::{sync::Arc, time::Duration};

use job::{
    failure::FailureKind,
    state::Phase,
    unstable::{Node, ToWorker},
};

use super::{Context, Workers, deadline::Notice, io::Effect};
use crate::{
    agent::ending::{Ended, Outcome},
    unstable::UNKNOWN_DEADLINE,
};

#[derive(Default)]
pub(super) struct Shutdown {
    leaving: bool,
    notice: Option<Notice>,
    /// A signal asked it to leave now, whatever time a notice leaves.
    signalled: bool,
    /// It has had a preemption notice.
    preempted: bool,
    /// Why the node leaves, if nobody asked it to.
    fault: Option<String>,
    stop_job: bool,
    exit: Option<Exit>,
    exited: bool,
    /// The job has ended in a later state than this node knows.
    is_outdated: bool,
}

struct Exit {
    /// `None` continues in a newer era.
    outcome: Option<Outcome>,
    kind: FailureKind,
    speaks: bool,
    began: Duration,
    /// Workers may exit by themselves, and ledger writes are awaited.
    graceful: bool,
    /// This is the leader, which checks that the ledger records how the job ended.
    concludes: bool,
}

impl Shutdown {
    pub(super) fn leave(&mut self) {
        (self.leaving, self.signalled) = (true, true);
    }

    /// The job has committed a drain of this node.
    pub(super) fn on_drained(&mut self) {
        self.leaving = true;
    }

    /// Without a deadline, the node leaves as it does for a signal.
    pub(super) fn on_preemption(&mut self, cx: &Context, deadline: Duration) {
        self.preempted = true;
        match deadline {
            UNKNOWN_DEADLINE => self.leave(),
            deadline => self.leave_by(cx, deadline),
        }
    }

    pub(super) fn is_preempted(&self) -> bool {
        self.preempted
    }

    fn leave_by(&mut self, cx: &Context, deadline: Duration) {
        self.leaving = true;
        self.notice = Some(Notice::new(cx, self.notice.take(), deadline));
    }

    /// Leaves without losing state, because this node cannot go on (STOP-1).
    pub(super) fn give_up(&mut self, cx: &mut Context, why: &str) {
        if self.fault.is_none() {
            cx.warn(format!("{why}; this node hands over or saves its state, and leaves"));
            self.fault = Some(why.into());
        }
        self.leave_by(cx, cx.now());
    }

    /// With a preemption deadline: when the step in progress is to be abandoned.
    pub(super) fn abandon_at(&mut self, cx: &Context, workers: &Workers) -> Option<Duration> {
        self.notice.as_mut().map(|notice| notice.abandon_at(cx, workers))
    }

    pub(super) fn trains_on(&self, cx: &Context, workers: &Workers) -> bool {
        let notice = self.notice.as_ref().filter(|_| !self.signalled);
        notice.is_some_and(|notice| notice.allows_another_step(cx, workers.pace()))
    }

    /// A request to leave or stop still holds in the next era.
    pub(super) fn into_next_era(self) -> Self {
        Self { exit: None, exited: false, ..self }
    }

    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    pub(super) fn stop_job(&mut self) {
        self.stop_job = true;
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Whether a node without a quorum should leave now, instead of waiting for one to return.
    pub(super) fn leaves_without_quorum(&self, cx: &Context, unanswered: Duration) -> bool {
        let is_due = self.notice.as_ref().is_some_and(|notice| notice.is_due(cx));
        let hurries = self.signalled || (is_due && self.fault.is_none());
        self.leaving && unanswered > if hurries { cx.stretched().reform } else { cx.timeouts.step }
    }

    pub(super) fn stops_job(&self) -> bool {
        self.stop_job
    }

    pub(super) fn has_begun(&self) -> bool {
        self.exit.is_some()
    }

    pub(super) fn has_exited(&self) -> bool {
        self.exited
    }

    pub(super) fn kind(&self) -> FailureKind {
        self.exit.as_ref().map_or(FailureKind::Other, |exit| exit.kind)
    }

    /// The outcome when the job goes on without this process start.
    pub(super) fn evicted(&self, kind: FailureKind, cause: &str, refused: bool) -> Outcome {
        match (refused, self.leaving || kind == FailureKind::Left) {
            (true, _) => Outcome::Refused(cause.into()),
            (false, true) => Outcome::Left,
            (false, false) => Outcome::Fenced(cause.into()),
        }
    }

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
        let concludes = leads
            && !self.is_outdated
            && matches!(outcome, Some(Outcome::Finished | Outcome::Stopped));
        if concludes {
            cx.publish();
        }
        self.exit = Some(Exit {
            outcome,
            kind,
            speaks: speaks(cx, leads),
            began: cx.now(),
            graceful,
            concludes,
        });
    }

    /// Exits once nothing is left to wait for.
    pub(super) fn poll(&mut self, cx: &mut Context, workers: &Workers, leads: bool) {
        let Some(exit) = &mut self.exit else { return };
        if exit.outcome.is_none() {
            self.exited = true;
            return cx.emit(Effect::Exit(None));
        }
        let waited = cx.since(exit.began);
        let grace = if exit.graceful { cx.timeouts.reap } else { Duration::ZERO };
        if waited >= grace {
            workers.kill_all(cx);
        }
        // A leader that exited first would leave the others without the news. One that only
        // leaves must go at once: it decides nothing any more (LIVE-1).
        let informs =
            exit.graceful && exit.outcome != Some(Outcome::Left) && leads && !cx.links.is_empty();
        let writes = exit.graceful && !cx.writes.is_empty();
        if (informs || !workers.is_empty()) && waited < grace + cx.timeouts.budget
            || writes && waited < cx.timeouts.long_phase()
        {
            return;
        }
        let mut outcome = exit.outcome.clone();
        if writes {
            let why = "a write to the ledger (commit log) hangs: check the checkpoint folder";
            (outcome, exit.kind) = (Some(Outcome::Failed(why.into(), false)), FailureKind::Other);
        } else if let Some(why) = &cx.writes.unrecorded
            && exit.concludes
        {
            let why = format!("{why}; fix that and run the same command on these nodes");
            outcome = Some(Outcome::Failed(why, false));
        }
        if let Some(outcome) = &mut outcome {
            report_loss(cx, workers, outcome);
            match (&outcome, &self.fault) {
                (Outcome::Left | Outcome::Stopped, Some(why)) => {
                    *outcome = Outcome::Fenced(why.clone());
                    exit.kind = FailureKind::Data;
                }
                (Outcome::Failed(_, false), Some(_)) => exit.kind = FailureKind::Data,
                _ => {}
            }
        }
        self.exited = true;
        let state = (cx.raft.applied > 0 && !self.is_outdated).then(|| Arc::clone(&cx.job));
        cx.emit(Effect::Exit(outcome.map(|outcome| Ended {
            outcome,
            state,
            speaks: exit.speaks && !self.is_outdated,
        })));
    }
}

/// STOP-1: an exit that loses steps says how many. A stopped job's summary does so itself.
fn report_loss(cx: &mut Context, workers: &Workers, outcome: &mut Outcome) {
    let job = &cx.job;
    let saved = job.checkpoints.keys().next_back().map_or(0, |step| step.0);
    let unsaved = workers.reached().0.saturating_sub(saved);
    let is_last =
        job.phase == Phase::Stopping || job.live_nodes().all(|(name, _)| *name == cx.me.node);
    let handed_over = cx.myself().and_then(Node::fenced).is_some() || cx.raft.leader.is_some();
    let lost = format!("{unsaved} steps after step {saved} are not saved and are lost");
    match outcome {
        _ if unsaved == 0 => {}
        Outcome::Failed(why, false) => *why = format!("{why}; {lost}"),
        Outcome::Left if handed_over => {
            let restore = job.seal.as_ref().map(|seal| seal.restore.step());
            if restore.is_some_and(|restore| restore.0 == saved) && !trains(cx) {
                cx.warn_unsaved(lost);
            }
        }
        Outcome::Interrupted if is_last => cx.warn_unsaved(lost),
        Outcome::Interrupted | Outcome::Left => {
            cx.warn_unsaved(format!("{lost}, unless the other nodes hold the whole state"))
        }
        _ => {}
    }
}

fn trains(cx: &Context) -> bool {
    cx.job.sealed_members.iter().any(|member| member.node == cx.me.node)
}

/// One node reports the job's end: the one with rank 0 of the newest plan, or else the leader.
pub(super) fn speaks(cx: &Context, leads: bool) -> bool {
    let first = cx.job.plan.as_ref().and_then(|plan| plan.members.first());
    let first = first.map(|first| &first.worker.node);
    match first.filter(|name| cx.job.nodes.get(name).is_some_and(Node::is_live)) {
        Some(name) => *name == cx.me.node || (leads && cx.links.is_empty()),
        None => leads,
    }
}
