//! Which ranks keep copies of which rank's shard in host memory (PEER-1).

mod placement;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use job_types::shard::Tolerance;
use job_types::{NodeId, shard::Shard};
use serde::{Deserialize, Serialize};

use crate::mesh::Mesh;

/// Where a rank runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its node.
    pub node: NodeId,
    /// Nodes of one failure domain are likely to be lost together.
    pub domain: Option<String>,
    /// Ranks with the same machine name share its memory.
    pub machine: String,
    /// For how many copies the machine has memory. Its ranks share them equally.
    pub capacity: u32,
}

/// The default of `elastic.max_peer_copies`.
pub const DEFAULT_COPIES: u32 = 2;

/// The inputs of the placement of peer copies. All ranks of a generation must use the same policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Copies of each shard, as far as nodes and memory allow.
    pub copies: u32,
    /// Assumes that every rank has memory for one copy, whatever its [`Host::capacity`].
    pub required: bool,
    /// Ranks whose nodes are leaving. A shard that only they hold gets one more copy (STOP-1).
    pub leavers: Vec<u32>,
}

impl Policy {
    /// A policy that places copies only where memory allows.
    #[must_use]
    pub fn new(copies: u32, leavers: Vec<u32>) -> Self {
        Self { copies, required: false, leavers }
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self::new(DEFAULT_COPIES, Vec::new())
    }
}

/// A rank's partners in one round of the gradient exchange. In each round, a rank sends to at most
/// one rank and receives from at most one, so ranks that take the rounds in order cannot deadlock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Holds a copy of this rank's shard.
    pub holder: Option<u32>,
    /// Owns a shard that this rank copies.
    pub owner: Option<u32>,
}

/// The peer copies of one mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partners {
    /// By rank. A rank without partners has no entry.
    rounds: BTreeMap<u32, Vec<Round>>,
}

impl Partners {
    /// [`Self::place`] with one copy of each shard.
    #[must_use]
    pub fn assign(mesh: Mesh, hosts: &[Host]) -> Self {
        Self::place(mesh, hosts, &Policy::new(1, Vec::new()))
    }

    /// Places copies of shards that are on only one node or failure domain. `hosts` is by rank.
    #[must_use]
    pub fn place(mesh: Mesh, hosts: &[Host], policy: &Policy) -> Self {
        let mut partners = Self::default();
        for (owner, holder) in placement::copies(mesh, hosts, policy) {
            let [sends, receives] = [owner, holder].map(|rank| partners.rounds(rank));
            let is_taken = |round: &usize| {
                sends.get(*round).is_some_and(|round| round.holder.is_some())
                    || receives.get(*round).is_some_and(|round| round.owner.is_some())
            };
            let round = (0..).take_while(is_taken).count();
            partners.round_mut(owner, round).holder = Some(holder);
            partners.round_mut(holder, round).owner = Some(owner);
        }
        partners
    }

    fn round_mut(&mut self, rank: u32, round: usize) -> &mut Round {
        let rounds = self.rounds.entry(rank).or_default();
        rounds.resize(rounds.len().max(round + 1), Round::default());
        &mut rounds[round]
    }

    /// Whether there is no copy.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rounds.is_empty()
    }

    /// All partners of a rank.
    #[must_use]
    pub fn rounds(&self, rank: u32) -> &[Round] {
        self.rounds.get(&rank).map_or(&[], Vec::as_slice)
    }

    /// The first rank whose shard `holder` copies.
    #[must_use]
    pub fn owner(&self, holder: u32) -> Option<u32> {
        self.rounds(holder).iter().find_map(|round| round.owner)
    }

    /// The first rank that copies the shard of `owner`.
    #[must_use]
    pub fn holder(&self, owner: u32) -> Option<u32> {
        self.rounds(owner).iter().find_map(|round| round.holder)
    }

    /// A rank's own shard, followed by those that it copies.
    pub fn shards(&self, mesh: Mesh, rank: u32) -> impl Iterator<Item = Shard> + use<> {
        let owners: Vec<u32> = self.rounds(rank).iter().filter_map(|round| round.owner).collect();
        [rank].into_iter().chain(owners).map(move |owner| mesh.shard(owner))
    }

    /// How many nodes, and how many failure domains, can be lost without losing a shard.
    #[must_use]
    pub fn tolerance(&self, mesh: Mesh, hosts: &[Host]) -> Tolerance {
        fn spare<T>(spread: &BTreeMap<Shard, BTreeSet<T>>) -> u32 {
            spread.values().map(|places| places.len() as u32 - 1).min().unwrap_or(0)
        }
        let has_domains = hosts.iter().any(|host| host.domain.is_some());
        Tolerance {
            nodes: spare(&self.spread(mesh, hosts, |host| &host.node)),
            domains: has_domains.then(|| spare(&self.spread(mesh, hosts, |host| &host.domain))),
        }
    }

    /// The distinct places that hold each shard.
    fn spread<'a, T: Ord>(
        &self,
        mesh: Mesh,
        hosts: &'a [Host],
        place: fn(&Host) -> &T,
    ) -> BTreeMap<Shard, BTreeSet<&'a T>> {
        let mut spread: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (rank, host) in (0..).zip(hosts) {
            for shard in self.shards(mesh, rank) {
                spread.entry(shard).or_default().insert(place(host));
            }
        }
        spread
    }
}
