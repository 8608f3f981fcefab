//! Which rank keeps a copy of which rank's shard in host memory (PEER-1).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, mesh::Mesh, plan::Shard};

/// Where a rank runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its node.
    pub node: NodeId,
    /// Nodes of one failure domain are likely to be lost together.
    pub domain: Option<String>,
    /// Ranks with the same machine name share its memory.
    pub machine: String,
    /// For how many ranks with a copy the machine has memory.
    pub capacity: u32,
}

/// How many simultaneous losses leave every shard in some rank's memory, whichever they hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tolerance {
    /// Nodes.
    pub nodes: u32,
    /// Whole failure domains; `None` if no node names one.
    pub domains: Option<u32>,
}

/// The peer copies of one mesh. A rank holds at most one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partners {
    /// By the rank that holds the copy.
    owners: BTreeMap<u32, u32>,
}

impl Partners {
    /// Places a copy of each shard that lives on one node only. `hosts` is in rank order.
    ///
    /// Ranks are arranged in a circle by domain and node, and each copy goes to the opposite side.
    /// That leaves every domain or node with at most half of the ranks. An even number of ranks
    /// forms pairs, so the fewest double losses hit both an owner and its partner.
    #[must_use]
    pub fn assign(mesh: Mesh, hosts: &[Host]) -> Self {
        let mut circle: Vec<(u32, &Host)> = (0..).zip(hosts).collect();
        circle.sort_by_key(|(_, host)| (&host.domain, &host.node));
        let mut tenants: BTreeMap<&str, u32> = BTreeMap::new();
        hosts.iter().for_each(|host| *tenants.entry(&host.machine).or_default() += 1);

        let mut partners = Self::default();
        let mut nodes = partners.spread(mesh, hosts, |host| &host.node);
        let opposite = circle.iter().cycle().skip(circle.len() / 2);
        for (&(owner, _), &(holder, host)) in circle.iter().zip(opposite) {
            let nodes = nodes.entry(mesh.shard(owner)).or_default();
            let has_memory = tenants[host.machine.as_str()] <= host.capacity;
            if nodes.len() == 1 && has_memory && nodes.insert(&host.node) {
                partners.owners.insert(holder, owner);
            }
        }
        partners
    }

    /// Whether there is no copy.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The rank whose shard `holder` copies.
    #[must_use]
    pub fn owner(&self, holder: u32) -> Option<u32> {
        self.owners.get(&holder).copied()
    }

    /// The rank that copies the shard of `owner`.
    #[must_use]
    pub fn holder(&self, owner: u32) -> Option<u32> {
        self.owners.iter().find(|(_, copied)| **copied == owner).map(|(holder, _)| *holder)
    }

    /// A rank's own shard, followed by the one that it copies.
    pub fn shards(&self, mesh: Mesh, rank: u32) -> impl Iterator<Item = Shard> + use<> {
        [rank].into_iter().chain(self.owner(rank)).map(move |owner| mesh.shard(owner))
    }

    /// The losses that replicas and copies absorb.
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a rank's node, whose first letter is its domain.
    fn place(replicas: u32, ranks: &str, capacity: u32) -> (usize, u32, Option<u32>) {
        let host = |name: &str| Host {
            node: NodeId::new(name).unwrap(),
            domain: Some(name[..1].into()),
            machine: name.into(),
            capacity,
        };
        let hosts: Vec<_> = ranks.split(' ').map(host).collect();
        let shards = hosts.len() as u32 / replicas;
        let mesh = Mesh { replicas, shards, sharded: true, ..Mesh::SOLO };
        let partners = Partners::assign(mesh, &hosts);
        let Tolerance { nodes, domains } = partners.tolerance(mesh, &hosts);
        (partners.owners.len(), nodes, domains)
    }

    #[test]
    fn copies_leave_their_node_and_their_domain() {
        assert_eq!(place(1, "a1 b1 a2 b2", 1), (4, 1, Some(1)));
        assert_eq!(place(1, "a1 a1 b1 b1 c1 c1", 2), (6, 1, Some(1)));
        assert_eq!(place(1, "a1 b1 c1 a2 b2", 1), (5, 1, Some(1)));
        assert_eq!(place(1, "a1 a2 a3 b1", 1), (4, 1, Some(0)));
    }

    #[test]
    fn there_is_no_copy_with_a_replica_without_another_node_or_without_memory() {
        assert_eq!(place(3, "a1 a2 a3 a4 a5 a6", 1), (0, 2, Some(0)));
        assert_eq!(place(1, "a1 a1", 2), (0, 0, Some(0)));
        assert_eq!(place(1, "a1 a1 b1 b1", 1), (0, 0, Some(0)));
    }
}
