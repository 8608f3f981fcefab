//! What follows a step: its report, a save, validation, and the next step or the end (ST-4).

use std::time::Duration;

use job::{
    Step,
    message::FromWorker,
    plan::Purpose,
    report::{Progress, ResumeTiming},
};

use super::{Operation, Protocol, SaveId, State};
use crate::{clock::micros, worker::Applied};

impl Protocol {
    pub(super) fn next_step(&mut self) {
        if let Some(member) = &mut self.member {
            member.mark = self.now;
        }
        let is_last = self.held.step >= self.spec.total_steps;
        self.proceed(if is_last { Operation::Finish } else { Operation::Prepare });
    }

    pub(super) fn on_applied(&mut self, applied: &Applied, communication: Duration) {
        let (Some(member), Some(settings)) = (&mut self.member, self.settings) else { return };
        let timing = ResumeTiming { step_micros: member.lap(self.now), ..member.timing };
        if !std::mem::replace(&mut member.has_stepped, true) {
            self.report(FromWorker::Resumed(timing));
        }
        let Applied { step, loss, max_loss, grad_norm, learning_rate, tokens, usage } = *applied;
        self.report(FromWorker::Step(Progress {
            generation: timing.generation,
            step,
            loss,
            max_loss,
            grad_norm,
            learning_rate,
            tokens,
            micros: timing.step_micros,
            communication_micros: micros(communication),
            usage,
        }));
        let scheduled = (settings.checkpoint_first && step == Step(1))
            || self.is_due(settings.checkpoint_interval);
        let saves = step == self.spec.total_steps || self.save_timer.saves(scheduled);
        if saves { self.save() } else { self.after_save() }
    }

    /// One snapshot exists at a time, so a save first waits for the previous write.
    pub(super) fn save(&mut self) {
        // SDC-1: a save before a departure has no time for a check, and may have no backend.
        let trains =
            self.member.as_ref().is_some_and(|member| member.plan.purpose == Purpose::Train);
        match self.spec.checkpoints {
            true if trains => self.run(Operation::CheckIntegrity),
            true => self.state = State::AwaitingWriter(self.now),
            false => self.after_save(),
        }
    }

    pub(super) fn snapshot(&mut self, waiting_since: Duration) {
        let Some(member) = &self.member else { return };
        let save = SaveId {
            era: member.plan.era,
            generation: member.plan.generation,
            step: self.held.step,
            rank: member.rank,
            ranks: member.plan.members.len() as u32,
        };
        self.writing = true;
        self.save_timer.reset(self.now);
        self.run(Operation::Snapshot { save, waited: self.now.saturating_sub(waiting_since) });
    }

    pub(super) fn on_snapshot(&mut self) {
        match self.settings.is_some_and(|settings| settings.checkpoint_async) {
            true => self.after_save(),
            false => self.state = State::Flushing,
        }
    }

    pub(super) fn after_save(&mut self) {
        let (Some(member), Some(settings)) = (&self.member, self.settings) else { return };
        if member.plan.purpose == Purpose::SaveAndStop || member.aborted || member.hurried {
            self.leave();
        } else if self.held.step < self.spec.total_steps && self.is_due(settings.validation_freq) {
            self.run(Operation::Validate);
        } else {
            self.next_step();
        }
    }

    fn is_due(&self, interval: u64) -> bool {
        interval > 0 && self.held.step.0.is_multiple_of(interval)
    }
}
