//! Finds the node that corrupts data silently, from checksums that have to be equal (SDC-1).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use crate::{NodeId, Step, Token};

/// The first word of the reason for evicting a corrupting node, which a restart does not readmit.
pub const QUARANTINED: &str = "quarantined";

/// The [`Checksum::order`] of the training state, from which everything else is computed.
pub const STATE: u32 = 0;

/// A rank's checksum of something that other ranks hold or computed too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// Its position in the dataflow: an error spreads only to higher ones.
    pub order: u32,
    /// The shard, or the rank within a stage. Checksums of one order and slice must be equal.
    pub slice: u32,
    /// The checksum.
    pub value: u64,
}

/// The first checksums that differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// The outvoted nodes or, without a majority, all that disagree.
    pub nodes: BTreeSet<NodeId>,
    /// Whether one value has more votes than any other.
    pub outvoted: bool,
    /// Whether the state differs, and not only a computation.
    pub in_state: bool,
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    /// The generation that ran the check.
    pub token: Token,
    /// The step at which the check failed.
    pub step: Step,
    /// The step at which a check last passed. No later state may be used.
    pub trusted: Step,
    /// What differed.
    pub mismatch: Mismatch,
}

impl Mismatch {
    /// Compares the checksums of all ranks. The value of most nodes wins, or else of most ranks.
    pub fn find<'a>(ranks: impl Iterator<Item = (&'a NodeId, &'a Vec<Checksum>)>) -> Option<Self> {
        let mut votes: BTreeMap<(u32, u32), BTreeMap<u64, Vec<&NodeId>>> = BTreeMap::new();
        for (node, checksums) in ranks {
            for &Checksum { order, slice, value } in checksums {
                votes.entry((order, slice)).or_default().entry(value).or_default().push(node);
            }
        }
        // A side is the ranks that report one value, each given by its node.
        votes.retain(|_, sides| sides.len() > 1);
        let (earliest_order, _) = *votes.keys().next()?;
        let nodes_then_ranks =
            |side: &&Vec<&NodeId>| (side.iter().collect::<BTreeSet<_>>().len(), side.len());
        let mut losers = BTreeSet::new();
        let mut tied = BTreeSet::new();
        for (_, by_value) in votes.range(..=(earliest_order, u32::MAX)) {
            let mut sides: Vec<_> = by_value.values().collect();
            sides.sort_by_cached_key(|side| std::cmp::Reverse(nodes_then_ranks(side)));
            let (nodes, blamed) = match nodes_then_ranks(&sides[0]) > nodes_then_ranks(&sides[1]) {
                true => (&mut losers, &sides[1..]),
                false => (&mut tied, &sides[..]),
            };
            nodes.extend(blamed.iter().copied().flatten().copied().cloned());
        }
        let outvoted = !losers.is_empty();
        let nodes = if outvoted { losers } else { tied };
        Some(Self { nodes, outvoted, in_state: earliest_order == STATE })
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, trusted, mismatch, .. } = self;
        let nodes =
            crate::first_of(&Vec::from_iter(&mismatch.nodes), ", ", |node| node.to_string());
        let what = if mismatch.in_state { "training state" } else { "result of a micro-batch" };
        write!(f, "silent data corruption at step {step}: the {what} ")?;
        match mismatch.outvoted {
            true => write!(f, "on {nodes} differs from the majority's")?,
            false => write!(f, "differs between {nodes}, and there is no majority")?,
        }
        write!(f, "; steps after {trusted} are discarded")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blame(ranks: &[(&str, u32, u64)]) -> Option<(String, bool)> {
        let rank = |&(name, order, value): &(&str, u32, u64)| {
            (NodeId::new(name).unwrap(), vec![Checksum { order, slice: 0, value }])
        };
        let ranks: Vec<_> = ranks.iter().map(rank).collect();
        let found = Mismatch::find(ranks.iter().map(|(node, checksums)| (node, checksums)))?;
        Some((found.nodes.iter().map(NodeId::as_str).collect(), found.outvoted))
    }

    #[test]
    fn a_third_node_decides() {
        assert_eq!(blame(&[("a", 1, 7), ("b", 1, 7)]), None);
        assert_eq!(blame(&[("a", 1, 7), ("b", 1, 8)]), Some(("ab".into(), false)));
        assert_eq!(blame(&[("a", 1, 7), ("b", 1, 8), ("c", 1, 8)]), Some(("a".into(), true)));
        let large = [("a", 1, 7), ("a", 1, 7), ("a", 1, 7), ("b", 1, 8), ("c", 1, 8)];
        assert_eq!(blame(&large), Some(("a".into(), true)));
    }

    #[test]
    fn a_stage_is_not_blamed_for_its_input() {
        let ranks = [("a", 2, 0), ("b", 2, 5), ("c", 2, 5), ("d", 1, 0), ("e", 1, 6), ("f", 1, 6)];
        assert_eq!(blame(&ranks), Some(("d".into(), true)));
    }
}
