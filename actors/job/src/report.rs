//! What a node tells the leader about its workers, again with every beat until the committed
//! state reflects it: a new leader needs no memory of the old one.

use std::net::SocketAddr;

use job_types::finish::FinalReport;
use job_types::{Era, Generation, Step, WorkerId, shard::Shard};
use serde::{Deserialize, Serialize};

/// Position of a rank (ST-1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Position {
    /// No state at all (HEAL-1).
    Fresh,
    /// Has the state of this step.
    Open(Step),
    /// Has the state of this step and its own complete gradient for it.
    Prepared(Step),
}

impl Position {
    /// The step whose state the rank has.
    #[must_use]
    pub fn step(self) -> Option<Step> {
        match self {
            Self::Fresh => None,
            Self::Open(step) | Self::Prepared(step) => Some(step),
        }
    }
}

/// A worker that stopped for a plan says where it stands (GN-2). It never acts
/// in an older generation again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sealed {
    /// The plan that it answers.
    pub generation: Generation,
    /// Where it stands.
    pub position: Position,
    /// The generation in which it got there; none when fresh.
    pub lineage: Option<(Era, Generation)>,
    /// Verdict of the vote that led to an open position.
    pub verdict: Option<Vec<u8>>,
    /// The part of the state that it holds.
    pub shard: Shard,
}

/// A rank's share of a checkpoint is durable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardSaved {
    /// Era in which the save began.
    pub era: Era,
    /// Generation in which the save began.
    pub generation: Generation,
    /// The step.
    pub step: Step,
    /// The rank that wrote it.
    pub rank: u32,
    /// Number of ranks that save together.
    pub ranks: u32,
    /// How long training was held up for it, in microseconds.
    pub stall_micros: u64,
    /// The index of its file, opaque here.
    pub index: Vec<u8>,
}

/// A rank's share of a checkpoint could not be written: that save will never be
/// complete, and training goes on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SaveFailed {
    /// Era in which the save began.
    pub era: Era,
    /// Generation in which the save began.
    pub generation: Generation,
    /// The step.
    pub step: Step,
    /// The rank.
    pub rank: u32,
    /// Number of ranks that save together.
    pub ranks: u32,
    /// Why, for people.
    pub why: String,
}

/// A worker's latest step.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Generation in which it was applied.
    pub generation: Generation,
    /// Steps applied so far.
    pub step: Step,
    /// Loss of the step, mean over valid target tokens.
    pub loss: f32,
    /// The largest mean loss of a micro-batch.
    pub max_loss: f32,
    /// Global gradient norm before clipping.
    pub grad_norm: f32,
    /// Learning rate.
    pub learning_rate: f32,
    /// Target tokens of the step, over all ranks.
    pub tokens: u64,
    /// Wall time of the step in microseconds.
    pub micros: u64,
    /// What of it went into calls of collectives, waiting for other ranks included.
    pub communication_micros: u64,
    /// What the worker took for it.
    pub usage: Usage,
}

/// What a worker takes of its device; zero where that is not known.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Time in which a step's data was read, in microseconds.
    pub data_micros: u64,
    /// Most bytes of memory so far.
    pub memory: u64,
    /// Bytes that the device has.
    pub memory_total: u64,
    /// Floating-point operations in a second that it can do.
    pub peak_flops: f64,
}

/// How the first step after a seal came about, in microseconds from the plan's
/// arrival at this worker.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ResumeTiming {
    /// Generation.
    pub generation: Generation,
    /// Stopping the old work.
    pub stop_micros: u64,
    /// Building the communicators.
    pub rebuild_micros: u64,
    /// Restoring state.
    pub restore_micros: u64,
    /// The first step.
    pub step_micros: u64,
}

/// Starts the text of a failure of the kind [`Script`](crate::failure::FailureKind::Script).
pub const SCRIPT_FAILED: &str = "the script failed";

/// Life of a worker process as its agent sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WorkerState {
    /// The process exists and builds its model.
    Starting,
    /// It can take part in a plan.
    Ready,
    /// It cannot go on and is not gone yet (LS-4); the text says why.
    Dying(String),
    /// It is gone; the text says why.
    Lost(String),
    /// It met an error that another try would meet again.
    Fatal(String),
}

/// What has to be equal wherever a job trains, or the bits are not (CG, TRAJ-1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Digests {
    /// Of the token files ([`job_types::tokens::digest`]).
    pub dataset: [u8; 32],
    /// Of a canned forward, backward and optimizer step: processors that take
    /// other paths through the kernels give another one.
    pub arithmetic: [u8; 32],
}

/// One worker of a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The process.
    pub worker: WorkerId,
    /// Device slot.
    pub slot: u32,
    /// Operating system's id, for people.
    pub pid: u32,
    /// Life.
    pub state: WorkerState,
    /// Where its tensor listener accepts, once ready.
    pub address: Option<SocketAddr>,
    /// What it trains on and how it computes, once ready.
    pub digests: Option<Digests>,
    /// Answer to the newest plan.
    pub sealed: Option<Sealed>,
    /// Newest step.
    pub progress: Option<Progress>,
    /// How its newest generation resumed.
    pub resumed: Option<ResumeTiming>,
    /// Durable shards not yet committed.
    pub saved: Vec<ShardSaved>,
    /// A peer whose tensor connection broke under it, by generation and rank.
    pub accuses: Option<(Generation, u32)>,
    /// The newest save in which it failed.
    pub save_failed: Option<SaveFailed>,
    /// Why it could not load the checkpoint from which that generation goes on: the
    /// file was damaged since it was verified.
    pub unloadable: Option<(Generation, String)>,
    /// At the end: what it computed.
    pub finished: Option<FinalReport>,
}

#[cfg(test)]
mod tests {
    use job_types::codec;

    use super::*;
    use crate::vocabulary::Event;

    #[test]
    fn a_final_report_without_a_loss_reads_back() {
        let line = r#"{"kind":"job_finished","at":1,"report":{"step":4,"loss":null,
            "weights_sha256":"w","state_sha256":"s","loss_sha256":"l","sample":""}}"#;
        let Ok(Event::JobFinished { report, .. }) = serde_json::from_str(line) else {
            panic!("the event is unreadable");
        };
        assert!(report.loss.is_nan());
        let report = FinalReport { loss: 1.5, ..report };
        assert_eq!(codec::decode(&codec::encode(&report)).ok(), Some(report.clone()));
        assert_eq!(serde_json::from_value(serde_json::json!(report)).ok(), Some(report));
    }
}
