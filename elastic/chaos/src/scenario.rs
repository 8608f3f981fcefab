//! The node names and times in a scenario's TOML. The submodules have its faults and schedule.

pub(crate) mod fault;
pub(crate) mod kind;
pub(crate) mod schedule;

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::{
    fault::Fault,
    kind::{Kind, Phase},
};
use crate::nodes::{node_index, node_name};

/// The most nodes of a run on one machine.
pub const MAX_NODES: usize = 50;
/// The most faults of a generated scenario.
pub const MAX_FAULTS: usize = 100_000;

/// A node by index. `n1` is 0. The name of a replacement, such as `n2.1`, does not parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Node(pub usize);

/// A duration such as `1m 30s`, or a number of seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "toml::Value", into = "String")]
pub struct Time(pub Duration);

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
