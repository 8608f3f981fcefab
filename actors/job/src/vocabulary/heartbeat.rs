//! The heartbeat, in which an agent reports to the leader and asks it to renew its lease.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::FromWorker;
use job_types::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, WorkerId, explosion::NodeRises,
    health::NodeHealth,
};

use crate::{
    access::{Access, ProbeTime},
    clock::Reading,
    failure::FailureKind,
    hosts::MachineId,
    measurements::{Measurements, Shortage},
    plan::WorkerRef,
    probe::Diagnosis,
    report::WorkerReport,
    state::inheritance::Inheritance,
    storage::StorageError,
};

/// What a node tells the leader in each heartbeat interval. The leader keeps each node's newest
/// one whole, so a new field needs no other storage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    /// When it was sent, on the sender's clock. The lease runs from then (LS-1).
    pub sent_micros: u64,
    /// The job's time at the node.
    pub clock: Option<Reading>,
    pub node: NodeId,
    pub store: StoreId,
    /// A random number for this process start, until it has an incarnation.
    pub boot: u64,
    /// Its incarnation, once admitted.
    pub incarnation: Option<Incarnation>,
    /// Where its control endpoint listens.
    pub address: SocketAddr,
    /// Number of device slots.
    pub slots: u32,
    /// The agent's process.
    pub pid: u32,
    /// It was told to leave (a signal, a notice, `elastic drain`).
    pub leaving: bool,
    /// It was told to stop the job (`elastic stop`).
    pub stop_job: bool,
    /// The newest step in this node's records, of any process start: what was
    /// lost when everything died.
    pub recorded: Step,
    /// Whether it sees in its checkpoint folder what the leader writes there; none
    /// before it could know (LG-3).
    pub shared: Option<bool>,
    /// Nodes whose connection was reset and whose port refuses (LS-2).
    pub dead_peers: Vec<(NodeId, u64)>,
    pub workers: Vec<WorkerReport>,
    pub machine: Option<MachineId>,
    pub health: NodeHealth,
    /// The kind of each fatal error in `workers`.
    pub failures: Vec<(WorkerId, FailureKind)>,
    /// A write that keeps failing on the node.
    pub storage_error: Option<StorageError>,
    /// The node's uncommitted saves that are recovery checkpoints.
    pub recovery_saves: Vec<(Generation, Step)>,
    /// The node is leaving, but has time for another step after the one in progress.
    pub trains_on: bool,
    /// The node has a preemption notice.
    pub preempted: bool,
    /// The time until a leaving node with a deadline must begin to exit.
    pub time_left: Option<Duration>,
    /// The latest validation of a rank on the node.
    pub validation: Option<(Step, f64)>,
    pub rises: NodeRises,
    pub checksums: Option<FinalChecksums>,
    /// The latest [`FromWorker::TokensSeen`].
    pub tokens_seen: Option<(Step, u64)>,
    /// The latest [`FromWorker::StopsAfterSave`] of this era.
    pub stops_after_save: Option<(Generation, Step)>,
    /// The latest [`FromWorker::OutOfMemory`] of this era.
    pub shortage: Option<Shortage>,
    /// The latest [growth](crate::state::JobState::growth) in which the node has run out of
    /// memory without a smaller layout (MEM-2).
    pub failed_growth: Option<(u32, u32)>,
    /// The best [`FromWorker::Diagnosed`] of the newest generation.
    pub diagnosis: Option<Diagnosis>,
    /// Live workers that are silent or hung. `workers` shows those past their timeout as dying.
    pub unresponsive: Vec<WorkerId>,
    /// The newest generation that the node knows of.
    pub generation: Generation,
    /// Its lease has run out, so the leader's messages may not be reaching it.
    pub lease_expired: bool,
    pub measurements: Option<Box<Measurements>>,
    /// `elastic.failure_domain`.
    pub domain: Option<String>,
    /// Its probes of the checkpoint folder, with ages in place of times.
    pub access: Option<Access>,
    pub probe_time: Option<ProbeTime>,
    /// The step that its ranks had reached in an earlier era, until the leader has heard of it.
    pub reached_before: Option<(Era, Step)>,
    /// A newer state from an earlier era that its workers hold, for the job to adopt (STORE-5).
    pub offer: Option<Box<Inheritance>>,
    /// The latest [`FromWorker::Upload`] of each live worker.
    pub uploads: Vec<(WorkerId, Upload)>,
    /// The paces of those uploads, until their step is saved.
    pub upload_paces: Vec<UploadPace>,
}

/// Identifies a save: its step, and the generation that began it.
pub type SaveKey = (Step, Era, Generation);

/// One rank's write of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Upload {
    pub save: SaveKey,
    pub rank: u32,
    pub ranks: u32,
    pub is_running: bool,
}

/// How a rank's write advances, or that of a whole save.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UploadPace {
    pub save: SaveKey,
    pub is_running: bool,
    /// The percentage that has not begun.
    pub unwritten: u32,
    /// An estimate of the time for all of it, once enough is written.
    pub length: Option<Duration>,
    /// The time since bytes last moved, or since its end.
    pub idle: Duration,
}

impl UploadPace {
    /// The pace of each save. It ends with its slowest rank, and advances while any rank does.
    pub fn of_saves<'a>(ranks: impl Iterator<Item = &'a Self>) -> BTreeMap<SaveKey, Self> {
        let mut saves = BTreeMap::new();
        for rank in ranks {
            let all: &mut Self = saves.entry(rank.save).or_insert(*rank);
            all.is_running |= rank.is_running;
            all.unwritten = all.unwritten.max(rank.unwritten);
            all.length = all.length.zip(rank.length).map(|(all, own)| all.max(own));
            all.idle = all.idle.min(rank.idle);
        }
        saves
    }
}

/// The checksums of a job that also ends with SHA-256 digests.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FinalChecksums {
    /// Identifies the final report that they belong to.
    pub weights_sha256: String,
    /// The checksums of the weights and of the whole training state.
    pub sums: [String; 2],
}

impl Heartbeat {
    /// The heartbeat of a node with one slot that has just started, and has nothing to report.
    #[must_use]
    pub fn new(node: NodeId, store: StoreId, boot: u64, address: SocketAddr) -> Self {
        Self {
            sent_micros: 0,
            clock: None,
            node,
            store,
            boot,
            incarnation: None,
            address,
            slots: 1,
            pid: 1,
            leaving: false,
            stop_job: false,
            recorded: Step(0),
            shared: None,
            dead_peers: Vec::new(),
            workers: Vec::new(),
            machine: None,
            preempted: false,
            time_left: None,
            validation: None,
            health: Vec::new(),
            failures: Vec::new(),
            storage_error: None,
            recovery_saves: Vec::new(),
            trains_on: false,
            rises: Vec::new(),
            checksums: None,
            tokens_seen: None,
            stops_after_save: None,
            shortage: None,
            failed_growth: None,
            diagnosis: None,
            unresponsive: Vec::new(),
            generation: Generation(0),
            lease_expired: false,
            measurements: None,
            domain: None,
            access: None,
            reached_before: None,
            offer: None,
            probe_time: None,
            uploads: Vec::new(),
            upload_paces: Vec::new(),
        }
    }

    /// Names one of the node's workers.
    #[must_use]
    pub fn worker_ref(&self, worker: WorkerId) -> Option<WorkerRef> {
        Some(WorkerRef { node: self.node.clone(), incarnation: self.incarnation?, worker })
    }
}
