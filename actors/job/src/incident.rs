//! What went wrong and where the wall time went (OBS-1): a fold over the
//! leaders' time stamps, kept in the replicated state so that it survives every
//! process. Each moment between founding and end belongs to exactly one kind.

use job_types::{Generation, NodeId, Step};
use serde::{Deserialize, Serialize};

use crate::{plan::Timestamp, report::ResumeTiming};

pub(crate) mod churn;
pub(crate) mod history;
pub(crate) mod pause;
mod redone;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;

pub use self::{
    history::{History, LastStep},
    pause::Pause,
    timeline::Timeline,
};
pub(crate) use timeline::Doing;

/// Wall time by kind, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Accounting {
    /// From founding to the first step.
    pub startup: u64,
    /// Steps that count, and the evaluation at the end.
    pub productive: u64,
    /// From the last committed step to the moment that the loss was noticed:
    /// the unfinished step and the silence.
    pub detect: u64,
    /// Reaching agreement on a plan.
    pub agree: u64,
    /// Stopping the old generation and agreeing on where to go on from.
    pub abort: u64,
    /// Building communicators.
    pub rebuild: u64,
    /// Restoring state.
    pub restore: u64,
    /// Steps computed again.
    pub redo: u64,
    /// Training held up by a checkpoint.
    pub checkpoint_stall: u64,
    /// Fewer than `min_nodes` nodes, no quorum, or no node at all.
    pub wait_for_nodes: u64,
    /// Between a requested stop and the next start.
    pub stopped: u64,
}

impl Accounting {
    /// The sum of all kinds.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.kinds().iter().map(|(_, micros)| micros).sum()
    }

    /// Every kind with its name.
    #[must_use]
    pub fn kinds(&self) -> [(&'static str, u64); 11] {
        [
            ("startup", self.startup),
            ("productive", self.productive),
            ("detect", self.detect),
            ("agree", self.agree),
            ("abort", self.abort),
            ("rebuild", self.rebuild),
            ("restore", self.restore),
            ("redo", self.redo),
            ("checkpoint_stall", self.checkpoint_stall),
            ("wait_for_nodes", self.wait_for_nodes),
            ("stopped", self.stopped),
        ]
    }
}

/// An interruption of training, from what caused it to the first step after.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incident {
    /// Why, for people.
    pub cause: String,
    /// Whether something was lost (not a join or a leave).
    pub failure: bool,
    /// The generation that it ended.
    pub from: Generation,
    /// The generation that went on.
    pub to: Generation,
    /// Nodes by rank before.
    pub mesh_before: Vec<NodeId>,
    /// Nodes by rank after.
    pub mesh_after: Vec<NodeId>,
    /// The newest step known to be committed before.
    pub committed: Step,
    /// Where it went on from.
    pub restore: Option<Step>,
    /// The tier that it went on from.
    pub tier: String,
    /// Steps computed again, as far as the job knows of them.
    pub steps_redone: u64,
    /// When the cause was noticed. After a lost quorum or a crash of all nodes, the last step.
    pub noticed: Timestamp,
    /// When the last plan was proposed.
    pub planned: Timestamp,
    /// When its seal was proposed.
    pub sealed: Option<Timestamp>,
    /// When the first step after it was known to be committed.
    pub resumed: Option<Timestamp>,
    /// Phases as the slowest rank saw them.
    pub timing: ResumeTiming,
}

impl Incident {
    /// A failure for which nothing is planned yet.
    fn new(
        cause: &str,
        from: Generation,
        mesh_before: Vec<NodeId>,
        committed: Step,
        noticed: Timestamp,
    ) -> Self {
        Self {
            cause: cause.into(),
            failure: true,
            from,
            to: Generation(0),
            mesh_before,
            mesh_after: Vec::new(),
            committed,
            restore: None,
            tier: String::new(),
            steps_redone: 0,
            noticed,
            planned: noticed,
            sealed: None,
            resumed: None,
            timing: ResumeTiming::default(),
        }
    }

    fn add_cause(&mut self, cause: &str) {
        if !self.cause.ends_with(cause) {
            self.cause = format!("{}, then {cause}", self.cause);
        }
    }

    fn fail(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.failure, true) {
            self.cause = format!("{}, then {cause}", self.cause);
        }
    }
}
