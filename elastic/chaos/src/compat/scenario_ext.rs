//! The stable scenario types with the fault kinds and phases added after the first release, whose
//! enums cannot gain variants. They convert to and from `live`, the internal types.

use std::{fmt, path::Path, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    experiment::Injected,
    scenario::{Fault, Kind, Phase, Scenario},
};
use crate::{
    scenario::{Node, Time},
    unstable as live,
};

/// A [`Scenario`] that may also have the fault kinds of [`KindExt`] and the phases of [`PhaseExt`].
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
#[expect(missing_docs, reason = "documented there")]
pub struct ScenarioExt {
    pub nodes: usize,
    pub seed: u64,
    pub duration: Option<Time>,
    pub paced: bool,
    #[serde(rename = "fault")]
    pub faults: Vec<FaultExt>,
}

/// A [`Fault`] with more kinds and phases.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[expect(missing_docs, reason = "documented there")]
pub struct FaultExt {
    pub kind: KindExt,
    pub node: Option<Node>,
    pub at: Option<Time>,
    pub step: Option<u64>,
    pub phase: Option<PhaseExt>,
    #[serde(rename = "for")]
    pub lasts: Option<Time>,
    pub notice: Option<Time>,
    pub factor: Option<f64>,
    pub latency: Option<Time>,
    /// The fraction of packets that are lost.
    pub loss: Option<f64>,
    /// The other nodes get no TCP reset when the node is killed.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
}

/// The kinds of a [`FaultExt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum KindExt {
    /// One of [`Kind`].
    Base(Kind),
    /// Writes to any file in the dump folder fail with ENOSPC.
    DiskFull,
    /// Reads, writes and syncs of them fail with EIO.
    DiskError,
    /// Buckets answer 403 AccessDenied.
    BucketDenied,
    /// Buckets answer 400 ExpiredToken.
    BucketExpired,
    /// Buckets answer 503 ServiceUnavailable.
    BucketError,
    /// Buckets do not answer.
    BucketHang,
    /// Reads, writes and syncs of any file in the dump folder block.
    DiskHang,
    /// SIGSTOP to one worker, and later SIGCONT.
    PauseWorker,
    /// The same, to all workers.
    PauseWorkers,
    /// The same, to one agent.
    PauseAgent,
    /// The same, to all agents.
    PauseAgents,
    /// Each agent and worker runs only for moments, at random times.
    Starve,
    /// Nothing passes between any two nodes.
    NetworkDown,
    /// Some of a node's control packets are lost.
    PacketLoss,
}

/// Every phase in which a fault can fire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum PhaseExt {
    /// One of [`Phase`].
    Base(Phase),
    /// Before the first node starts.
    Launching,
    /// Before a checkpoint is recorded in the ledger.
    Committing,
    /// Before the save of a stop.
    StopSaving,
    /// Before the save of the last step.
    FinalSaving,
    /// Before the export of the final weights.
    Exporting,
}

impl ScenarioExt {
    /// Reads a scenario. `nodes` replaces its number of nodes. A `stop`, which `elastic chaos` adds
    /// to the faults of a script, becomes [`Kind::KillAll`]: that also restarts every node.
    /// The error names the line and the cause, or a kind that [`KindExt`] lacks.
    pub fn read(path: &Path, nodes: Option<usize>) -> Result<Self, String> {
        let mut scenario = live::Scenario::read(path, nodes)?;
        for fault in &mut scenario.faults {
            if fault.kind == live::Kind::Stop {
                fault.kind = live::Kind::KillAll;
            }
        }
        Self::from_live(&scenario).map_err(|why| format!("{}: {why}", path.display()))
    }

    /// A paced scenario with `count` faults, `every` apart. It goes through `kinds` in shuffled
    /// rounds. One extra node is added and removed in turns. A disk or bucket fault in a phase
    /// that does not recur in training, such as the final save, is not drawn: it is added once.
    #[must_use]
    pub fn random(
        nodes: usize,
        seed: u64,
        kinds: &[FaultExt],
        every: Duration,
        count: usize,
    ) -> Self {
        let kinds: Vec<_> = kinds.iter().map(FaultExt::to_live).collect();
        Self::from_derived(&live::Scenario::random(nodes, seed, &kinds, every, count))
    }

    /// The most nodes that may run at once.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.to_live().capacity()
    }

    /// Writes the file that [`Self::read`] takes. The error names the file.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        self.to_live().write(path)
    }

    /// Returns the scenario with each fault pinned to the node that it hit in `results`.
    #[must_use]
    pub fn replay(&self, results: &[Injected]) -> Self {
        let results: Vec<_> = results.iter().map(Injected::to_live).collect();
        Self::from_derived(&self.to_live().replay(&results))
    }

    /// The scenario without the faults that [`Fault`] cannot express.
    #[must_use]
    pub fn base(&self) -> Scenario {
        self.to_live().to_released()
    }

    pub(super) fn to_live(&self) -> live::Scenario {
        let Self { nodes, seed, duration, paced, .. } = *self;
        let faults = self.faults.iter().map(FaultExt::to_live).collect();
        live::Scenario { nodes, seed, duration, paced, faults }
    }

    fn from_live(scenario: &live::Scenario) -> Result<Self, String> {
        let live::Scenario { nodes, seed, duration, paced, .. } = *scenario;
        let faults = scenario.faults.iter().map(FaultExt::from_live).collect::<Result<_, _>>()?;
        Ok(Self { nodes, seed, duration, paced, faults })
    }

    /// Converts back a scenario whose faults all came from [`FaultExt`], which cannot fail.
    pub(super) fn from_derived(scenario: &live::Scenario) -> Self {
        Self::from_live(scenario).expect("it has only released kinds and phases")
    }
}

impl From<&Scenario> for ScenarioExt {
    fn from(scenario: &Scenario) -> Self {
        let Scenario { nodes, seed, duration, paced, .. } = *scenario;
        let faults = scenario.faults.iter().map(FaultExt::from).collect();
        Self { nodes, seed, duration, paced, faults }
    }
}

impl FaultExt {
    /// A fault without a trigger.
    #[must_use]
    pub fn new(kind: KindExt, phase: Option<PhaseExt>) -> Self {
        Self { kind, phase, ..Self::from(&Fault::default()) }
    }

    pub(super) fn to_live(&self) -> live::Fault {
        let Self { node, at, step, lasts, notice, factor, latency, loss, silent, .. } = *self;
        let kind = self.kind.to_live();
        let phase = self.phase.map(PhaseExt::to_live);
        live::Fault { kind, node, at, step, phase, lasts, notice, factor, latency, loss, silent }
    }

    fn from_live(fault: &live::Fault) -> Result<Self, String> {
        let live::Fault { node, at, step, lasts, notice, factor, latency, loss, silent, .. } =
            *fault;
        let kind = KindExt::from_live(fault.kind)?;
        let phase = fault.phase.map(PhaseExt::from_live).transpose()?;
        Ok(Self { kind, node, at, step, phase, lasts, notice, factor, latency, loss, silent })
    }
}

impl From<&Fault> for FaultExt {
    fn from(fault: &Fault) -> Self {
        let Fault { kind, node, at, step, phase, lasts, notice, factor, latency } = *fault;
        let kind = KindExt::Base(kind);
        let phase = phase.map(PhaseExt::Base);
        let loss = None;
        Self { kind, node, at, step, phase, lasts, notice, factor, latency, loss, silent: false }
    }
}

/// `KIND`, `KIND@PHASE`, or one of them with `:TIME` for how long it lasts.
impl FromStr for FaultExt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_live(&text.parse()?)
    }
}

impl KindExt {
    /// Whether it is a fault of a disk or of a bucket.
    #[must_use]
    pub fn is_outage(self) -> bool {
        self.to_live().is_outage()
    }

    /// Whether it needs checkpoints in a bucket.
    #[must_use]
    pub fn is_bucket(self) -> bool {
        self.to_live().is_bucket()
    }
}

impl PartialEq<Kind> for KindExt {
    fn eq(&self, kind: &Kind) -> bool {
        *self == Self::Base(*kind)
    }
}

/// Converts an enum with a variant `Base` to and from the flat enum with the same variant names.
macro_rules! conversions {
    ($type:ident, $base:ident, [$($first:ident,)*], [$($added:ident,)*]) => {
        impl $type {
            pub(super) fn to_live(self) -> live::$base {
                match self {
                    $(Self::Base($base::$first) => live::$base::$first,)*
                    $(Self::$added => live::$base::$added,)*
                }
            }

            #[allow(unreachable_patterns, reason = "the live enum may have more variants")]
            pub(super) fn from_live(value: live::$base) -> Result<Self, String> {
                match value {
                    $(live::$base::$first => Ok(Self::Base($base::$first)),)*
                    $(live::$base::$added => Ok(Self::$added),)*
                    other => Err(format!("{other} is available only in `elastic chaos`")),
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.to_live())
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }

        impl TryFrom<String> for $type {
            type Error = String;

            fn try_from(name: String) -> Result<Self, String> {
                Self::from_live(name.parse()?)
            }
        }
    };
}

conversions! {
    KindExt,
    Kind,
    [
        KillWorker, KillNode, KillLeader, KillAll, Preempt, Pause, Slow, Partition, PartitionIn,
        PartitionOut, Delay, StorageFull, StorageError, DamageShard, FlipGradient, AddNode,
        RemoveNode,
    ],
    [
        DiskFull, DiskError, BucketDenied, BucketExpired, BucketError, BucketHang, DiskHang,
        PauseWorker, PauseWorkers, PauseAgent, PauseAgents, Starve, NetworkDown, PacketLoss,
    ]
}

conversions! {
    PhaseExt,
    Phase,
    [
        Starting, Connecting, Initializing, Loading, Resharding, Computing, Voting, Applying,
        Saving, Validating, Finishing, Stopping,
    ],
    [
        Launching, Committing, StopSaving, FinalSaving, Exporting,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_scenario_has_the_bytes_of_the_live_one() {
        let kinds = ["kill-node", "slow@saving", "packet-loss", "bucket-hang@final-saving:8s"];
        let kinds = kinds.map(|kind| kind.parse().unwrap());
        let mut scenario = ScenarioExt::random(3, 1, &kinds, Duration::from_secs(1), 6);
        scenario.faults[1].silent = true;
        scenario.faults[2].loss = Some(0.5);
        let live = scenario.to_live();
        assert_eq!(toml::to_string(&scenario), toml::to_string(&live));
        assert_eq!(
            serde_json::to_string(&scenario).unwrap(),
            serde_json::to_string(&live).unwrap()
        );
        assert_eq!(ScenarioExt::from_live(&live), Ok(scenario));
    }

    #[test]
    fn the_released_types_read_the_scenario_of_a_rehearsal() {
        let kinds = ["stop:2s".parse().unwrap()];
        let rehearsal = live::Scenario::random(2, 1, &kinds, Duration::from_secs(1), 1);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("scenario.toml");
        rehearsal.write(&path).unwrap();

        let expected = Fault {
            kind: Kind::KillAll,
            at: Some(Time(Duration::from_secs(1))),
            lasts: Some(Time(Duration::from_secs(2))),
            ..Fault::default()
        };
        assert_eq!(ScenarioExt::read(&path, None).unwrap().faults, [FaultExt::from(&expected)]);
        assert_eq!(Scenario::read(&path, None).unwrap().faults, [expected]);
        assert_eq!(live::Scenario::read(&path, None), Ok(rehearsal));
    }

    #[test]
    fn a_kind_without_a_released_form_is_refused() {
        let error = "stop".parse::<FaultExt>().unwrap_err();
        assert_eq!(error, "stop is available only in `elastic chaos`");
    }
}
