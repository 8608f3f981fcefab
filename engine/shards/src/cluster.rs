//! A rank's view of its generation: where all ranks run, and which hold peer copies. It also
//! compares checksums between ranks, to detect silent data corruption (SDC-1).

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use job_types::{
    NodeId, Step, Token,
    health::Health,
    integrity::{Checksum, Corruption, Mismatch},
    shard::{Source, Tolerance},
};
use layouts::{
    mesh::Mesh,
    peers::{Host, Partners, Policy, Round},
};
use serde::{Deserialize, Serialize};
use transport::collective::Communicator;

use crate::{Result, balance::Balancer, spares::update_threads, transfer::all_gather};

/// When the state last passed an integrity check. It moves between ranks with the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checked {
    /// The step of the last check that passed.
    pub trusted: Step,
    /// The next step has to be preceded by a check.
    pub overdue: bool,
}

impl Checked {
    /// Creates the record of a state that passed a check at step `trusted`.
    pub fn new(trusted: Step, overdue: bool) -> Self {
        Self { trusted, overdue }
    }

    /// Whether a check at `step` is due, with one every `interval` steps.
    pub fn is_due(self, step: Step, interval: u64) -> bool {
        self.overdue || step.0.saturating_sub(self.trusted.0) >= interval
    }

    /// Notes that the state of `step` is being saved. If that state is unchecked, a check becomes
    /// due before the next step, so that it runs before older checkpoints are deleted.
    pub fn note_save(&mut self, step: Option<Step>) {
        self.overdue |= step != Some(self.trusted);
    }
}

/// The hosts, the peer copy placement and the straggler detection of one generation.
#[derive(Debug)]
pub struct Cluster {
    token: Token,
    rank: usize,
    pub(crate) mesh: Mesh,
    hosts: Vec<Host>,
    pub(crate) partners: Partners,
    tolerance: Tolerance,
    /// Whether the peer copies that `partners` plans have been created.
    pub(crate) protected: bool,
    pub(crate) balancer: Option<Balancer>,
}

impl Cluster {
    /// Tells the other ranks of `mesh` where this one runs, and places the peer copies. All ranks
    /// call it together.
    pub fn introduce(
        comm: &mut dyn Communicator,
        (mesh, host): (Mesh, &Host),
        policy: &Policy,
        detects_stragglers: bool,
        deadline: Instant,
    ) -> Result<Self> {
        let hosts = all_gather(comm, host, deadline)?;
        let partners = Partners::place(mesh, &hosts, policy);
        Ok(Self {
            token: comm.token(),
            rank: comm.rank(),
            mesh,
            tolerance: partners.tolerance(mesh, &hosts),
            protected: false,
            balancer: (detects_stragglers && mesh.degree() * mesh.stages > 1)
                .then(|| Balancer::new(mesh)),
            partners,
            hosts,
        })
    }

    /// Where each rank runs.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The number of threads that may update this rank's peer copies.
    pub fn copy_threads(&self) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let machine = &self.hosts[self.rank].machine;
        update_threads(cpus, self.hosts.iter().filter(|other| other.machine == *machine).count())
    }

    /// The rank to copy each shard from, or `None` once the peer copies exist.
    pub fn unprotected(&self) -> Option<Vec<Source>> {
        let first_replica = (0..self.mesh.ranks()).filter(|rank| self.mesh.copy(*rank) == 0);
        let sources = first_replica.map(|rank| Source { rank, shard: self.mesh.shard(rank) });
        (!self.protected).then(|| sources.collect())
    }

    /// The partners that this rank exchanges gradients with. Empty until the peer copies exist.
    pub fn rounds(&self) -> &[Round] {
        if self.protected { self.partners.rounds(self.rank as u32) } else { &[] }
    }

    /// Whether several ranks hold a shard.
    pub fn has_copies(&self) -> bool {
        self.mesh.copies() > 1 || !self.partners.is_empty()
    }

    /// Compares the checksums of all ranks, which call it together. If all agree, it records `step`
    /// in `checked`. Otherwise it returns the mismatch.
    pub fn compare(
        &self,
        comm: &mut dyn Communicator,
        own: &[Checksum],
        (step, checked): (Step, &mut Checked),
        deadline: Instant,
    ) -> Result<Option<Corruption>> {
        let all = all_gather(comm, &own.to_vec(), deadline)?;
        let Some(mismatch) = Mismatch::find(self.hosts.iter().map(|host| &host.node).zip(&all))
        else {
            *checked = Checked { trusted: step, overdue: false };
            return Ok(None);
        };
        Ok(Some(Corruption { token: self.token, step, trusted: checked.trusted, mismatch }))
    }

    /// The nodes whose ranks computed other checksums on their `second` try than on their `first`,
    /// if one faulty node cannot explain that. All ranks call it together.
    pub(crate) fn unrepeatable(
        &self,
        comm: &mut dyn Communicator,
        first: &[Checksum],
        second: &[Checksum],
        deadline: Instant,
    ) -> Result<Option<BTreeSet<NodeId>>> {
        let has_changed = |old: &&Checksum| {
            let mut same = second.iter().filter(|new| new.order == old.order);
            same.any(|new| new.slice == old.slice && new.value != old.value)
        };
        let earliest = first.iter().filter(has_changed).map(|checksum| checksum.order).min();
        let orders = all_gather(comm, &earliest, deadline)?;
        let nodes = Vec::from_iter(self.hosts.iter().map(|host| &host.node));
        Ok(independent_sources(&orders, &nodes, /* TP × CP ranks */ self.mesh.team()))
    }

    /// Fills in the tolerated node losses and the stragglers. This rank reports its own slowdown
    /// once that has lasted for `report_after`.
    pub fn report(&self, health: &mut Health, report_after: Option<Duration>) {
        health.protection = self.protected.then_some((self.token.generation, self.tolerance));
        if let Some(balancer) = &self.balancer {
            health.stragglers.clone_from(&balancer.slowest);
            health.slowdown = report_after.and_then(|after| balancer.slow_for(self.rank, after));
        }
    }
}

/// The nodes on which a difference originated, if there are several. `orders` has the dataflow
/// position ([`Checksum::order`]) of each rank's first changed checksum. A difference spreads to
/// later positions, and within a TP or CP group of `group_size` ranks, so those do not count.
fn independent_sources(
    orders: &[Option<u32>],
    nodes: &[&NodeId],
    group_size: usize,
) -> Option<BTreeSet<NodeId>> {
    let first = *orders.iter().flatten().min()?;
    let ranks = (0..orders.len()).filter(|rank| orders[*rank] == Some(first));
    let groups: BTreeSet<usize> = ranks.clone().map(|rank| rank / group_size).collect();
    let sources: BTreeSet<NodeId> = ranks.map(|rank| nodes[rank].clone()).collect();
    (groups.len() > 1 && sources.len() > 1).then_some(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `nodes` has one letter for each rank.
    fn sources(nodes: &str, orders: [Option<u32>; 4], group_size: usize) -> Option<String> {
        let nodes =
            Vec::from_iter(nodes.chars().map(|name| NodeId::new(name.to_string()).unwrap()));
        let found = independent_sources(&orders, &Vec::from_iter(&nodes), group_size)?;
        Some(found.iter().map(NodeId::as_str).collect())
    }

    #[test]
    fn blame_1_only_differences_that_one_node_cannot_cause_point_to_the_kernels() {
        assert_eq!(sources("abcd", [Some(1), None, Some(1), None], 1), Some("ac".into()));
        assert_eq!(sources("abcd", [None; 4], 1), None);
        assert_eq!(sources("aabb", [Some(1), Some(1), None, None], 1), None, "one node");
        assert_eq!(sources("abcd", [Some(1), None, Some(2), None], 1), None, "the next stage");
        assert_eq!(sources("abcd", [Some(1), Some(1), None, None], 2), None, "one TP group");
    }
}
