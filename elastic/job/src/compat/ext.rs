//! The commands and messages that were released after those in [`command`](crate::command) and
//! [`message`](crate::message). An [`Envelope`] carries either kind. They are frozen too.

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::state::JobState;
use crate::{
    Generation, Step, WorkerId,
    command::Command,
    explosion::{NodeRises, Rise},
    failure::FailureKind,
    health::NodeHealth,
    message::{AgentMessage, FromWorker, ToWorker},
    report::NodeReport,
    storage::StorageError,
    unstable as live,
};

pub use super::envelope::Envelope;
pub use super::state_ext::StateExt;

/// Any message from a worker to its agent.
pub type AnyFromWorker = Envelope<FromWorker, FromWorkerExt>;
/// Any message from an agent to its worker.
pub type AnyToWorker = Envelope<ToWorker, ToWorkerExt>;
/// Any message between agents.
pub type AnyAgentMessage = Envelope<AgentMessage, AgentMessageExt>;
/// Any Raft command.
pub type AnyCommand = Envelope<Command, CommandExt>;

/// Extends [`FromWorker`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FromWorkerExt {
    /// An error that a retry would meet again. Replaces [`FromWorker::Fatal`].
    Failed(FailureKind, String),
    /// Writing this step failed for this reason, and the worker will try again (STORE-1).
    SaveInterrupted(Step, String),
    /// The target tokens of all steps up to this one. Comes before its [`FromWorker::Step`].
    TokensSeen(crate::Step, u64),
    /// This save is a recovery checkpoint (CKPT-3). Comes before its [`FromWorker::Saved`].
    RecoverySave(Generation, Step),
    /// Asks for a [`ToWorkerExt::Outlook`].
    AskOutlook,
    /// The worker understands [`ToWorkerExt::Leavers`]. Comes before [`FromWorker::Ready`].
    HandsOver,
    /// It takes over communicators that took this long to create in the background (GN-6).
    ConnectedInBackground(std::time::Duration),
    /// Its loss has risen, exploded or recovered (DIV-2). Comes before the [`FromWorker::Step`].
    LossRise(Option<Rise>),
    /// The spike filter skipped this step's update.
    SpikeSkipped(Step),
}

/// Extends [`ToWorker`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ToWorkerExt {
    /// What a worker needs to time its saves.
    Outlook {
        /// The step of the newest checkpoint.
        saved: Step,
        /// See [`JobState::time_between_rollbacks`].
        between_rollbacks: std::time::Duration,
    },
    /// [`JobState::leavers`] of the generation whose seal comes next.
    Leavers(Vec<u32>),
}

/// Extends [`AgentMessage`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "the released variant has its `Reading` unboxed")]
pub enum AgentMessageExt {
    /// To the leader. Replaces [`AgentMessage::Beat`] and [`AgentMessage::HealthBeat`].
    Heartbeat(Box<Heartbeat>),
    /// From the leader, to an agent that was evicted or refused and may no longer get the log.
    /// Replaces [`AgentMessage::Fenced`].
    Fenced {
        /// The agent's boot id.
        boot: u64,
        /// The kind of the eviction or refusal.
        kind: FailureKind,
        /// The reason, for the user.
        cause: String,
        /// Whether a restart is useless.
        refused: bool,
    },
    /// From the leader, in response to each heartbeat while writes fail anywhere in the job.
    StorageError(StorageError),
    /// From the leader, to an agent whose heartbeat had another time or an old last step.
    Clock {
        /// The `sent_micros` of that heartbeat.
        sent_micros: u64,
        /// The leader's clock.
        reading: crate::clock::Reading,
    },
    /// To everybody, from a node without a quorum. Replaces [`AgentMessage::Orphan`].
    #[doc(hidden)]
    Survivor(Box<crate::era::Survivor>),
}

/// What a node tells the leader in each heartbeat interval.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Heartbeat {
    /// When it was sent, on the sender's clock: leases run from then (LS-1).
    pub sent_micros: u64,
    /// The job's time at the node.
    pub clock: Option<crate::clock::Reading>,
    /// The node's state.
    pub report: NodeReport,
    /// What its workers report about peer copies, stragglers and corruption.
    pub health: NodeHealth,
    /// The kind of each fatal error in the report.
    pub failures: Vec<(WorkerId, FailureKind)>,
    /// A write that keeps failing on the node.
    pub storage_error: Option<StorageError>,
    /// The node's uncommitted saves that are recovery checkpoints.
    pub recovery_saves: Vec<(Generation, Step)>,
    /// The node is leaving, but has time for another step after the one in progress.
    pub trains_on: bool,
    /// Its workers whose loss is high.
    pub rises: NodeRises,
}

impl Heartbeat {
    /// A heartbeat with nothing but the report.
    #[must_use]
    pub fn new(sent_micros: u64, report: NodeReport) -> Self {
        Self {
            sent_micros,
            clock: None,
            report,
            health: Vec::new(),
            failures: Vec::new(),
            storage_error: None,
            recovery_saves: Vec::new(),
            trains_on: false,
            rises: Vec::new(),
        }
    }
}

/// Extends [`Command`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CommandExt {
    /// A [`Command::Evict`], [`Command::Refuse`] or [`Command::Fail`], and the kind of its cause.
    WithKind(FailureKind, Command),
    /// The [`Command::CommitCheckpoint`] of a recovery checkpoint.
    Recovery(Command),
    /// The loss has risen, exploded or recovered (DIV-2).
    LossRise(Option<Rise>),
}

impl Command {
    /// Attaches the kind of its cause. Without one, the kind is guessed from the text.
    #[must_use]
    pub fn with_kind(self, kind: FailureKind) -> AnyCommand {
        CommandExt::WithKind(kind, self).into()
    }
}

impl AnyAgentMessage {
    /// Converts to a plain [`AgentMessage`], dropping newer fields. `None` if there is no variant.
    #[must_use]
    pub fn into_base(self) -> Option<AgentMessage> {
        match self {
            Self::Base(message) => Some(message),
            Self::Ext(message) => live::AgentMessage::from(message).try_into().ok(),
        }
    }

    /// Converts a plain [`AgentMessage`] to the variant that has replaced it, if there is one.
    #[must_use]
    pub fn from_base(message: AgentMessage) -> Self {
        let live = live::AgentMessage::from(message.clone());
        live.try_into().unwrap_or(Self::Base(message))
    }
}

impl From<Heartbeat> for AnyAgentMessage {
    fn from(heartbeat: Heartbeat) -> Self {
        AgentMessageExt::Heartbeat(Box::new(heartbeat)).into()
    }
}

macro_rules! extends {
    ($($ext:ty => $any:ty),+) => {$(
        impl From<$ext> for $any {
            fn from(ext: $ext) -> Self {
                Self::Ext(ext)
            }
        }
    )+};
}

extends!(
    FromWorkerExt => AnyFromWorker,
    ToWorkerExt => AnyToWorker,
    AgentMessageExt => AnyAgentMessage,
    CommandExt => AnyCommand
);
