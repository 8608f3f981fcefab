//! What the ranks of a generation know about each other, and the check for silent data corruption
//! among them (SDC-1).

use std::time::{Duration, Instant};

use job_types::{
    Step, Token,
    health::Health,
    integrity::{Checksum, Corruption, Mismatch},
    shard::Source,
};
use layouts::{
    mesh::Mesh,
    peers::{Host, Partners, Policy, Round, Tolerance},
};
use serde::{Deserialize, Serialize};
use transport::collective::Communicator;

use crate::{Result, balance::Balancer, spares::update_threads, transfer::all_gather};

/// How far a state is known to be sound. It moves between ranks with the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Checked {
    /// When a check last passed.
    pub trusted: Step,
    /// The next step has to be preceded by a check.
    pub overdue: bool,
}

impl Checked {
    /// From its fields.
    pub fn new(trusted: Step, overdue: bool) -> Self {
        Self { trusted, overdue }
    }

    /// Whether a check at `step` is due, with one every `interval` steps.
    pub fn is_due(self, step: Step, interval: u64) -> bool {
        self.overdue || step.0.saturating_sub(self.trusted.0) >= interval
    }

    /// Notes that the state of `step` is being saved. If it is unchecked, a check precedes the
    /// next step, and so the deletion of older checkpoints.
    pub fn note_save(&mut self, step: Option<Step>) {
        self.overdue |= step != Some(self.trusted);
    }
}

/// What the ranks of a generation know about each other.
#[derive(Debug)]
pub struct Cluster {
    token: Token,
    rank: usize,
    pub(crate) mesh: Mesh,
    hosts: Vec<Host>,
    pub(crate) partners: Partners,
    tolerance: Tolerance,
    /// Whether the copies of `partners` exist.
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

    /// The threads that may update this rank's peer copies.
    pub fn copy_threads(&self) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let machine = &self.hosts[self.rank].machine;
        update_threads(cpus, self.hosts.iter().filter(|other| other.machine == *machine).count())
    }

    /// Until the peer copies exist, the sources of the sync that makes them.
    pub fn unprotected(&self) -> Option<Vec<Source>> {
        let owners = (0..self.mesh.ranks()).filter(|rank| self.mesh.copy(*rank) == 0);
        let sources = owners.map(|rank| Source { rank, shard: self.mesh.shard(rank) });
        (!self.protected).then(|| sources.collect())
    }

    /// The holders of this rank's peer copies and the owners of the copies here, once they exist.
    pub fn rounds(&self) -> &[Round] {
        if self.protected { self.partners.rounds(self.rank as u32) } else { &[] }
    }

    /// Whether several ranks hold a shard.
    pub fn has_copies(&self) -> bool {
        self.mesh.copies() > 1 || !self.partners.is_empty()
    }

    /// Compares the checksums of all ranks at `step`. They call it together. If all agree, the
    /// step is `checked`.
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

    /// Adds the protection and the stragglers. This rank reports itself after it has been slow for
    /// as long as `patience`.
    pub fn report(&self, health: &mut Health, patience: Option<Duration>) {
        health.protection = self.protected.then_some((self.token.generation, self.tolerance));
        if let Some(balancer) = &self.balancer {
            health.stragglers.clone_from(&balancer.slowest);
            health.slowdown = patience.and_then(|after| balancer.slow_for(self.rank, after));
        }
    }
}
