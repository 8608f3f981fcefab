//! Starts a generation once the leader's seal has named the state to restore (GN-3, HEAL-1).
//!
//! The operations are `Connect`, `CatchUp`, `Enter`, `StartBackend`, `Restore` and `Barrier`, each
//! if needed. Where all ranks must take the same branch, they `Agree` on a [`Question`] in between.
//! *Leavers* are ranks that leave or cannot write. A *handover* copies their shards to the others.

use std::sync::Arc;

use job::{
    plan::{Plan, Purpose, Restore, Seal, Stop},
    vocabulary::FromWorker,
};
use job_types::{Step, shard::Shard};

use super::{Operation, Protocol, SaveId, io::Effect, save_timer::Kind};

/// What an [`Operation::Agree`] decides. The answer is yes only if every rank says yes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Question {
    RepeatValidation,
    SkipTransfer,
    UseBackgroundCommunicators,
    CancelUpload,
}

impl Protocol {
    /// Ranks connect only now: one of them may have taken minutes to stop for the plan.
    pub(super) fn on_seal(&mut self, seal: Seal, leavers: Vec<u32>) {
        let (Some(member), Some(settings)) = (&mut self.member, self.settings) else { return };
        if member.plan.generation != seal.generation || member.restore.is_some() {
            return;
        }
        let is_last_step = seal.restore.step() >= self.spec.total_steps;
        member.restore = Some(Arc::new(seal.restore));
        member.leavers = leavers;
        member.lap_began = self.now;
        let (plan, rank) = (Arc::clone(&member.plan), member.rank);
        if is_last_step {
            // Ask for the newest checkpoint: a new rank must know in time if this step is saved.
            self.report(FromWorker::AskOutlook);
        }
        self.run(Operation::Connect { plan, rank, timeout: settings.connect });
    }

    /// A prepared step is applied in the layout of the generation that prepared it.
    pub(super) fn on_connected(&mut self) {
        match self.source().as_deref() {
            Some(Restore::Live { step, verdict: Some(verdict), .. })
                if self.held.prepared && self.held.step.next() == *step =>
            {
                // Others have applied the step that this rank prepared, with this vote's result.
                self.run(Operation::CatchUp(verdict.clone()));
            }
            _ => self.enter(),
        }
    }

    pub(super) fn enter(&mut self) {
        let Some(member) = &self.member else { return };
        let (plan, rank) = (Arc::clone(&member.plan), member.rank);
        let discard = std::mem::take(&mut self.held.prepared);
        self.run(Operation::Enter { plan, rank, discard });
    }

    pub(super) fn on_entered(&mut self) {
        let Some(member) = &self.member else { return };
        let plan = &member.plan;
        match (plan.purpose, member.restore.as_deref()) {
            // The previous generation may have ended before or during this step's validation.
            (Purpose::Train, Some(from)) if self.validates(from.step()) => {
                self.ask(Question::RepeatValidation, self.held.validated < Some(from.step()))
            }
            (Purpose::Train, _) => self.start_backend(),
            // If no shard has to move, the save needs no backend, which may take minutes to start.
            (Purpose::SaveAndStop, Some(Restore::Live { receivers, .. })) => {
                let Some(shares) = &plan.shares else { return };
                let mesh = self.spec.parallel.of(self.spec.sharding, plan.width(), shares);
                let in_place = receivers.is_empty() && mesh.shard(member.rank) == self.held.shard;
                let hands_over = !member.leavers.is_empty() && self.held.shard != Shard::WHOLE;
                self.ask(Question::SkipTransfer, in_place && !hands_over);
            }
            // Nothing is newer than the last checkpoint.
            (Purpose::SaveAndStop, _) => self.leave(),
        }
    }

    /// Gives this rank's answer. [`Self::on_agreed`] follows, unless the rank leaves instead.
    pub(super) fn ask(&mut self, question: Question, yes: bool) {
        let Some(member) = &mut self.member else { return };
        member.question = Some(question);
        match question {
            // The restored state may still be saved despite a newer plan. `advance` decides that.
            Question::CancelUpload => self.run(Operation::Agree(yes)),
            _ => self.run_or_leave(Operation::Agree(yes)),
        }
    }

    pub(super) fn on_agreed(&mut self, all_said_yes: bool) {
        let Some(member) = &mut self.member else { return };
        let Some(question) = member.question.take() else { return };
        match question {
            Question::RepeatValidation => {
                member.revalidates = all_said_yes;
                self.start_backend();
            }
            Question::SkipTransfer if all_said_yes => {
                self.on_restored(Some(self.held.step), /* transferred */ false)
            }
            Question::SkipTransfer => self.start_backend(),
            Question::UseBackgroundCommunicators => self.on_backend_agreed(all_said_yes),
            Question::CancelUpload => {
                if all_said_yes && let Some(save) = self.replaceable_save() {
                    self.upload = None;
                    self.effects.push(Effect::CancelWrite(save));
                }
                self.train_or_save();
            }
        }
    }

    pub(super) fn restore(&mut self) {
        let from = if self.is_over() { None } else { self.source() };
        let (Some(member), Some(from)) = (&mut self.member, from) else { return self.leave() };
        member.timing.rebuild_micros = member.lap(self.now);
        if !matches!(*from, Restore::Live { .. }) {
            // HEAL-1: `lineage` names the generation that made the state. A partial load has none.
            (self.held.lineage, self.held.verdict) = (None, None);
        }
        self.run(Operation::Restore(from));
    }

    pub(super) fn on_restored(&mut self, held: Option<Step>, transferred: bool) {
        let (Some(member), Some(from)) = (&self.member, self.source()) else { return };
        let (rank, step) = (member.rank, from.step());
        if held != Some(step) {
            let (held, tier) = (held.map(|step| step.0), from.tier());
            return self.halt(format!(
                "rank {rank} holds step {held:?} after the {tier} restore of step {step}"
            ));
        }
        if let Restore::Live { receivers, verdict, .. } = &*from
            && receivers.contains(&rank)
        {
            self.held.verdict.clone_from(verdict);
        }
        if matches!(*from, Restore::Initial | Restore::Checkpoint { .. }) {
            self.save_timer.reset(self.now);
            self.held.loaded = step;
        }
        self.held.step = step;
        self.held.lineage = Some((member.plan.era, member.plan.generation));
        // STOP-1: a rank that left during the others' transfers would leave two partial layouts.
        if transferred { self.run(Operation::Barrier) } else { self.on_transferred() }
    }

    /// STOP-3: a new save waits for the running upload, so a generation that only saves may do
    /// better to cancel that. The ranks decide together, or the job would wait for both saves.
    pub(super) fn on_transferred(&mut self) {
        let Some(member) = &self.member else { return };
        let widens = widens_save(&member.plan);
        // A handover runs beside the upload, because nobody knows which will meet the deadline.
        let only_hands_over = !member.leavers.is_empty() && !widens;
        if member.plan.purpose == Purpose::Train || only_hands_over {
            return self.train_or_save();
        }
        let ranks = member.plan.members.len() as u32;
        let agrees_to_cancel = match self.replaceable_save() {
            // Whether the unwritten part of 1/`save.ranks` of the state exceeds 1/`ranks` of it.
            Some(save) => self.unwritten_percent * ranks > 100 * save.ranks,
            // An upload that must go on would hold up the wider save, whose only point is speed.
            None if widens => self.upload.is_none(),
            None => true,
        };
        self.ask(Question::CancelUpload, agrees_to_cancel);
    }

    /// The running save, if this generation repeats it on more ranks, or it was an earlier stop's.
    fn replaceable_save(&self) -> Option<SaveId> {
        let (save, plan) = self.upload.as_ref()?;
        let is_replaceable = if save.step == self.held.step {
            widens_save(&self.member.as_ref()?.plan)
        } else {
            plan.purpose == Purpose::SaveAndStop
        };
        is_replaceable.then_some(*save)
    }

    fn train_or_save(&mut self) {
        let Some(member) = &mut self.member else { return };
        member.timing.restore_micros = member.lap(self.now);
        let (timing, purpose, revalidates) =
            (member.timing, member.plan.purpose, member.revalidates);
        self.report(FromWorker::Restored(timing));
        self.report(FromWorker::AskOutlook);
        match purpose {
            Purpose::Train if revalidates => self.run_or_leave(Operation::Validate),
            Purpose::Train if self.held.step < self.spec.total_steps => self.next_step(),
            Purpose::SaveAndStop if self.held.step == Step(0) => self.leave(),
            // After a restore of the last step, its checkpoint may still be missing.
            _ => self.save(Kind::Regular),
        }
    }

    pub(super) fn source(&self) -> Option<Arc<Restore>> {
        self.member.as_ref()?.restore.clone()
    }
}

/// Whether this plan to save may repeat a running save on more ranks. No field says so, but the
/// planner's `Move::WidenSave` stops the ranks at once without a failure, and a handover does not.
fn widens_save(plan: &Plan) -> bool {
    plan.stop == Stop::Now && !plan.failure
}
