//! The shards that a simulated device holds, peer copies included.

use job::plan::{Member, Plan, Purpose};
use job_types::{
    Generation,
    health::Health,
    shard::{Shard, Tolerance},
};
use layouts::{
    mesh::Mesh,
    peers::{Host, Partners, Policy},
};

#[derive(Debug, Default)]
pub(super) struct Shards {
    /// The shards in memory, the device's own shard first.
    pub(super) held: Vec<Shard>,
    /// The shards that the rank must hold in its generation, its own shard first.
    pub(super) wanted: Vec<Shard>,
    /// The leaving ranks of the newest sealed generation.
    pub(super) leavers: Vec<u32>,
    /// The failures that the generation tolerates once its peer copies exist.
    protection: Option<(Generation, Tolerance)>,
    committed: bool,
    reported: Health,
}

impl Shards {
    /// Sets `wanted` for a new plan, with up to `copies` per shard and `capacity` copies per rank.
    pub(super) fn enter(
        &mut self,
        plan: &Plan,
        mesh: Mesh,
        rank: u32,
        (copies, capacity): (u32, u32),
        zone: impl Fn(&Member) -> Option<String>,
    ) {
        (self.wanted, self.protection, self.committed) = (vec![mesh.shard(rank)], None, false);
        if plan.purpose == Purpose::Train || !self.leavers.is_empty() {
            let host = |member: &Member| Host {
                node: member.worker.node.clone(),
                domain: zone(member),
                machine: String::new(),
                // All ranks have the same machine name here, so they divide this among them.
                capacity: capacity.saturating_mul(mesh.ranks()),
            };
            let hosts: Vec<Host> = plan.members.iter().map(host).collect();
            let policy = Policy::new(copies, self.leavers.clone());
            let partners = Partners::place(mesh, &hosts, &policy);
            self.wanted = partners.shards(mesh, rank).collect();
            self.protection = Some((plan.generation, partners.tolerance(mesh, &hosts)));
        }
    }

    /// A rank that keeps its own shard also keeps its copies.
    pub(super) fn want_no_new_copies(&mut self) {
        self.wanted.truncate(1);
        if self.held.first() == self.wanted.first() {
            self.wanted.clone_from(&self.held);
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.wanted.iter().all(|shard| self.held.contains(shard))
    }

    /// Before a transfer from `layout`, drops the copies of other layouts that are not wanted.
    pub(super) fn prune(&mut self, layout: (u32, u32)) {
        let own = self.held.first().copied();
        self.held.retain(|shard| {
            Some(*shard) == own || shard.layout() == layout || self.wanted.contains(shard)
        });
    }

    /// Adds the received shards. The old ones stay until [`Self::commit`].
    pub(super) fn stage(&mut self) {
        for shard in &self.wanted {
            if !self.held.contains(shard) {
                self.held.push(*shard);
            }
        }
    }

    pub(super) fn commit(&mut self) {
        self.held.clone_from(&self.wanted);
        self.committed = true;
    }

    /// The device's health report, if it has changed since the last call.
    pub(super) fn news(&mut self) -> Option<Health> {
        let protection = self.protection.filter(|_| self.committed);
        (self.reported.shards != self.held || self.reported.protection != protection).then(|| {
            (self.reported.shards, self.reported.protection) = (self.held.clone(), protection);
            self.reported.clone()
        })
    }
}
