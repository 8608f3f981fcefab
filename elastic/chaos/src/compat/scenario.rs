//! The scenario types of the first release, kept unchanged for programs that use them. They convert
//! to and from `live`, the internal types, which have more fault kinds and phases.

use std::{fmt, path::Path, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize, de::IntoDeserializer};

use super::scenario_ext::{FaultExt, KindExt, PhaseExt, ScenarioExt};
use crate::{
    scenario::{Node, Time},
    trace::Trace,
    unstable as live,
};

/// A schedule of faults to inject into a job.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Scenario {
    /// Nodes at the start.
    pub nodes: usize,
    /// Chooses the node of faults that name none.
    pub seed: u64,
    /// When to end, counted from the first step. By default, after the last fault.
    pub duration: Option<Time>,
    /// Faults fire in order, and each waits until the job has made progress since the one before.
    pub paced: bool,
    /// The faults.
    #[serde(rename = "fault")]
    pub faults: Vec<Fault>,
}

/// One fault. It fires once all triggers that are set (`at`, `step`, `phase`) are met.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What happens.
    pub kind: Kind,
    /// The node to hit.
    pub node: Option<Node>,
    /// Fires this long after the first step.
    pub at: Option<Time>,
    /// Fires once this many steps are complete.
    pub step: Option<u64>,
    /// Fires when a worker of the node enters this phase.
    pub phase: Option<Phase>,
    /// How long the fault lasts, or the node stays down.
    #[serde(rename = "for")]
    pub lasts: Option<Time>,
    /// Time from the preemption notice to the kill.
    pub notice: Option<Time>,
    /// How many times slower the node is.
    pub factor: Option<f64>,
    /// The network delay that is added in each direction.
    pub latency: Option<Time>,
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// SIGKILL to one worker.
    #[default]
    KillWorker,
    /// SIGKILL to a node's agent and workers.
    KillNode,
    /// The same, to the Raft leader.
    KillLeader,
    /// The same, to all nodes.
    KillAll,
    /// A preemption notice, then SIGKILL.
    Preempt,
    /// SIGSTOP to a node, and later SIGCONT.
    Pause,
    /// A node's workers run only part of the time.
    Slow,
    /// Nothing passes to or from a node.
    Partition,
    /// Nothing reaches a node.
    PartitionIn,
    /// Nothing leaves a node.
    PartitionOut,
    /// A node's traffic is delayed.
    Delay,
    /// Writes to the checkpoint folder fail with ENOSPC.
    StorageFull,
    /// Reads and writes of it fail with EIO.
    StorageError,
    /// All nodes are killed, and a bit of the latest checkpoint flips.
    DamageShard,
    /// A node flips a bit in its gradients.
    FlipGradient,
    /// A node with an empty disk joins.
    AddNode,
    /// A node is killed and stays away.
    RemoveNode,
}

/// The phases of [`job::activity::Phase`] in which a fault can fire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "documented there")]
pub enum Phase {
    Starting,
    Connecting,
    Initializing,
    Loading,
    Resharding,
    Computing,
    Voting,
    Applying,
    Saving,
    Validating,
    Finishing,
    Stopping,
}

impl Scenario {
    /// Reads a scenario, as [`ScenarioExt::read`] does. `nodes` replaces its number of nodes.
    /// The error names the line and the cause, or a fault that needs [`ScenarioExt`].
    pub fn read(path: &Path, nodes: Option<usize>) -> Result<Self, String> {
        let scenario = ScenarioExt::read(path, nodes)?;
        match scenario.faults.iter().position(|fault| !fault.to_live().has_released_form()) {
            None => Ok(scenario.base()),
            Some(index) => {
                Err(format!("{}: fault {} needs ScenarioExt::read", path.display(), index + 1))
            }
        }
    }

    /// See [`ScenarioExt::random`].
    #[must_use]
    pub fn random(nodes: usize, seed: u64, kinds: &[Fault], every: Duration, count: usize) -> Self {
        let kinds: Vec<_> = kinds.iter().map(FaultExt::from).collect();
        ScenarioExt::random(nodes, seed, &kinds, every, count).base()
    }

    /// The most nodes that may run at once.
    #[must_use]
    pub fn capacity(&self) -> usize {
        ScenarioExt::from(self).capacity()
    }

    /// Writes the file that [`Self::read`] takes. The error names the file.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        ScenarioExt::from(self).write(path)
    }
}

impl Trace {
    /// The trace scaled to `nodes` at its peak and to `duration`. A node is warned `notice` before
    /// its removal. `seed` chooses the removed node where the trace does not.
    #[must_use]
    pub fn scenario(
        &self,
        nodes: usize,
        duration: Duration,
        notice: Option<Time>,
        seed: u64,
    ) -> Scenario {
        live::Scenario::from_trace(self, nodes, duration, notice, seed).to_released()
    }
}

impl live::Scenario {
    /// The scenario without the faults that [`Fault`] cannot express.
    pub(crate) fn to_released(&self) -> Scenario {
        let Self { nodes, seed, duration, paced, .. } = *self;
        let expressible = self.faults.iter().filter(|fault| fault.has_released_form());
        let faults = expressible.map(live::Fault::closest_released).collect();
        Scenario { nodes, seed, duration, paced, faults }
    }
}

impl live::Fault {
    /// Converts a released fault.
    #[must_use]
    pub fn from_released(fault: &Fault) -> Self {
        FaultExt::from(fault).to_live()
    }

    /// The most similar fault that [`Fault`] can express.
    #[must_use]
    pub fn closest_released(&self) -> Fault {
        let Self { node, at, step, lasts, notice, factor, latency, .. } = *self;
        let kind = Kind::closest(self.kind);
        let phase = self.phase.and_then(Phase::from_live);
        Fault { kind, node, at, step, phase, lasts, notice, factor, latency }
    }

    fn has_released_form(&self) -> bool {
        Kind::from_live(self.kind).is_some()
            && self.phase.is_none_or(|phase| Phase::from_live(phase).is_some())
    }
}

impl Kind {
    pub(super) fn from_live(kind: live::Kind) -> Option<Self> {
        match KindExt::from_live(kind) {
            Ok(KindExt::Base(kind)) => Some(kind),
            _ => None,
        }
    }

    pub(super) fn closest(kind: live::Kind) -> Self {
        use live::Kind::{PauseAgent, PauseAgents, PauseWorker, PauseWorkers};
        Self::from_live(kind).unwrap_or(match kind {
            PauseWorker | PauseWorkers | PauseAgent | PauseAgents => Self::Pause,
            live::Kind::Starve => Self::Slow,
            live::Kind::NetworkDown => Self::Partition,
            live::Kind::PacketLoss => Self::Delay,
            live::Kind::Stop => Self::KillAll,
            live::Kind::DiskFull => Self::StorageFull,
            _ => Self::StorageError,
        })
    }
}

impl Phase {
    pub(super) fn from_live(phase: live::Phase) -> Option<Self> {
        match PhaseExt::from_live(phase) {
            Ok(PhaseExt::Base(phase)) => Some(phase),
            _ => None,
        }
    }
}

/// `KIND` or `KIND@PHASE`.
impl FromStr for Fault {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (kind, phase) = text.split_once('@').unzip();
        let word = IntoDeserializer::<Self::Err>::into_deserializer;
        Ok(Self {
            kind: Kind::deserialize(word(kind.unwrap_or(text).trim()))?,
            phase: phase.map(|phase| Phase::deserialize(word(phase))).transpose()?,
            ..Self::default()
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
