//! The failures of each node, and the nodes that are kept out of the mesh.
//!
//! An excluded node stays a member. The planner treats it like a node that is being drained, so it
//! hands over its state first, and then it stands by. The exclusion is waived while the job cannot
//! train without it. All of this is part of the job's history, so it outlasts eras and restarts.
//!
//! The records of a node hold for the machine on which they arose, and end when another machine
//! takes over its node ID. They never extend to other nodes of the machine, which have other GPUs.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Era, Generation, NodeId, Step, shard::Shard};
use serde::{Deserialize, Serialize};

use crate::{
    failure::FailureKind,
    plan::Timestamp,
    state::{JobState, Standing},
    vocabulary::{Event, Heartbeat},
};

/// How long a failure counts.
const WINDOW_MICROS: u64 = 24 * 3600 * 1_000_000;
/// Bounds the failures, and the exclusions of nodes that are no longer members.
const MAX_RECORDS: usize = 256;
/// The limit rises by this many times the mean count of the other nodes. With equal failure rates,
/// the chance that some node is excluded is about 6 % for two nodes and 1 % for three.
const PEER_WEIGHT: usize = 8;
/// One node in so many may be excluded for failures. If more fail, the failures follow the work,
/// as those of a script that crashes on rank 0 do.
const EXCLUDED_SHARE: usize = 8;

/// Identifies a machine across containers, processes and Raft stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MachineId(pub u64);

/// Why a node is excluded, from the mildest cause on. A later variant replaces an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Its health check gave no result, for example because it timed out.
    Unchecked,
    /// It failed its health check.
    Unhealthy,
    /// The same as [`Self::Unhealthy`]. It is only read from stored states.
    UnhealthyWithOthers,
    /// Its workers keep crashing or hanging.
    Failures,
    /// A GPU had an error that a later check would not find again.
    GpuFault,
}

impl Cause {
    /// The cause of an exclusion for a health check with this result.
    #[must_use]
    pub fn of_check(kind: FailureKind) -> Option<Self> {
        match kind {
            FailureKind::Unchecked => Some(Self::Unchecked),
            FailureKind::Unhealthy => Some(Self::Unhealthy),
            FailureKind::GpuFault => Some(Self::GpuFault),
            _ => None,
        }
    }

    /// Whether the exclusion ends by itself when the health check passes.
    #[must_use]
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Unchecked | Self::Unhealthy | Self::UnhealthyWithOthers)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Exclusion {
    pub cause: Cause,
    pub reason: String,
    pub at: Timestamp,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum HostChange {
    /// A worker of this generation crashed or hung after `step`.
    Failed {
        generation: Generation,
        step: Step,
        at: Timestamp,
    },
    Exclude(Exclusion),
    /// Ends a temporary exclusion.
    PassedCheck {
        at: Timestamp,
    },
    /// Ends any exclusion or quarantine, and forgets the node's failures.
    Readmit {
        at: Timestamp,
    },
    /// Names the machine of a node that has records. If they are another machine's, they end.
    RunsOn {
        machine: MachineId,
        at: Timestamp,
    },
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hosts {
    /// Oldest first.
    failures: Vec<Failure>,
    /// The latest failure, and whether another node shares it.
    latest: Option<(Failure, bool)>,
    excluded: BTreeMap<NodeId, Exclusion>,
    /// The machine that each node's records belong to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    machines: BTreeMap<NodeId, MachineId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Failure {
    node: NodeId,
    /// The generation that trained last. All failures of one incident have the same.
    incident: (Era, Generation),
    step: Step,
    at: Timestamp,
}

impl JobState {
    /// The excluded nodes, whether or not they are members now.
    #[must_use]
    pub fn exclusions(&self) -> &BTreeMap<NodeId, Exclusion> {
        &self.hosts.excluded
    }

    /// Whether the node is excluded or quarantined, which [`HostChange::Readmit`] would end.
    #[must_use]
    pub fn is_barred(&self, name: &NodeId) -> bool {
        self.exclusions().contains_key(name) || self.is_quarantined(name)
    }

    /// Whether a report comes from the replacement of a quarantined node. A reboot does not repair
    /// a machine that computes wrong results, so the store must be new as well (SDC-1). That
    /// cannot be told for a quarantine from an earlier era, since each era has new stores.
    pub(crate) fn replaces_quarantined(&self, report: &Heartbeat, machine: MachineId) -> bool {
        let name = &report.node;
        let Some(node) = self.nodes.get(name) else { return false };
        let is_of_this_era = node.incarnation.0 > 0;
        self.recorded_machine(name).is_some_and(|known| known != machine)
            && self.is_quarantined(name)
            && is_of_this_era
            && node.store != report.store
            && report.incarnation.is_none()
    }

    /// The nodes whose machine the leader tracks with [`HostChange::RunsOn`]: those with records,
    /// and those with only a recorded machine, as after a restart that ended a quarantine.
    pub(crate) fn tracked_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.nodes_with_records();
        nodes.extend(self.hosts.machines.keys().cloned());
        nodes
    }

    /// The nodes that have failures, an exclusion or a quarantine.
    fn nodes_with_records(&self) -> BTreeSet<NodeId> {
        let Hosts { failures, excluded, .. } = &self.hosts;
        let quarantined =
            self.nodes.iter().filter(|(_, node)| node.was_removed_for(FailureKind::Quarantined));
        let failed = failures.iter().map(|failure| &failure.node);
        quarantined.map(|(name, _)| name).chain(failed).chain(excluded.keys()).cloned().collect()
    }

    /// Whether a member is excluded, and the job can do without it.
    #[must_use]
    pub fn stays_out(&self, name: &NodeId) -> bool {
        // A sharded state that cannot be saved might not survive the departure.
        let holds_shards = || {
            let mut members = self.plan.iter().flat_map(|plan| &plan.members);
            self.mesh().shard(0) != Shard::WHOLE && members.any(|rank| rank.worker.node == *name)
        };
        self.exclusions().contains_key(name)
            && self.nodes.get(name).is_some_and(|node| node.is_live())
            && (self.spec.checkpoints || !holds_shards())
            && self.can_train_without(name)
    }

    fn can_train_without(&self, name: &NodeId) -> bool {
        let others = self.nodes.iter().filter(|(other, node)| {
            node.standing == Standing::Active
                && *other != name
                && !self.exclusions().contains_key(other)
                && !node.was_removed_for(FailureKind::BrokenLinks)
        });
        self.is_enough(others.map(|(_, node)| (node, node.slots)))
    }

    /// Call it when the newest mesh has made a step, which shows that its links work.
    pub(crate) fn forget_broken_links(&mut self) {
        for worker in &self.sealed_members {
            if self.is_current(worker)
                && let Some(node) = self.nodes.get_mut(&worker.node)
                && node.was_removed_for(FailureKind::BrokenLinks)
            {
                node.removal = None;
            }
        }
    }

    /// The number of a node's failures, if that is reason enough to exclude it.
    pub(crate) fn excess_failures(&self, name: &NodeId, limit: u32) -> Option<usize> {
        let Hosts { failures, excluded, .. } = &self.hosts;
        let own = failures.iter().filter(|failure| failure.node == *name).count();
        let nodes = self.live_nodes().count();
        let allowance = PEER_WEIGHT * (failures.len() - own) / nodes.saturating_sub(1).max(1);
        let barred = self.live_nodes().filter_map(|(name, _)| excluded.get(name));
        let barred = barred.filter(|exclusion| exclusion.cause == Cause::Failures).count();
        let is_excess = own >= limit as usize + allowance
            && barred < nodes.div_ceil(EXCLUDED_SHARE)
            && self.can_train_without(name);
        is_excess.then_some(own)
    }

    /// Applies `change`. Returns its events, or `None` if it does not fit the state.
    pub(crate) fn change_host(&mut self, node: NodeId, change: HostChange) -> Option<Vec<Event>> {
        let events = match change {
            HostChange::Failed { generation, step, at } if generation == self.generation() => {
                let open = self.incidents().last().filter(|last| last.resumed.is_none());
                let incident = (self.era, open.map_or(generation, |open| open.from));
                self.hosts.count(Failure { node, incident, step, at })
            }
            HostChange::Failed { .. } => None,
            HostChange::Exclude(exclusion) => self.exclude(node, exclusion),
            HostChange::PassedCheck { at } => {
                self.exclusions().get(&node).filter(|known| known.cause.is_temporary())?;
                self.hosts.excluded.remove(&node);
                Some(vec![Event::NodeReadmitted { node, at }])
            }
            HostChange::Readmit { .. } if !self.is_barred(&node) => None,
            HostChange::Readmit { at } => Some(self.clear_records(node, at)),
            HostChange::RunsOn { .. } if !self.tracked_nodes().contains(&node) => None,
            HostChange::RunsOn { machine, at } => {
                match self.hosts.machines.insert(node.clone(), machine) {
                    None => Some(Vec::new()),
                    Some(known) => (known != machine).then(|| self.clear_records(node, at)),
                }
            }
        }?;
        let recorded = self.nodes_with_records();
        self.hosts.machines.retain(|name, _| recorded.contains(name));
        Some(events)
    }

    pub(crate) fn recorded_machine(&self, name: &NodeId) -> Option<MachineId> {
        self.hosts.machines.get(name).copied()
    }

    fn clear_records(&mut self, node: NodeId, at: Timestamp) -> Vec<Event> {
        let was_barred = self.is_barred(&node);
        if self.is_quarantined(&node)
            && let Some(known) = self.nodes.get_mut(&node)
        {
            known.standing = Standing::Gone("readmitted after a quarantine".into());
            known.removal = Some((known.incarnation, FailureKind::Other));
        }
        self.forget_worker_failures(&node);
        let hosts = &mut self.hosts;
        hosts.excluded.remove(&node);
        hosts.failures.retain(|failure| failure.node != node);
        Vec::from_iter(was_barred.then_some(Event::NodeReadmitted { node, at }))
    }

    fn exclude(&mut self, node: NodeId, new: Exclusion) -> Option<Vec<Event>> {
        if self.exclusions().get(&node).is_some_and(|known| known.cause >= new.cause) {
            return None;
        }
        let excluded = &mut self.hosts.excluded;
        if excluded.len() >= MAX_RECORDS {
            let is_gone = |name: &NodeId| !self.nodes.get(name).is_some_and(|node| node.is_live());
            let gone = excluded.iter().filter(|(name, _)| is_gone(name));
            if let Some(oldest) = gone.min_by_key(|(_, it)| it.at).map(|(name, _)| name.clone()) {
                excluded.remove(&oldest);
            }
        }
        excluded.insert(node.clone(), new.clone());
        let Exclusion { cause, reason, at } = new;
        Some(vec![Event::NodeExcluded { node, cause, reason, at }])
    }
}

impl Hosts {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// A node fails at most once in an incident. Nodes that fail in the same incident, or one after
    /// the other at the same step, have a common cause, and none of them is blamed.
    fn count(&mut self, new: Failure) -> Option<Vec<Event>> {
        if let Some((latest, is_shared)) = &mut self.latest
            && (latest.incident == new.incident || latest.step == new.step)
        {
            if *is_shared || (latest.node == new.node && latest.incident == new.incident) {
                return None;
            }
            if latest.node != new.node {
                // Take back the earlier node's failure, and the exclusion that it has led to.
                *is_shared = true;
                let Failure { node, step, at, .. } = latest.clone();
                self.failures.retain(|failure| (&failure.node, failure.step) != (&node, step));
                let is_void = |known: &Exclusion| known.cause == Cause::Failures && known.at >= at;
                if !self.excluded.get(&node).is_some_and(is_void) {
                    return Some(Vec::new());
                }
                self.excluded.remove(&node);
                return Some(vec![Event::NodeReadmitted { node, at: new.at }]);
            }
        }
        self.failures.retain(|old| new.at.0.saturating_sub(old.at.0) < WINDOW_MICROS);
        self.failures.push(new.clone());
        self.failures.drain(..self.failures.len().saturating_sub(MAX_RECORDS));
        self.latest = Some((new, false));
        Some(Vec::new())
    }
}
