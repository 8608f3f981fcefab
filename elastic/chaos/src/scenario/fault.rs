//! One fault of a scenario, and the checks of its keys.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, de::Error};

use super::{
    Node, Time,
    kind::{Kind, Phase},
};

/// One fault. It fires once all triggers that are set (`at`, `step`, `phase`) are met.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What happens.
    #[serde(deserialize_with = "kind_by_name")]
    pub kind: Kind,
    /// The node to hit.
    pub node: Option<Node>,
    /// Fires this long after the first step.
    pub at: Option<Time>,
    /// Fires once this many steps are complete.
    pub step: Option<u64>,
    /// Fires when a worker of the node enters this phase.
    #[serde(default, deserialize_with = "phase_by_name")]
    pub phase: Option<Phase>,
    /// How long the fault lasts, or the node stays down.
    #[serde(rename = "for")]
    pub lasts: Option<Time>,
    /// Time from the preemption notice to the kill.
    pub notice: Option<Time>,
    /// How many times slower the node is.
    pub factor: Option<f64>,
    /// The network delay in each direction, or a starved process's longest wait for a CPU.
    pub latency: Option<Time>,
    /// The fraction of packets that are lost.
    pub loss: Option<f64>,
    /// The other nodes get no TCP reset when the node is killed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
}

impl Fault {
    /// A fault without a trigger.
    #[must_use]
    pub fn new(kind: Kind, phase: Option<Phase>) -> Self {
        Self { kind, phase, ..Self::default() }
    }

    /// Whether this is a disk or bucket fault in a phase that does not recur during training.
    pub(crate) fn is_one_off(&self) -> bool {
        self.kind.is_outage() && self.phase.is_some_and(|phase| !phase.recurs())
    }

    /// Checks the keys of a fault for a run with `capacity` nodes. An error names the key to
    /// change.
    pub fn check(&self, capacity: usize) -> Result<(), String> {
        use Kind::{AddNode, Delay, KillLeader, KillNode, KillWorker, Preempt, RemoveNode, Slow};
        let kind = self.kind;
        let keys = [
            ("node", self.node.is_some(), kind.has_node()),
            ("for", self.lasts.is_some(), !matches!(kind, KillWorker | AddNode | RemoveNode)),
            ("notice", self.notice.is_some(), matches!(kind, Preempt | RemoveNode)),
            ("factor", self.factor.is_some(), kind == Slow),
            ("latency", self.latency.is_some(), matches!(kind, Delay | Kind::Starve)),
            ("loss", self.loss.is_some(), kind == Kind::PacketLoss),
            ("silent", self.silent, matches!(kind, KillNode | KillLeader | Preempt | RemoveNode)),
        ];
        if let Some((key, ..)) = keys.iter().find(|(_, set, allowed)| *set && !allowed) {
            return Err(format!("{kind} takes no `{key}`: remove it"));
        }
        match (self.phase, self.at.is_some() || self.step.is_some()) {
            (None, false) => {
                return Err(format!("{kind} has no trigger: set `at`, `step` or `phase`"));
            }
            (Some(phase), _) if phase.is_for_outages() && !kind.is_outage() => {
                return Err(format!(
                    "{kind} cannot fire in the phase {phase}, which is for disk and bucket faults"
                ));
            }
            (Some(Phase::Launching), true) => {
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

/// `KIND`, `KIND@PHASE`, or one of them with `:TIME` for how long it lasts.
impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (text, lasts) = split_suffix(text, ':');
        let (kind, phase) = split_suffix(text, '@');
        let phase = phase.map(str::parse).transpose()?;
        let lasts = lasts.map(str::parse).transpose()?;
        Ok(Self { lasts, ..Self::new(kind.trim().parse()?, phase) })
    }
}

fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(start, suffix)| (start, Some(suffix)))
}

/// Takes only a string, whereas TOML's enums may also be tables.
fn kind_by_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Kind, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

fn phase_by_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Phase>, D::Error> {
    let name = Option::<String>::deserialize(deserializer)?;
    name.map(|name| name.parse()).transpose().map_err(D::Error::custom)
}
