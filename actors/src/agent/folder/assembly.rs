//! Makes a checkpoint of the shards that the ranks have saved (LG-2).

use dcp::{Folder, ShardIndex, folder::stage_name};
use job::{plan::Timestamp, report::ShardSaved, vocabulary::Command};
use job_types::{Era, Generation, Step, codec};

use super::ledger::newer_era;

/// Why a save was not completed.
pub struct AssemblyError {
    pub(crate) kind: AssemblyErrorKind,
    pub(crate) why: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AssemblyErrorKind {
    /// Another attempt with the same shards may succeed.
    Interrupted,
    /// This folder lacks a shard, which its rank may have written into another one.
    MissingShard,
    /// The shards do not make a checkpoint.
    Invalid,
}

/// Durably merges the shards' indexes into the checkpoint's index, and returns the Raft command
/// that commits the checkpoint. Returns `None` if the ledger shows a newer era (LG-3).
pub(crate) fn assemble(
    folder: &Folder,
    era: Era,
    generation: Generation,
    step: Step,
    shards: &[ShardSaved],
    at: Timestamp,
) -> Result<Option<Command>, AssemblyError> {
    use AssemblyErrorKind::{Interrupted, Invalid, MissingShard};
    if newer_era(folder, era).map_err(|why| AssemblyError { kind: Interrupted, why })?.is_some() {
        return Ok(None);
    }
    let stage = stage_name(era.0, generation.0, step.0);
    let indexes: Vec<ShardIndex> = shards
        .iter()
        .map(|shard| codec::decode(&shard.index))
        .collect::<Result<_, _>>()
        .map_err(|error| AssemblyError { kind: Invalid, why: error.to_string() })?;
    let index = dcp::write_index(&folder.stage_dir(&stage), &indexes).map_err(|error| {
        let kind = match &error {
            dcp::Error::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound => {
                Interrupted
            }
            dcp::Error::Io { .. } | dcp::Error::FileSize { .. } => MissingShard,
            _ => Invalid,
        };
        AssemblyError { kind, why: error.to_string() }
    })?;
    let mut files: Vec<_> = indexes.into_iter().map(|shard| shard.file).collect();
    files.push(index);
    let stall_micros = shards.iter().map(|shard| shard.stall_micros).max().unwrap_or(0);
    let files = codec::encode(&files);
    Ok(Some(Command::CommitCheckpoint {
        era,
        generation,
        step,
        stage,
        files,
        stall_micros,
        at,
        recovery: false,
    }))
}
