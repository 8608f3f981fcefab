//! Wraps the tasks on the checkpoint folder in the API of published releases. It converts between
//! their frozen (*released*) types and the current (*live*) ones, which have the docs.

#![allow(missing_docs, reason = "only reachable through a hidden module")]

use std::{net::SocketAddr, sync::Arc};

use dcp::Folder;
use job::{
    Era, Generation, NodeId, Step,
    command::Command,
    map_variants,
    plan::Timestamp,
    reforming::Pulse,
    report::ShardSaved,
    state::{CheckpointRecord, JobState},
    unstable::Command as LiveCommand,
    witness::Sight,
};

use super::{
    agent::{live_state, released_state},
    core::{AnyInput, Input, InputExt},
};
use crate::agent::folder::{
    assembly::{self, AssemblyError, AssemblyErrorKind},
    checkpoints::{self, Doubt},
    storage::{
        LeaderResult as LiveLeaderResult, SharedFolder, Task as LiveTask,
        TaskResult as LiveTaskResult, Write as LiveWrite, WriteError, WriteKind,
    },
};

pub enum Task {
    Write(Write),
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
    CheckFiles(Step, CheckpointRecord),
    Examine(Step, CheckpointRecord),
    Quarantine(Arc<JobState>, Step, CheckpointRecord, String),
}

pub enum Write {
    Publish(Arc<JobState>),
    Retire { era: Era, through: Step, verified: Vec<Step> },
    Discard { era: Era, generation: Generation, step: Step },
}

pub enum TaskResult {
    Written(WriteKind, Result<(), WriteError>),
    Looked { sight: Result<Sight, String>, peers: Vec<SocketAddr> },
    Pulsed(Result<Pulse, String>),
    FilesChecked { intact: bool },
    Leader(LeaderResult),
}

pub enum LeaderResult {
    Assembled(Step, Generation, Result<Option<Command>, String>),
    Published(Step, bool),
    Examined(Step, Result<(), Doubt>, Option<(Step, CheckpointRecord)>),
}

impl Task {
    /// Runs the task. A save that it cannot complete is discarded.
    pub fn run(self, shared: &impl SharedFolder) -> TaskResult {
        let save = match self {
            Self::Assemble { era, generation, step, .. } => Some((era, generation, step)),
            _ => None,
        };
        let result = live_task(self).run(shared);
        if let Some((era, generation, step)) = save
            && interruption(&result).is_some()
        {
            let _ = checkpoints::discard(shared.folder(), era, generation, step);
        }
        released_result(result)
    }

    /// Runs the task, and returns the core's input. Unlike [`Self::run`], it keeps the shards of a
    /// save whose index may be written later.
    pub fn perform(self, shared: &impl SharedFolder) -> AnyInput {
        let result = live_task(self).run(shared);
        match interruption(&result) {
            Some(input) => input.into(),
            None => Input::Storage(released_result(result)).into(),
        }
    }
}

/// Durably merges the shards' indexes into the checkpoint's index, and returns the Raft command
/// that commits the checkpoint. Returns `None` if the ledger shows a newer era (LG-3).
/// Fails if the shards do not make a checkpoint, or the folder cannot be written.
pub fn assemble(
    folder: &Folder,
    era: Era,
    generation: Generation,
    step: Step,
    shards: &[ShardSaved],
    at: Timestamp,
) -> Result<Option<Command>, String> {
    released_assembly(assembly::assemble(folder, era, generation, step, shards, at))
}

fn interruption(result: &LiveTaskResult) -> Option<InputExt> {
    match result {
        LiveTaskResult::Leader(LiveLeaderResult::Assembled(step, generation, Err(error)))
            if error.kind == AssemblyErrorKind::Interrupted =>
        {
            Some(InputExt::AssemblyInterrupted(*step, *generation, error.why.clone()))
        }
        _ => None,
    }
}

fn released_assembly(
    result: Result<Option<LiveCommand>, AssemblyError>,
) -> Result<Option<Command>, String> {
    let command = result.map_err(|error| error.why)?;
    Ok(command.and_then(|command| command.try_into().ok()))
}

pub(super) fn failed_assembly(
    step: Step,
    generation: Generation,
    kind: AssemblyErrorKind,
    why: String,
) -> LiveTaskResult {
    let error = AssemblyError { kind, why };
    LiveTaskResult::Leader(LiveLeaderResult::Assembled(step, generation, Err(error)))
}

/// Converts a task in either direction. `$state` converts the job's state.
macro_rules! map_task {
    ($task:expr, $from:ident => $to:ident, $from_write:ident => $to_write:ident, $state:ident) => {
        map_variants!($task, $from => $to,
            [
                Look { from, peers_of }, Pulse(pulse), Assemble { era, generation, step, shards, at },
                CheckFiles(step, record), Examine(step, record),
            ]
            $from::Write(write) => $to::Write(map_variants!(write, $from_write => $to_write,
                [Retire { era, through, verified }, Discard { era, generation, step }]
                $from_write::Publish(job) => $to_write::Publish($state(&job)),
            )),
            $from::EnsurePublished(job, step, record) =>
                $to::EnsurePublished($state(&job), step, record),
            $from::Quarantine(job, step, record, why) =>
                $to::Quarantine($state(&job), step, record, why),
        )
    };
}

fn live_task(task: Task) -> LiveTask {
    map_task!(task, Task => LiveTask, Write => LiveWrite, live_state)
}

pub(super) fn released_task(task: LiveTask) -> Task {
    map_task!(task, LiveTask => Task, LiveWrite => Write, released_state)
}

pub(super) fn live_result(result: TaskResult) -> LiveTaskResult {
    map_variants!(result, TaskResult => LiveTaskResult,
        [Written(kind, result), Looked { sight, peers }, Pulsed(result), FilesChecked { intact }]
        TaskResult::Leader(result) => LiveTaskResult::Leader(map_variants!(
            result, LeaderResult => LiveLeaderResult,
            [Examined(step, result, predecessor)]
            LeaderResult::Published(step, ok) =>
                LiveLeaderResult::Published(step, (!ok).then(Vec::new)),
            LeaderResult::Assembled(step, generation, Ok(command)) =>
                LiveLeaderResult::Assembled(step, generation, Ok(command.map(Into::into))),
            LeaderResult::Assembled(step, generation, Err(why)) =>
                return failed_assembly(step, generation, AssemblyErrorKind::Invalid, why),
        )),
    )
}

fn released_result(result: LiveTaskResult) -> TaskResult {
    map_variants!(result, LiveTaskResult => TaskResult,
        [Written(kind, result), Looked { sight, peers }, Pulsed(result), FilesChecked { intact }]
        LiveTaskResult::Leader(result) => TaskResult::Leader(map_variants!(
            result, LiveLeaderResult => LeaderResult,
            [Examined(step, result, predecessor)]
            LiveLeaderResult::Published(step, files) =>
                LeaderResult::Published(step, files.is_none_or(|list| !list.is_empty())),
            LiveLeaderResult::Assembled(step, generation, result) =>
                LeaderResult::Assembled(step, generation, released_assembly(result)),
        )),
    )
}
