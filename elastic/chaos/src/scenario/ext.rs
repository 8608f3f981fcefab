//! Scenarios with every kind and phase. The types of the parent module are released and cannot
//! grow, so they convert into these.

use std::{fmt, path::Path, str::FromStr, time::Duration};

use actors::breakpoint::Point;
use serde::{Deserialize, Serialize, de::IntoDeserializer};
use toml::Spanned;

use super::{Fault, Kind, MAX_NODES, Node, Phase, Scenario, Time};
use crate::{Injected, Random};

/// A [`Scenario`] that may also have gray faults, and faults of disks and buckets.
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    nodes: Option<Spanned<usize>>,
    #[serde(default)]
    seed: u32,
    duration: Option<Time>,
    #[serde(default)]
    paced: bool,
    #[serde(default)]
    fault: Vec<Spanned<FaultExt>>,
}

/// A [`Fault`] of any kind, in any phase.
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

/// Every kind of fault.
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
    /// Buckets answer each request after a second, and one in fifty after 20 s.
    BucketSlow,
    /// `elastic stop`, after which all nodes start again.
    Stop,
}

const KINDS: [(KindExt, &str); 16] = [
    (KindExt::DiskFull, "disk-full"),
    (KindExt::DiskError, "disk-error"),
    (KindExt::BucketDenied, dcp::fault::BUCKET_DENIED),
    (KindExt::BucketExpired, dcp::fault::BUCKET_EXPIRED),
    (KindExt::BucketError, dcp::fault::BUCKET_ERROR),
    (KindExt::BucketHang, dcp::fault::BUCKET_HANG),
    (KindExt::BucketSlow, dcp::fault::BUCKET_SLOW),
    (KindExt::DiskHang, "disk-hang"),
    (KindExt::PauseWorker, "pause-worker"),
    (KindExt::PauseWorkers, "pause-workers"),
    (KindExt::PauseAgent, "pause-agent"),
    (KindExt::PauseAgents, "pause-agents"),
    (KindExt::Starve, "starve"),
    (KindExt::NetworkDown, "network-down"),
    (KindExt::PacketLoss, "packet-loss"),
    (KindExt::Stop, "stop"),
];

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

const PHASES: [(PhaseExt, &str); 5] = [
    (PhaseExt::Launching, "launching"),
    (PhaseExt::Committing, Point::Committing.name()),
    (PhaseExt::StopSaving, Point::StopSaving.name()),
    (PhaseExt::FinalSaving, Point::FinalSaving.name()),
    (PhaseExt::Exporting, Point::Exporting.name()),
];

impl ScenarioExt {
    /// Reads a scenario. `nodes` replaces its number of nodes.
    ///
    /// # Errors
    /// Names the line and the cause.
    pub fn read(path: &Path, nodes: Option<usize>) -> Result<Self, String> {
        Self::parse(&crate::text::read(path)?, nodes)
            .map_err(|(line, why)| format!("{}, line {line}: {why}", path.display()))
    }

    fn parse(text: &str, nodes: Option<usize>) -> Result<Self, (usize, String)> {
        let at = |offset: usize, why: String| {
            (1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count(), why)
        };
        let file: ScenarioFile = toml::from_str(text)
            .map_err(|error| at(error.span().unwrap_or_default().start, error.message().into()))?;
        let nodes = nodes.map(|nodes| (nodes, 0));
        let (nodes, offset) = (nodes.or(file.nodes.map(|n| (*n.get_ref(), n.span().start))))
            .ok_or_else(|| {
                at(0, "the number of nodes is missing: set `nodes` or --nodes".into())
            })?;
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(at(offset, format!("nodes = {nodes} must be 1 to {MAX_NODES}")));
        }
        if file.fault.is_empty() && file.duration.is_none() {
            return Err(at(0, "the scenario is empty: add a [[fault]]".into()));
        }
        let faults = file.fault.iter().map(|fault| fault.get_ref().clone()).collect();
        let (seed, duration, paced) = (file.seed.into(), file.duration, file.paced);
        let scenario = Self { nodes, seed, duration, paced, faults };
        let capacity = scenario.capacity();
        for fault in &file.fault {
            fault.get_ref().check(capacity).map_err(|why| at(fault.span().start, why))?;
        }
        Ok(scenario)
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
        let (mut faults, kinds): (Vec<_>, Vec<_>) =
            kinds.iter().cloned().partition(FaultExt::is_rare);
        let (mut random, mut round, mut grown) = (Random::from(seed), Vec::new(), false);
        let draw = |number: u32| {
            if round.is_empty() {
                round = kinds.clone();
                random.shuffle(&mut round);
            }
            let mut fault = FaultExt { at: Some(Time(every * number)), ..round.pop()? };
            if matches!(fault.kind.base(), Some(Kind::AddNode | Kind::RemoveNode)) {
                grown = !grown;
                fault.kind = KindExt::Base(if grown { Kind::AddNode } else { Kind::RemoveNode });
                fault.node = Some(Node(nodes));
            }
            Some(fault)
        };
        faults.extend((1..=count as u32).filter_map(draw));
        Self { nodes, seed, duration: None, paced: true, faults }
    }

    /// The most nodes that may run at once.
    #[must_use]
    pub fn capacity(&self) -> usize {
        let added = self.faults.iter().filter(|fault| fault.kind == Kind::AddNode);
        let named = added.clone().filter_map(|fault| Some(fault.node?.0 + 1));
        named.fold(self.nodes, usize::max) + added.filter(|fault| fault.node.is_none()).count()
    }

    /// Writes the file that [`Self::read`] takes.
    ///
    /// # Errors
    /// Names the file.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let text = toml::to_string(self).map_err(std::io::Error::other);
        text.and_then(|text| std::fs::write(path, text))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// The scenario with the nodes that these results of its faults name.
    #[must_use]
    pub fn replay(&self, results: &[Injected]) -> Self {
        let mut replay = self.clone();
        for (fault, result) in replay.faults.iter_mut().zip(results) {
            fault.node = result.node.filter(|_| fault.kind.has_node());
        }
        replay
    }

    /// The scenario without the faults that [`Fault`] cannot express.
    #[must_use]
    pub fn base(&self) -> Scenario {
        let Self { nodes, seed, duration, paced, .. } = *self;
        let faults = self.faults.iter().filter_map(FaultExt::base).collect();
        Scenario { nodes, seed, duration, paced, faults }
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

    pub(super) fn base(&self) -> Option<Fault> {
        (self.kind.base().is_some() && self.phase.is_none_or(|phase| phase.base().is_some()))
            .then(|| self.closest())
    }

    /// The most similar fault that [`Fault`] can express.
    #[doc(hidden)]
    #[must_use]
    pub fn closest(&self) -> Fault {
        use KindExt::{PauseAgent, PauseAgents, PauseWorker, PauseWorkers};
        let Self { node, at, step, lasts, notice, factor, latency, .. } = *self;
        let kind = match self.kind {
            KindExt::Base(kind) => kind,
            PauseWorker | PauseWorkers | PauseAgent | PauseAgents => Kind::Pause,
            KindExt::Starve => Kind::Slow,
            KindExt::NetworkDown => Kind::Partition,
            KindExt::PacketLoss => Kind::Delay,
            KindExt::Stop => Kind::KillAll,
            KindExt::DiskFull => Kind::StorageFull,
            _ => Kind::StorageError,
        };
        let phase = self.phase.and_then(PhaseExt::base);
        Fault { kind, node, at, step, phase, lasts, notice, factor, latency }
    }

    /// Whether it is an outage in a phase that may come only with the job's start, or with the
    /// stop and restart that end a run.
    pub(crate) fn is_rare(&self) -> bool {
        use Phase::{Applying, Computing, Saving, Validating, Voting};
        use PhaseExt::{Base, Committing};
        let recurs = |phase| {
            matches!(phase, Committing | Base(Computing | Voting | Applying | Saving | Validating))
        };
        self.kind.is_outage() && self.phase.is_some_and(|phase| !recurs(phase))
    }

    /// Checks the keys of a fault for a run with `capacity` nodes.
    #[doc(hidden)]
    pub fn check(&self, capacity: usize) -> Result<(), String> {
        use Kind::{AddNode, Delay, KillLeader, KillNode, KillWorker, Preempt, RemoveNode, Slow};
        let (kind, base) = (self.kind, self.kind.base());
        let keys = [
            ("node", self.node.is_some(), kind.has_node()),
            ("for", self.lasts.is_some(), !matches!(base, Some(KillWorker | AddNode | RemoveNode))),
            ("notice", self.notice.is_some(), matches!(base, Some(Preempt | RemoveNode))),
            ("factor", self.factor.is_some(), base == Some(Slow)),
            ("latency", self.latency.is_some(), base == Some(Delay) || kind == KindExt::Starve),
            ("loss", self.loss.is_some(), kind == KindExt::PacketLoss),
            (
                "silent",
                self.silent,
                matches!(base, Some(KillNode | KillLeader | Preempt | RemoveNode)),
            ),
        ];
        if let Some((key, ..)) = keys.iter().find(|(_, set, allowed)| *set && !allowed) {
            return Err(format!("{kind} takes no `{key}`: remove it"));
        }
        match (self.phase, self.at.is_some() || self.step.is_some()) {
            (None, false) => {
                return Err(format!("{kind} has no trigger: set `at`, `step` or `phase`"));
            }
            (None | Some(PhaseExt::Base(_) | PhaseExt::Committing), _) => {}
            (Some(phase), _) if !kind.is_outage() => {
                return Err(format!(
                    "{kind} cannot fire in the phase {phase}, which is for disk and bucket faults"
                ));
            }
            (Some(PhaseExt::Launching), true) => {
                return Err("launching precedes the first step: remove `at` and `step`".into());
            }
            _ => {}
        }
        if let Some(factor) = self.factor.filter(|factor| !(1.1..=20.0).contains(factor)) {
            return Err(format!("factor = {factor} must be 1.1 to 20"));
        }
        if let Some(loss) = self.loss.filter(|loss| !(0.001..=1.0).contains(loss)) {
            return Err(format!("loss = {loss} must be 0.001 to 1"));
        }
        match self.node.filter(|node| node.0 >= capacity) {
            Some(node) => Err(format!("there is no node {node}: the nodes are n1 to n{capacity}")),
            None => Ok(()),
        }
    }
}

impl From<&Fault> for FaultExt {
    fn from(fault: &Fault) -> Self {
        let Fault { kind, node, at, step, phase, lasts, notice, factor, latency } = *fault;
        let (kind, phase) = (KindExt::Base(kind), phase.map(PhaseExt::Base));
        Self {
            kind,
            node,
            at,
            step,
            phase,
            lasts,
            notice,
            factor,
            latency,
            loss: None,
            silent: false,
        }
    }
}

/// `KIND`, `KIND@PHASE`, or one of them with `:TIME` for how long it lasts.
impl FromStr for FaultExt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (text, lasts) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        let (kind, phase) = text.split_once('@').map_or((text, None), |(a, b)| (a, Some(b)));
        let phase = phase.map(|phase| phase.to_owned().try_into()).transpose()?;
        let lasts = lasts.map(str::parse).transpose()?;
        Ok(Self { lasts, ..Self::new(kind.trim().to_owned().try_into()?, phase) })
    }
}

impl KindExt {
    /// Whether it is a fault of a disk or of a bucket.
    #[must_use]
    pub fn is_outage(self) -> bool {
        self.is_disk() || self.is_bucket()
    }

    /// Whether it needs checkpoints in a bucket.
    #[must_use]
    pub fn is_bucket(self) -> bool {
        use KindExt::{BucketDenied, BucketError, BucketExpired, BucketHang, BucketSlow};
        matches!(self, BucketDenied | BucketExpired | BucketError | BucketHang | BucketSlow)
    }

    pub(crate) fn is_disk(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskError | Self::DiskHang)
    }

    /// Whether it makes storage fail for a while, and does nothing else.
    pub(crate) fn is_storage(self) -> bool {
        self.is_outage() || matches!(self.base(), Some(Kind::StorageFull | Kind::StorageError))
    }

    pub(crate) fn has_node(self) -> bool {
        self.base().map_or(!matches!(self, Self::NetworkDown | Self::Stop), Kind::has_node)
    }

    /// Whether it hits all nodes unless the fault names one.
    pub(crate) fn hits_all(self) -> bool {
        use KindExt::{NetworkDown, PauseAgents, PauseWorkers, Starve, Stop};
        self.is_outage() || matches!(self, PauseWorkers | PauseAgents | Starve | NetworkDown | Stop)
    }

    pub(crate) fn needs_proxy(self) -> bool {
        self.base().map_or(matches!(self, Self::NetworkDown | Self::PacketLoss), Kind::needs_proxy)
    }

    pub(crate) fn base(self) -> Option<Kind> {
        if let Self::Base(kind) = self { Some(kind) } else { None }
    }
}

impl PhaseExt {
    pub(crate) fn base(self) -> Option<Phase> {
        if let Self::Base(phase) = self { Some(phase) } else { None }
    }
}

impl PartialEq<Kind> for KindExt {
    fn eq(&self, kind: &Kind) -> bool {
        self.base() == Some(*kind)
    }
}

/// Converts between names and the values of an enum with a variant `Base`.
macro_rules! named {
    ($type:ident, $base:ident, $names:ident) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.base().iter().try_for_each(|base| write!(f, "{base}"))?;
                $names.iter().filter(|it| it.0 == *self).try_for_each(|it| f.write_str(it.1))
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
                if let Some((value, _)) = $names.iter().find(|it| it.1 == name) {
                    return Ok(*value);
                }
                let word = IntoDeserializer::<serde::de::value::Error>::into_deserializer(name);
                $base::deserialize(word)
                    .map(Self::Base)
                    .map_err(|error| format!("{error}, `{}`", $names.map(|it| it.1).join("`, `")))
            }
        }
    };
}

named!(KindExt, Kind, KINDS);
named!(PhaseExt, Phase, PHASES);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_scenario_which_survives_its_file() {
        let kinds = ["kill-node", "slow@saving", "add-node", "bucket-hang@final-saving:8s"];
        let kinds = kinds.map(|kind| kind.parse().unwrap());
        let draw = |seed| ScenarioExt::random(3, seed, &kinds, Duration::from_millis(1500), 30);
        let scenario = draw(1);
        assert!(scenario == draw(1) && scenario.faults != draw(2).faults);
        assert_eq!(scenario.faults.iter().filter(|fault| fault.kind == Kind::Slow).count(), 10);
        assert_eq!(scenario.capacity(), 4);
        assert_eq!((scenario.faults.len(), scenario.base().faults.len()), (31, 30));
        assert_eq!((&scenario.faults[0], kinds[3].lasts), (&kinds[3], "8".parse().ok()));
        assert_eq!(ScenarioExt::parse(&toml::to_string(&scenario).unwrap(), None), Ok(scenario));
    }

    #[test]
    fn bad_scenarios_are_refused_with_line_and_cause() {
        for (fault, line, cause) in [
            ("kind = 'explode'", 6, "unknown variant `explode`"),
            ("kind = 'pause'\nat = 'soon'", 7, "\"soon\" must be a time"),
            ("kind = 'pause'\nat = -1", 7, "\"-1\" must be a time"),
            ("kind = 'pause'\nwhen = 1", 7, "unknown field `when`"),
            ("kind = 'pause'\nphase = 'lunch'", 7, "unknown variant `lunch`"),
            ("kind = 'pause'", 5, "no trigger"),
            ("kind = 'pause'\nphase = 'exporting'", 5, "is for disk and bucket faults"),
            ("kind = 'disk-full'\nphase = 'launching'\nat = 1", 5, "remove `at` and `step`"),
            ("at = 1", 5, "missing field `kind`"),
            ("kind = 'pause'\nat = 1\nnode = 'n4'", 5, "no node n4"),
            ("kind = 'kill-all'\nat = 1\nnode = 'n1'", 5, "kill-all takes no `node`"),
            ("kind = 'pause'\nat = 1\nsilent = true", 5, "pause takes no `silent`"),
            ("kind = 'slow'\nat = 1\nfactor = nan", 5, "factor = NaN"),
            ("kind = 'packet-loss'\nat = 1\nloss = 30", 5, "loss = 30 must be"),
            ("kind = 'network-down'\nat = 1\nnode = 'n1'", 5, "network-down takes no `node`"),
        ] {
            let text = format!("nodes = 3\n[[fault]]\nkind = 'slow'\nat = 0.5\n[[fault]]\n{fault}");
            let error = ScenarioExt::parse(&text, None).unwrap_err();
            assert!(error.0 == line && error.1.contains(cause), "{fault}: {error:?}");
        }
    }
}
