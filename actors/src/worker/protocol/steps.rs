//! What follows a step: its report, a save, validation, and the next step or the end (ST-4).
//!
//! A save runs `CheckIntegrity` and `Snapshot`. [`Protocol::advance`] ends the waits around them:
//! - `AwaitingWriter` leads to `snapshot` when the previous write ends.
//! - `Flushing` leads to `on_flushed` when this save's write ends.
//! - `AwaitingRetry` leads to `snapshot` again, and `AwaitingCommit` to `Finish`.

use std::{sync::Arc, time::Duration};

use job::{
    plan::Purpose,
    report::{Progress, ResumeTiming},
    storage::Retry,
    vocabulary::{FromWorker, SaveKey},
};
use job_types::Step;

use super::{
    Operation, Protocol, SaveId, State, io::Effect, save_timer::Kind, step_times::StepTime,
};
use crate::{clock::micros, worker::Applied};

/// The longest pause between two attempts at a save that the job waits for.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

impl Protocol {
    pub(super) fn next_step(&mut self) {
        if let Some(member) = &mut self.member {
            member.lap_began = self.now;
        }
        match self.held.step >= self.last_step() {
            true => self.finish(),
            // A newer plan ends the generation, unless its ranks are connecting in the background.
            false if self.trains_until_connected() => self.run(Operation::Prepare),
            false => self.run_or_leave(Operation::Prepare),
        }
    }

    /// Waits for the last checkpoint's commit before the final digests, which may take minutes
    /// (ST-4). The wait is short, because the leader may learn of an early stop only from the final
    /// report, and other ranks must not time out in a collective.
    fn finish(&mut self) {
        let short = self.settings.map_or(Duration::ZERO, |settings| settings.step / 4);
        // A save from before the stop may have to be repeated, and finishing may change the state.
        let may_repeat = self.member.as_ref().is_some_and(|member| member.saved_before_stop);
        let timeout = if may_repeat { short + self.job.storage_timeout() } else { short };
        match self.awaits_commit() {
            true => self.state = State::AwaitingCommit(self.now + timeout),
            false => self.run_or_leave(Operation::Finish),
        }
    }

    pub(super) fn awaits_commit(&self) -> bool {
        self.spec.checkpoints && self.committed.is_some_and(|saved| saved < self.held.step)
    }

    fn last_step(&self) -> Step {
        let stopped = self.member.as_ref().is_some_and(|member| member.stopped_early);
        if stopped { self.held.step } else { self.spec.total_steps }
    }

    /// The trainer has ended training. Saves the step, unless this generation already has (LG-2).
    pub(super) fn stop_early(&mut self) {
        let Some(member) = &mut self.member else { return };
        member.stopped_early = true;
        member.saved_before_stop = member.saved == Some(self.held.step);
        if !member.saved_before_stop {
            return self.save(Kind::Regular);
        }
        let generation = member.plan.generation;
        self.report(FromWorker::StopsAfterSave(generation, self.held.step));
        self.state = State::Flushing;
    }

    pub(super) fn on_applied(&mut self, applied: &Applied, communication: Duration) {
        let (Some(member), Some(settings)) = (&mut self.member, self.settings) else { return };
        let timing = ResumeTiming { step_micros: member.lap(self.now), ..member.timing };
        let is_first = !std::mem::replace(&mut member.has_stepped, true);
        if is_first {
            self.report(FromWorker::Resumed(timing));
        }
        let Applied { step, loss, max_loss, grad_norm, learning_rate, tokens, usage } = *applied;
        let time = StepTime { total: timing.step_micros, communication: micros(communication) };
        let time = self.step_times.record(step, time, is_first);
        self.report(FromWorker::Step(Progress {
            generation: timing.generation,
            step,
            loss,
            max_loss,
            grad_norm,
            learning_rate,
            tokens,
            micros: time.total,
            communication_micros: time.communication,
            usage,
        }));
        let interval = settings.checkpoint_interval;
        let scheduled = (settings.checkpoint_first && step == Step(1))
            || (interval > 0 && self.held.step.0.is_multiple_of(interval));
        let step_time = Duration::from_micros(time.total);
        match self.save_timer.due_save(scheduled, step_time) {
            _ if step == self.spec.total_steps => self.save(Kind::Regular),
            Some(kind) => self.save(kind),
            None => self.after_save(),
        }
    }

    /// One snapshot exists at a time, so a save first waits for the previous write.
    pub(super) fn save(&mut self, kind: Kind) {
        self.save_kind = kind;
        self.save_timer.on_pause(self.now);
        // SDC-1: a save before a departure has no time for a check, and may have no backend.
        match self.spec.checkpoints {
            true if self.trains() => self.run(Operation::CheckIntegrity),
            true => self.state = State::AwaitingWriter(self.now),
            false => self.after_save(),
        }
    }

    /// SAVE-1: the leader has found that this save cannot commit.
    pub(super) fn cancel_save(&mut self, key: SaveKey) {
        if let Some((save, _)) = self.upload.take_if(|(save, _)| save.key() == key) {
            self.effects.push(Effect::CancelWrite(save));
        }
    }

    pub(super) fn end_upload(&mut self) {
        self.upload = None;
        if let Some(save) = self.writing.take() {
            self.report(FromWorker::Upload(save.upload(/* is_running */ false)));
        }
    }

    /// Goes on to the save, or skips it. No rank repeats a committed last checkpoint (ST-4).
    pub(super) fn on_integrity_checked(&mut self) {
        let is_committed = self.committed.is_some_and(|saved| saved >= self.held.step);
        // A job without a checkpoint reports step 0 as committed.
        let repeats_last_save = is_committed && self.is_last_save() && self.held.step > Step(0);
        // STORE-4: a leaver may be unable to write, so nobody should wait needlessly for its write.
        let would_block_training = self.writing.is_some() && !self.is_last_save();
        let leaver_skips = self.is_leaver() && (would_block_training || is_committed);
        if !repeats_last_save && !leaver_skips {
            self.state = State::AwaitingWriter(self.now);
            return;
        }
        // What follows must be the same as on the ranks that save.
        self.member.iter_mut().for_each(|member| member.saved = Some(self.held.step));
        self.save_timer.reset(self.now);
        self.after_save();
    }

    pub(super) fn snapshot(&mut self, waiting_since: Duration) {
        let Some(member) = &mut self.member else { return };
        member.saved = Some(self.held.step);
        let save = SaveId {
            era: member.plan.era,
            generation: member.plan.generation,
            step: self.held.step,
            rank: member.rank,
            ranks: member.plan.members.len() as u32,
        };
        (self.writing, self.interrupted) = (Some(save), false);
        self.upload = Some((save, Arc::clone(&member.plan)));
        self.save_timer.on_snapshot(save.step, self.save_kind, Arc::clone(&member.plan), self.now);
        if self.save_kind == Kind::Recovery {
            self.report(FromWorker::RecoverySave(save.generation, save.step));
        }
        self.report(FromWorker::Upload(save.upload(/* is_running */ true)));
        // The agent's answers name the newest checkpoint, and so update `self.committed`.
        self.report(FromWorker::AskOutlook);
        self.run(Operation::Snapshot { save, waited: self.now.saturating_sub(waiting_since) });
    }

    pub(super) fn on_snapshot(&mut self) {
        let is_async = self.settings.is_some_and(|settings| settings.checkpoint_async);
        match is_async && !self.is_last_save() {
            true => self.resume(),
            false => self.state = State::Flushing,
        }
    }

    /// Whether the generation takes no step after the state that it holds.
    fn is_last_save(&self) -> bool {
        let purpose = self.member.as_ref().map(|member| member.plan.purpose);
        purpose == Some(Purpose::SaveAndStop) || self.held.step >= self.last_step()
    }

    /// STORE-1: a failed last save is repeated by its rank alone, from the unchanged state. Any
    /// other is replaced by a save of a later step or, after an early stop, of a new generation.
    pub(super) fn on_written(&mut self, report: FromWorker) {
        let was_cancelled = self.upload.is_none();
        let FromWorker::SaveFailed(failed) = &report else {
            self.save_timer.on_written(/* failed */ false, self.now);
            return self.report(report);
        };
        if was_cancelled {
            return;
        }
        self.save_timer.on_written(/* failed */ true, self.now);
        // The write's result may arrive before the snapshot's.
        let awaits_write =
            matches!(self.state, State::Flushing | State::Running(Operation::Snapshot { .. }));
        let awaits_last_write = awaits_write && self.is_last_save();
        let max_pause = self.max_retry_pause();
        // If the save began before an early stop, a callback may have changed the state since.
        let unchanged = self.member.as_mut().filter(|member| !member.saved_before_stop);
        if awaits_last_write && let Some(member) = unchanged {
            let retry = *member.retry.insert(Retry::after(member.retry, self.now, max_pause));
            if self.now.saturating_sub(retry.since) < self.job.storage_timeout() {
                self.interrupted = true;
                return self.report(FromWorker::SaveInterrupted(failed.step, failed.why.clone()));
            }
        }
        self.report(report);
    }

    pub(super) fn on_flushed(&mut self) {
        match self.member.as_ref().and_then(|member| member.retry) {
            Some(retry) if self.interrupted => self.state = State::AwaitingRetry(retry.due),
            _ => self.resume(),
        }
    }

    fn resume(&mut self) {
        self.save_timer.on_resume(self.now);
        self.after_save();
    }

    /// Stays below the step timeout, because the watchdog counts each attempt as progress.
    fn max_retry_pause(&self) -> Duration {
        self.settings.map_or(MAX_RETRY_PAUSE, |settings| MAX_RETRY_PAUSE.min(settings.step / 2))
    }

    pub(super) fn after_save(&mut self) {
        let Some(member) = &self.member else { return };
        // A rank is `hurried` when a leaving node cannot wait for a validation or another step.
        if member.plan.purpose == Purpose::SaveAndStop || member.aborted || member.hurried {
            self.leave();
        } else if self.validates(self.held.step) {
            self.run(Operation::Validate);
        } else {
            self.next_step();
        }
    }

    /// Saves if the trainer asked for that while it validated, and the step has no save yet.
    pub(super) fn after_validation(&mut self) {
        let Some(member) = &mut self.member else { return };
        let requested = member.wanted.take();
        let is_due = requested.is_some_and(|step| member.saved.is_none_or(|saved| saved < step));
        // All ranks must postpone alike, and only a step's vote tells them whether any is writing.
        let is_postponed = is_due && member.has_stepped && self.save_timer.try_postpone();
        if is_due && !is_postponed { self.save(Kind::Regular) } else { self.next_step() }
    }

    /// The last step is validated by [`Operation::Finish`].
    pub(super) fn validates(&self, step: Step) -> bool {
        let freq = self.settings.map_or(0, |settings| settings.validation_freq);
        let first = Step((!self.job.validation.on_start).into());
        freq > 0 && (first..self.last_step()).contains(&step) && step.0.is_multiple_of(freq)
    }

    /// The number of steps from the prepared step to the next scheduled save.
    pub(super) fn steps_to_save(&self) -> u64 {
        let step = self.held.step.next().0;
        let interval = self.settings.map_or(0, |settings| settings.checkpoint_interval);
        let next = step.checked_next_multiple_of(interval).unwrap_or(u64::MAX);
        next.min(self.spec.total_steps.0).saturating_sub(step)
    }
}
