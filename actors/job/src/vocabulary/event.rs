//! What a committed command has changed.

use std::{net::SocketAddr, sync::Arc};

use job_types::{Era, Generation, Incarnation, NodeId, Step, explosion::Rise, finish::FinalReport};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};

use crate::{
    hosts::Cause,
    incident::{Incident, pause::Pause},
    plan::Timestamp,
    reforming::Reforming,
    report::ResumeTiming,
};

/// A change of the replicated state. Its JSON is a line of `events.jsonl`, so the names of variants
/// and fields are a stable interface.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Event {
    NodeAdmitted {
        node: NodeId,
        incarnation: Incarnation,
        address: SocketAddr,
        at: Timestamp,
    },
    NodeEvicted {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    /// The digests of the dataset and of the canary step, in hex.
    DigestsRecorded {
        dataset: String,
        arithmetic: String,
        at: Timestamp,
    },
    NodeRefused {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    NodeTolerated {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    ReformingSet(Reforming),
    TokenAdded {
        id: String,
        expires: Option<Timestamp>,
    },
    TokenRevoked {
        id: String,
    },
    NodeHeldBack {
        node: NodeId,
        incarnation: Incarnation,
        stays: u32,
        pause_micros: u64,
        at: Timestamp,
    },
    NodeExcluded {
        node: NodeId,
        cause: Cause,
        reason: String,
        at: Timestamp,
    },
    NodeReadmitted {
        node: NodeId,
        at: Timestamp,
    },
    /// The node has a preemption notice.
    NodePreempted {
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    },
    NodeLeaving {
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    },
    Planned {
        era: Era,
        generation: Generation,
        /// The node of each rank.
        mesh: Vec<NodeId>,
        /// The micro-batches of each data-parallel rank.
        shares: Vec<u32>,
        reason: String,
        failure: bool,
        /// When the cause was noticed.
        noticed: Timestamp,
        at: Timestamp,
    },
    /// Follows [`Self::Planned`] under `sharding = "auto"`.
    LayoutChosen {
        generation: Generation,
        layout: Mesh,
    },
    Sealed {
        era: Era,
        generation: Generation,
        restore: Step,
        /// Where the state comes from: `initial`, `live` or `checkpoint`.
        tier: String,
        reason: String,
        at: Timestamp,
    },
    Resumed {
        era: Era,
        generation: Generation,
        step: Step,
        timing: ResumeTiming,
        /// What had interrupted training. The first start has none.
        incident: Option<Arc<Incident>>,
        /// How long that incident held up training. Earlier releases did not record it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pause: Option<Pause>,
        at: Timestamp,
    },
    CheckpointCommitted {
        step: Step,
        stage: String,
        at: Timestamp,
    },
    CheckpointRetired {
        step: Step,
    },
    CheckpointDistrusted {
        step: Step,
        why: String,
    },
    JobStopping {
        at: Timestamp,
    },
    JobStopped {
        at: Timestamp,
    },
    JobStarted {
        at: Timestamp,
    },
    JobFinished {
        report: FinalReport,
        at: Timestamp,
    },
    JobFailed {
        why: String,
        final_: bool,
        at: Timestamp,
    },
    /// `checkpoint` is the one from before the rise, which retention keeps (DIV-2).
    LossExploded {
        #[serde(flatten)]
        rise: Rise,
        checkpoint: Option<Step>,
    },
    LossRecovered {
        #[serde(flatten)]
        rise: Rise,
        checkpoint: Option<Step>,
    },
}
