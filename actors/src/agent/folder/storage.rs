//! Runs the agent core's tasks on the checkpoint folder, and blocks. A `Pulse` is the leader's
//! storage heartbeat. A checkpoint is *assembled* from its ranks' shards, committed by Raft,
//! *published* in the ledger, and finally *retired* (deleted). A failed save is *discarded*.

use std::{io, net::SocketAddr, sync::Arc};

use dcp::Folder;
use job::{
    plan::Timestamp,
    quorum::folder::Sight,
    reforming::Pulse,
    report::ShardSaved,
    state::{CheckpointRecord, JobState, Phase},
    vocabulary::Command,
};
use job_types::{Era, Generation, NodeId, Step};

use super::{
    assembly::{AssemblyError, AssemblyErrorKind, assemble},
    checkpoints::{self, Doubt},
    ledger::{self, Marks},
    meeting, pulse,
};

/// The checkpoint folder, and the non-durable files that nodes keep beside its ledger.
pub trait SharedFolder {
    fn folder(&self) -> &Folder;
    fn read_pulse(&self) -> Option<Pulse>;
    fn write_pulse(&self, pulse: Pulse) -> io::Result<()>;
    /// The addresses that the nodes other than `node` have recorded.
    fn peers_of(&self, node: &NodeId) -> Vec<SocketAddr>;
    fn read_sidecar(&self, name: &str) -> Option<Vec<u8>> {
        super::sidecar::read(self.folder(), name)
    }
    fn write_sidecar(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        super::sidecar::write(self.folder(), name, bytes)
    }
}

impl SharedFolder for Folder {
    fn folder(&self) -> &Folder {
        self
    }

    fn read_pulse(&self) -> Option<Pulse> {
        pulse::read(self)
    }

    fn write_pulse(&self, value: Pulse) -> io::Result<()> {
        pulse::write(self, value)
    }

    fn peers_of(&self, node: &NodeId) -> Vec<SocketAddr> {
        let survivor = super::survivors::read(self).and_then(|heartbeat| heartbeat.address());
        survivor.into_iter().chain(meeting::read(self, node)).collect()
    }
}

pub enum Task {
    Write(Write),
    /// Reads the storage heartbeat, the ledger from record `from` on, and optionally addresses.
    Look {
        from: u64,
        peers_of: Option<NodeId>,
    },
    Pulse(Pulse),
    Assemble {
        era: Era,
        generation: Generation,
        step: Step,
        shards: Vec<ShardSaved>,
        at: Timestamp,
    },
    EnsurePublished(Arc<JobState>, Step, CheckpointRecord),
    /// Reads the record's files and compares their digests.
    CheckFiles(Step, CheckpointRecord),
    /// Reads a whole checkpoint, and quarantines it if it is damaged.
    Examine(Step, CheckpointRecord),
    /// Quarantines a checkpoint for this reason.
    Quarantine(Arc<JobState>, Step, CheckpointRecord, String),
}

/// A change that an agent completes before it exits.
pub enum Write {
    /// Records whatever this state has committed and the ledger lacks.
    Publish(Arc<JobState>),
    Retire {
        era: Era,
        through: Step,
        verified: Vec<Step>,
    },
    Discard {
        era: Era,
        generation: Generation,
        step: Step,
    },
}

/// A write makes earlier ones of its kind unnecessary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteKind {
    Publish,
    Retire,
    Discard(Generation, Step),
}

pub enum WriteError {
    /// The ledger lacks the job's newest checkpoint.
    Unrecorded(String),
    Other(String),
}

pub enum TaskResult {
    Written(WriteKind, Result<(), WriteError>),
    Looked { sight: Result<Sight, String>, peers: Vec<SocketAddr> },
    Pulsed(Result<Pulse, String>),
    FilesChecked { intact: bool },
    Leader(LeaderResult),
}

/// A result that only a leader needs.
pub enum LeaderResult {
    Assembled(Step, Generation, Result<Option<Command>, AssemblyError>),
    /// The encoded file list, which is empty after a failure. `None` means the task's own list.
    Published(Step, Option<Vec<u8>>),
    /// The step, the result of its verification, and the previous checkpoint in the folder.
    Examined(Step, Result<(), Doubt>, Option<(Step, CheckpointRecord)>),
}

impl LeaderResult {
    /// Whether this result is a failed save that a later tick tries again.
    pub(crate) fn is_retried(&self) -> bool {
        matches!(self, Self::Assembled(_, _, Err(error)) if error.kind != AssemblyErrorKind::Invalid)
    }
}

impl Task {
    pub fn run(self, shared: &impl SharedFolder) -> TaskResult {
        let folder = shared.folder();
        match self {
            Self::Write(write) => TaskResult::Written(write.kind(), write.run(folder)),
            Self::Look { from, peers_of } => TaskResult::Looked {
                sight: ledger::look(folder, from)
                    .map(|sight| Sight { pulse: shared.read_pulse(), ..sight }),
                peers: peers_of.map(|node| shared.peers_of(&node)).unwrap_or_default(),
            },
            Self::Pulse(pulse) => {
                TaskResult::Pulsed(shared.write_pulse(pulse).map(|()| pulse).map_err(|error| {
                    let root = folder.root().display();
                    format!("cannot write to the ledger (commit log) of {root}: {error}")
                }))
            }
            Self::Assemble { era, generation, step, shards, at } => {
                let result = assemble(folder, era, generation, step, &shards, at);
                // After an interruption the shards stay, and the index is written again.
                if result.as_ref().is_err_and(|error| error.kind != AssemblyErrorKind::Interrupted)
                {
                    let _ = checkpoints::discard(folder, era, generation, step);
                }
                TaskResult::Leader(LeaderResult::Assembled(step, generation, result))
            }
            Self::EnsurePublished(job, step, record) => {
                let marks = Some(&Marks::of(&job));
                let published = checkpoints::record_older(folder, &job)
                    .and_then(|()| checkpoints::ensure_published(folder, step, &record, marks));
                let files = published.map(|commit| job_types::codec::encode(&commit.files));
                TaskResult::Leader(LeaderResult::Published(step, Some(files.unwrap_or_default())))
            }
            Self::CheckFiles(step, record) => {
                let checked = checkpoints::check_files(folder, step, &record);
                let checkpoint = step.0;
                match &checked {
                    Ok(files) => tracing::debug!(checkpoint, files, "verified checkpoint files"),
                    Err(why) => {
                        tracing::warn!(checkpoint, why, "a checkpoint file failed verification")
                    }
                }
                TaskResult::FilesChecked { intact: checked.is_ok() }
            }
            Self::Quarantine(job, step, record, why) => {
                let quarantined = checkpoints::record_older(folder, &job)
                    .and_then(|()| checkpoints::quarantine(folder, step, &record));
                let result = quarantined.and(Err(Doubt::Damaged(why)));
                let previous = checkpoints::predecessor(folder, step);
                TaskResult::Leader(LeaderResult::Examined(step, result, previous))
            }
            Self::Examine(step, record) => TaskResult::Leader(LeaderResult::Examined(
                step,
                checkpoints::verify(folder, step, &record),
                checkpoints::predecessor(folder, step),
            )),
        }
    }
}

impl Write {
    pub(crate) fn kind(&self) -> WriteKind {
        match *self {
            Self::Publish(_) => WriteKind::Publish,
            Self::Retire { .. } => WriteKind::Retire,
            Self::Discard { generation, step, .. } => WriteKind::Discard(generation, step),
        }
    }

    fn run(self, folder: &Folder) -> Result<(), WriteError> {
        match self {
            Self::Publish(job) => {
                publish(folder, &job)?;
                // Delete the checkpoints that the job has retired between those that it keeps.
                checkpoints::rotate(folder, &job).map_err(WriteError::Other)
            }
            Self::Retire { era, through, verified } => {
                verified.into_iter().for_each(|step| folder.mark_verified(step.0));
                checkpoints::retire_through(folder, era, through).map_err(WriteError::Other)
            }
            Self::Discard { era, generation, step } => {
                checkpoints::discard(folder, era, generation, step).map_err(WriteError::Other)
            }
        }
    }
}

/// Brings the ledger up to date with `job`: its lost records, its checkpoints, and its end. An
/// error is `Unrecorded` only if a checkpoint may be missing and no newer era has taken over.
pub(crate) fn publish(folder: &Folder, job: &JobState) -> Result<(), WriteError> {
    let restored = ledger::restore(folder, job).map_err(|error| error.to_string());
    let published = restored.and_then(|()| checkpoints::roll_job_forward(folder, job));
    if let (Err(why), Some(step)) = (&published, job.checkpoints.keys().next_back())
        && checkpoints::count_pending(folder, &job.checkpoints) != Ok(0)
        && !matches!(ledger::newer_era(folder, job.era), Ok(Some(_)))
    {
        let why = format!("cannot record the checkpoint of step {step} in the ledger: {why}");
        return Err(WriteError::Unrecorded(why));
    }
    let published = published.and_then(|()| ledger::record_promotion(folder, job));
    let finished = match &job.phase {
        Phase::Finished(report) => checkpoints::finish(folder, job.era, report.step),
        _ => Ok(()),
    };
    published.and(finished).map_err(WriteError::Other)
}
