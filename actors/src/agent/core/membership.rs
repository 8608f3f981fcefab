//! Follows this node's place in the job: a member runs workers, and the agent ends when the job
//! ends, when the job removes the node, or when the node's Raft member fails.

use job::{
    failure::FailureKind,
    state::{Node, Phase, Standing, StopCause},
};

use super::{AgentCore, io::Effect, notice::Notice};
use crate::agent::ending::Outcome;

impl AgentCore {
    /// Brings the workers and the agent in line with the committed state.
    pub(super) fn reconcile(&mut self) {
        if self.is_exiting() {
            return;
        }
        // An era is overtaken once the ledger has a newer one.
        if !self.quorum.is_overtaken() {
            self.workers.reconcile(&mut self.cx);
        }
        self.follow_membership();
        let job = &self.cx.job;
        let me = self.cx.myself();
        let is_leaving = self.shutdown.is_leaving;
        match (&job.phase, me) {
            (Phase::Finished(_), _) => self.end(Some(Outcome::Finished)),
            (Phase::Stopped, Some(_)) => self.end(Some(Outcome::Stopped)),
            (Phase::Failed { why, final_ }, _) if *final_ || me.is_some() => {
                let outcome = Outcome::Failed(why.clone(), *final_);
                self.end_as(job.failure().unwrap_or_default(), Some(outcome));
            }
            // GRAY-1: this node was evicted on a mere suspicion, and its heartbeats get it back in.
            (_, Some(_)) if job.may_return(&self.cx.me.node) => {}
            (_, Some(me)) => {
                if let Some((cause, refused)) = me.fenced()
                    && let Some(kind) = job.removal(&self.cx.me.node)
                {
                    self.end_as(kind, Some(self.shutdown.evicted(kind, cause, refused)));
                }
            }
            (_, None) if self.was_admitted => {
                let cause = "another process joined with this node's id";
                let refused = false;
                self.end(Some(self.shutdown.evicted(FailureKind::Other, cause, refused)));
            }
            // A node that is not a member has nothing to hand over, except from an earlier era.
            (_, None) if is_leaving && self.workers.holdings().next().is_none() => {
                self.end(Some(Outcome::Left));
            }
            (_, None) => {}
        }
        let is_active = self.cx.job.is_going() && self.cx.myself().is_some_and(Node::is_live);
        if is_active && !is_leaving && !self.is_exiting() && !self.quorum.is_overtaken() {
            self.workers.fill_slots(&mut self.cx);
        }
    }

    /// Acts once on this process's admission, and once on its drain.
    fn follow_membership(&mut self) {
        let Some(me) = self.cx.myself() else { return };
        let job = &self.cx.job;
        let is_told_to_leave = me.standing == Standing::Leaving && !self.shutdown.is_leaving;
        let has_undone_stop =
            job.is_restarted_by(me.incarnation) && job.stop_cause() == Some(StopCause::Request);
        if !std::mem::replace(&mut self.was_admitted, true) {
            // RES-1: admission undoes a stop that ended, or lost its last node, during the join.
            // A node that a launcher restarted lacks `may_resume`, so it stops the job again.
            if has_undone_stop && !self.may_resume {
                self.shutdown.stops_job = true;
                self.heartbeat();
            }
            self.cx.emit(Effect::Notice(Notice::Admitted));
        }
        if is_told_to_leave && !std::mem::replace(&mut self.was_drained, true) {
            self.cx.emit(Effect::Notice(Notice::Drained));
        }
    }

    /// STORE-1: a node whose Raft store fails leaves gracefully, or exits if that takes too long.
    pub(super) fn on_raft_store(&mut self, error: Option<String>) {
        // It leaves after the storage timeout, or sooner if the other nodes' stores work.
        let Some(why) = self.cx.on_raft_store(error) else { return };
        if self.is_exiting() {
            return;
        }
        self.shutdown.give_up(&mut self.cx, &why);
        let is_drained = self.cx.myself().is_some_and(|me| me.standing == Standing::Leaving);
        let grace = if is_drained { self.cx.timeouts.long_phase() } else { self.cx.timeouts.join };
        if self.cx.store_error_age() > Some(self.cx.settings.storage_timeout() + grace) {
            self.on_raft_failure(&format!("{why} (elastic.storage_timeout_s has passed)"));
        }
    }

    pub(super) fn on_raft_failure(&mut self, failure: &str) {
        let why = format!("the Raft member on this node failed: {failure}");
        self.leadership = None;
        // This node's fault is not the job's while other nodes live.
        if self.cx.job.live_nodes().all(|(name, _)| *name == self.cx.me.node) {
            let is_final = false;
            return self.end(Some(Outcome::Failed(why, is_final)));
        }
        self.cx.warn(why);
        self.end(Some(Outcome::Fenced("its Raft member failed".into())));
    }

    /// Begins the shutdown. Without an `outcome`, the process continues in a newer era.
    pub(super) fn end(&mut self, outcome: Option<Outcome>) {
        self.end_as(FailureKind::Other, outcome);
    }

    pub(super) fn end_as(&mut self, kind: FailureKind, outcome: Option<Outcome>) {
        self.shutdown.begin(&mut self.cx, &self.workers, self.leadership.is_some(), outcome, kind);
    }
}
