//! Once all ranks have saved their shards, the leader *assembles* the checkpoint: it writes the
//! index. This file queues the result for its commit, or retries until the storage timeout.

use std::time::Duration;

use job::{failure::FailureKind, storage::Retry, vocabulary::Command};
use job_types::{Generation, Step};

use super::{Context, Leadership, Write, non_writer_with_rank};
use crate::agent::folder::assembly::{AssemblyError, AssemblyErrorKind};

const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Identifies a save, and orders saves from old to new.
pub(super) type SaveId = (Step, Generation);

#[derive(Clone, Copy, Debug)]
pub(super) struct FailedSave {
    step: Step,
    generation: Generation,
    retry: Retry,
    awaits_retry: bool,
}

impl Leadership {
    pub(super) fn on_assembled(
        &mut self,
        cx: &mut Context,
        save: SaveId,
        result: Result<Option<Command>, AssemblyError>,
    ) {
        let (step, generation) = save;
        let command = match result {
            Ok(command) => {
                let heartbeats = self.planner.view().heartbeats();
                let mut recovery_saves = heartbeats.flat_map(|(_, beat)| &beat.recovery_saves);
                let is_recovery = recovery_saves.any(|other| *other == (generation, step));
                if is_recovery { command.map(Command::for_recovery) } else { command }
            }
            Err(AssemblyError { kind, why }) => match kind {
                AssemblyErrorKind::Interrupted => self.on_interrupted(cx, save, why),
                AssemblyErrorKind::MissingShard => self.on_missing_shard(cx, save, why),
                AssemblyErrorKind::Invalid => self.on_failed_assembly(cx, step, why),
            },
        };
        self.commits.on_assembled(cx, save, command);
    }

    pub(super) fn retry_failed_saves(&mut self, cx: &Context) {
        if let Some(save) = &mut self.unwritten_index
            && cx.now() >= save.retry.due
            && std::mem::take(&mut save.awaits_retry)
        {
            self.planner.reassemble(save.step, save.generation);
        }
        if let Some(save) = &mut self.missing_shard {
            // A node that writes to the wrong folder would only fill its own disk with shards.
            let awaits_repair = non_writer_with_rank(cx).is_some()
                && cx.since(save.retry.since) < cx.settings.storage_timeout();
            let is_due = cx.now() >= save.retry.due && !awaits_repair;
            if is_due && std::mem::take(&mut save.awaits_retry) {
                self.planner.repeat_save(save.generation, save.step);
            }
        }
    }

    /// STORE-1: the index could not be written. The shards stay, and the leader tries again.
    fn on_interrupted(&mut self, cx: &mut Context, save: SaveId, why: String) -> Option<Command> {
        let (step, generation) = save;
        let previous = self.unwritten_index.filter(|known| (known.step, known.generation) == save);
        let retry = Retry::after(previous.map(|known| known.retry), cx.now(), MAX_RETRY_PAUSE);
        if cx.since(retry.since) >= cx.settings.storage_timeout() {
            cx.write(Write::Discard { era: cx.job.era, generation, step });
            return self.on_failed_assembly(cx, step, why);
        }
        if self.unwritten_index.is_none_or(|known| (known.step, known.generation) <= save) {
            self.unwritten_index = Some(FailedSave { step, generation, retry, awaits_retry: true });
        }
        let line = format!("checkpoint of step {step} is not complete yet: {why}; retrying");
        cx.on_save_error(step, line);
        None
    }

    /// STORE-2: a rank or this node has used another folder. If the job waits for the save, a new
    /// generation saves again.
    fn on_missing_shard(&mut self, cx: &mut Context, save: SaveId, why: String) -> Option<Command> {
        let (step, generation) = save;
        let previous = self.missing_shard.filter(|known| known.step == step);
        let retry = Retry::after(previous.map(|known| known.retry), cx.now(), MAX_RETRY_PAUSE);
        if cx.since(retry.since) >= cx.settings.storage_timeout() {
            return self.on_failed_assembly(cx, step, why);
        }
        if self.missing_shard.is_none_or(|known| (known.step, known.generation) <= save) {
            self.missing_shard = Some(FailedSave { step, generation, retry, awaits_retry: true });
        }
        cx.on_save_error(step, format!("checkpoint of step {step} was not completed: {why}"));
        None
    }

    /// Gives up on a save. For the job's last checkpoint, returns the command that fails the job.
    fn on_failed_assembly(&mut self, cx: &mut Context, step: Step, why: String) -> Option<Command> {
        if step == cx.job.spec.total_steps {
            let why = format!("the last checkpoint, of step {step}, was not completed: {why}");
            let kind = FailureKind::Other;
            return Some(Command::Fail { why, final_: false, at: cx.at.clock, kind });
        }
        cx.on_save_error(step, format!("checkpoint of step {step} was not completed: {why}"));
        // A stop or a handover may wait for this checkpoint, so the planner is told that it is bad.
        if !cx.job.checkpoints.contains_key(&step) {
            self.planner.verified(step, Err(why));
        }
        None
    }
}
