//! A schedule of faults, and its TOML form.

use std::{fmt, path::Path, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize, de::IntoDeserializer};
use toml::Spanned;

use crate::{
    Random,
    nodes::{node_index, node_name},
};

/// The most nodes of a run on one machine.
pub const MAX_NODES: usize = 50;
/// The most faults of a generated scenario.
pub const MAX_FAULTS: usize = 100_000;

/// What happens to a job.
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
    fault: Vec<Spanned<Fault>>,
}

/// One fault. It fires once all of `at`, `step` and `phase` that are set hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What happens.
    pub kind: Kind,
    /// To which node.
    pub node: Option<Node>,
    /// Time since the first step.
    pub at: Option<Time>,
    /// Steps completed.
    pub step: Option<u64>,
    /// A worker of the node enters this phase.
    pub phase: Option<Phase>,
    /// How long the fault lasts, or the node stays down.
    #[serde(rename = "for")]
    pub lasts: Option<Time>,
    /// Time from the preemption notice to the kill.
    pub notice: Option<Time>,
    /// How many times slower the node is.
    pub factor: Option<f64>,
    /// Added in each direction.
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

/// A node by index. `n1` is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Node(pub usize);

/// A duration such as `1m 30s`, or a number of seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "toml::Value", into = "String")]
pub struct Time(pub Duration);

impl Scenario {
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
    /// rounds. One extra node is added and removed in turns.
    #[must_use]
    pub fn random(nodes: usize, seed: u64, kinds: &[Fault], every: Duration, count: usize) -> Self {
        let (mut random, mut round, mut grown) = (Random::from(seed), Vec::new(), false);
        let draw = |number: u32| {
            if round.is_empty() {
                round = kinds.to_vec();
                random.shuffle(&mut round);
            }
            let mut fault = Fault { at: Some(Time(every * number)), ..round.pop()? };
            if matches!(fault.kind, Kind::AddNode | Kind::RemoveNode) {
                grown = !grown;
                fault.kind = if grown { Kind::AddNode } else { Kind::RemoveNode };
                fault.node = Some(Node(nodes));
            }
            Some(fault)
        };
        let faults = (1..=count as u32).filter_map(draw).collect();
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
}

impl Fault {
    pub(crate) fn check(&self, capacity: usize) -> Result<(), String> {
        use Kind::{AddNode, Delay, KillWorker, Preempt, RemoveNode, Slow};
        let kind = self.kind;
        let keys = [
            ("node", self.node.is_some(), kind.has_node()),
            ("for", self.lasts.is_some(), !matches!(kind, KillWorker | AddNode | RemoveNode)),
            ("notice", self.notice.is_some(), matches!(kind, Preempt | RemoveNode)),
            ("factor", self.factor.is_some(), kind == Slow),
            ("latency", self.latency.is_some(), kind == Delay),
        ];
        if let Some((key, ..)) = keys.iter().find(|(_, set, allowed)| *set && !allowed) {
            return Err(format!("{kind} takes no `{key}`: remove it"));
        }
        if self.at.is_none() && self.step.is_none() && self.phase.is_none() {
            return Err(format!("{kind} has no trigger: set `at`, `step` or `phase`"));
        }
        if let Some(factor) = self.factor.filter(|factor| !(1.1..=20.0).contains(factor)) {
            return Err(format!("factor = {factor} must be 1.1 to 20"));
        }
        match self.node.filter(|node| node.0 >= capacity) {
            Some(node) => Err(format!("there is no node {node}: the nodes are n1 to n{capacity}")),
            None => Ok(()),
        }
    }
}

impl Kind {
    pub(crate) fn has_node(self) -> bool {
        use Kind::{DamageShard, KillAll, KillLeader, StorageError, StorageFull};
        !matches!(self, KillLeader | KillAll | StorageFull | StorageError | DamageShard)
    }

    pub(crate) fn needs_proxy(self) -> bool {
        matches!(self, Self::Partition | Self::PartitionIn | Self::PartitionOut | Self::Delay)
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

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&node_name(self.0))
    }
}

impl From<Node> for String {
    fn from(node: Node) -> Self {
        node.to_string()
    }
}

impl TryFrom<String> for Node {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let index =
            node_index(&name).filter(|index| *index < MAX_NODES && name == node_name(*index));
        index.map(Self).ok_or_else(|| format!("node {name:?} must be one of n1 to n{MAX_NODES}"))
    }
}

impl FromStr for Time {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let time = match text.parse() {
            Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
            Err(_) => humantime::parse_duration(text).ok(),
        };
        time.filter(|time| time.as_secs() <= 366 * 86_400).map(Self).ok_or_else(|| {
            format!(
                "{text:?} must be a time of at most a year, such as \"500ms\", \"30s\" or \"2h\""
            )
        })
    }
}

impl TryFrom<toml::Value> for Time {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        value.as_str().map_or_else(|| value.to_string().parse(), str::parse)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        humantime::format_duration(time.0).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_scenario_which_survives_its_file() {
        let kinds = ["kill-node", "slow@saving", "add-node"].map(|kind| kind.parse().unwrap());
        let draw = |seed| Scenario::random(3, seed, &kinds, Duration::from_millis(1500), 30);
        let scenario = draw(1);
        assert!(scenario == draw(1) && scenario.faults != draw(2).faults);
        assert_eq!(scenario.faults.iter().filter(|fault| fault.kind == Kind::Slow).count(), 10);
        assert_eq!(scenario.capacity(), 4);
        assert_eq!(Scenario::parse(&toml::to_string(&scenario).unwrap(), None), Ok(scenario));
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
            ("at = 1", 5, "missing field `kind`"),
            ("kind = 'pause'\nat = 1\nnode = 'n4'", 5, "no node n4"),
            ("kind = 'kill-all'\nat = 1\nnode = 'n1'", 5, "kill-all takes no `node`"),
            ("kind = 'slow'\nat = 1\nfactor = nan", 5, "factor = NaN"),
        ] {
            let text = format!("nodes = 3\n[[fault]]\nkind = 'slow'\nat = 0.5\n[[fault]]\n{fault}");
            let error = Scenario::parse(&text, None).unwrap_err();
            assert!(error.0 == line && error.1.contains(cause), "{fault}: {error:?}");
        }
    }
}
