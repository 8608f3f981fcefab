//! What workers find out about the links that carry their tensors (LINK-1).

use job_types::{Generation, NodeId, first_of};
use serde::{Deserialize, Serialize};

/// The start of the reason for a plan that follows a collective failure without a culprit.
pub const UNEXPLAINED: &str = "a tensor connection broke between live ranks";

/// The kind of a [`Probe`] in `events.jsonl`.
pub const PROBED: &str = "links_probed";

/// A link between two nodes, or between the GPUs of one. Its JSON is a stable interface.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Link {
    pub nodes: [NodeId; 2],
    /// In each direction: the rate of its slowest pair of ranks, times the number of pairs.
    pub bytes_per_s: u64,
    pub error: Option<String>,
    /// Far slower than the links of other nodes.
    pub slow: bool,
}

/// The results of one probe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probe {
    pub generation: Generation,
    pub links: Vec<Link>,
}

/// Why a generation's collectives failed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Diagnosis {
    pub generation: Generation,
    pub why: String,
    /// Links that are known not to work. A node that fails by itself is both ends of one.
    pub broken: Vec<[NodeId; 2]>,
}

impl Diagnosis {
    /// Replaces `known` if this one is newer, or is the first to name links.
    pub fn update(self, known: &mut Option<Self>) {
        let priority = |found: &Self| (found.generation, !found.broken.is_empty());
        if known.as_ref().is_none_or(|known| priority(known) < priority(&self)) {
            *known = Some(self);
        }
    }
}

impl std::fmt::Display for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.nodes {
            [one, other] if one == other => write!(f, "within {one}"),
            [one, other] => write!(f, "{one} to {other}"),
        }
    }
}

impl Probe {
    /// Names the links that failed, with the first one's error.
    #[must_use]
    pub fn failures(&self) -> Option<String> {
        let failed = Vec::from_iter(self.links.iter().filter(|link| link.error.is_some()));
        let error = failed.first()?.error.as_ref()?;
        Some(format!("links failed: {} ({error})", first_of(&failed, ", ", ToString::to_string)))
    }

    /// The median bytes per second of the working links between nodes that are not slow.
    #[must_use]
    pub fn typical_rate(&self) -> Option<u64> {
        let working = self.between_nodes().filter(|link| link.error.is_none() && !link.slow);
        layouts::median::median(working.map(|link| link.bytes_per_s))
    }

    /// The bytes per second of a node's best link, if it has several and all are slow. One slow link
    /// does not show which of its ends is at fault.
    #[must_use]
    pub fn slow_rate_of(&self, node: &NodeId) -> Option<u64> {
        let own = Vec::from_iter(self.between_nodes().filter(|link| link.nodes.contains(node)));
        let is_slow = own.len() > 1 && own.iter().all(|link| link.slow);
        if is_slow { own.iter().map(|link| link.bytes_per_s).max() } else { None }
    }

    /// Names the slow links, with their rates.
    #[must_use]
    pub fn slow_links(&self) -> Option<String> {
        let rate = |link: &Link| format!("{:.2} Gbit/s", link.bytes_per_s as f64 * 8e-9);
        let fastest = self.between_nodes().max_by_key(|link| link.bytes_per_s)?;
        let slow = Vec::from_iter(self.links.iter().filter(|link| link.slow));
        let names = first_of(&slow, ", ", |link| format!("{link} at {}", rate(link)));
        (!slow.is_empty())
            .then(|| format!("slow links: {names}, while {fastest} carries {}", rate(fastest)))
    }

    fn between_nodes(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.nodes[0] != link.nodes[1])
    }
}

/// Whether all ranks of `plan` have one address, or are on the loopback interface.
#[must_use]
pub fn is_one_machine(plan: &crate::plan::Plan) -> bool {
    let mut addresses = plan.members.iter().map(|member| member.address.ip());
    let first = addresses.next();
    addresses.all(|ip| Some(ip) == first || ip.is_loopback())
}
