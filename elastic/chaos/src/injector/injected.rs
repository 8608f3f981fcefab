//! The result of one fault.

use std::fmt;

use serde::Serialize;

use crate::scenario::{Fault, Kind, Node, Phase};

/// When and where a fault fired, and whether it took effect.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Injected {
    /// Its kind.
    pub kind: Kind,
    /// The node that it hit.
    pub node: Option<Node>,
    /// The phase that it waited for.
    pub phase: Option<Phase>,
    /// When it fired, in seconds since the first step.
    pub at_s: Option<f64>,
    /// When it fired, in microseconds since the Unix epoch, as in the nodes' logs.
    pub timestamp: Option<u64>,
    /// Steps completed by then.
    pub step: Option<u64>,
    /// Whether there is evidence that it reached the job.
    pub took_effect: bool,
    /// That evidence, or why there is none.
    pub detail: String,
    #[serde(skip)]
    pub(crate) progress: Progress,
    /// When it ended, on the clock of `timestamp`, or 0 if it has not ended.
    #[serde(skip)]
    pub(crate) ended: u64,
    /// The step of a checkpoint that it damaged and the job did not reject.
    #[serde(skip)]
    pub(crate) damaged: Option<u64>,
    /// It corrupted gradients, and the job had not noticed when it ended.
    #[serde(skip)]
    pub(crate) is_undetected: bool,
}

/// How far a fault got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The fault's time or step was not reached.
    #[default]
    Pending,
    /// The scenario's duration ended before the fault was due.
    CutOff,
    /// The fault fired, or waited for a phase or a checkpoint.
    Due,
}

impl Injected {
    pub(crate) fn new(fault: &Fault) -> Self {
        Self {
            kind: fault.kind,
            node: fault.node,
            phase: fault.phase,
            detail: "the run ended before it was due".into(),
            ..Self::default()
        }
    }

    /// `KIND` or `KIND@PHASE`.
    pub(crate) fn name(&self) -> String {
        let kind = self.kind;
        self.phase.map_or_else(|| kind.to_string(), |phase| format!("{kind}@{phase}"))
    }

    /// Whether it killed a process or corrupted state between two timestamps.
    pub(crate) fn destroyed_state(&self, from: u64, to: u64) -> bool {
        use crate::scenario::Kind::{
            KillAll, KillLeader, KillNode, KillWorker, Preempt, RemoveNode, Stop,
        };
        let ends_processes = matches!(
            self.kind,
            KillWorker | KillNode | KillLeader | KillAll | Preempt | RemoveNode | Stop
        );
        let destroys = ends_processes || self.kind == Kind::FlipGradient;
        // `DamageShard` kills all nodes, even if its damage has no effect.
        ((destroys && self.took_effect) || self.kind == Kind::DamageShard)
            && self.timestamp.is_some_and(|fired| fired <= to)
            && (self.ended == 0 || self.ended >= from || self.is_undetected)
    }

    pub(super) fn set(&mut self, took_effect: bool, detail: impl Into<String>) {
        (self.took_effect, self.detail) = (took_effect, detail.into());
    }
}

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.at_s.zip(self.step) {
            Some((seconds, step)) => write!(f, "{seconds:7.1} s  step {step:<6} {}", self.name())?,
            None => write!(f, "{:<22} {}", "not fired", self.name())?,
        }
        self.node.iter().try_for_each(|node| write!(f, " {node}"))?;
        write!(f, ": {}{}", if self.took_effect { "" } else { "no effect: " }, self.detail)
    }
}
