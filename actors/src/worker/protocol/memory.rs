//! Decides whether a rank that has run out of memory gets another try, or fails.

use job::{failure::FailureKind, measurements::Shortage, plan::Restore, vocabulary::FromWorker};
use layouts::cost::Retreat;

use super::{Failure, Operation, Protocol, State};

/// How often a rank without enough memory asks in vain for a save, before it fails anyway.
const MAX_SAVE_REQUESTS: u32 = 3;

impl Protocol {
    /// MEM-1: the rank repeats its work in a smaller layout. If there is none, it lets the leader
    /// undo a new mesh (MEM-2), or tries again after a save. It fails only once its step is saved.
    pub(super) fn on_out_of_memory(&mut self, retreat: Retreat, kind: FailureKind, why: String) {
        let (Some(member), State::Running(operation)) = (&self.member, &self.state) else {
            return self.on_failure(Failure::Fatal(why), kind);
        };
        let generation = member.plan.generation;
        let ranks = member.plan.members.len() as u32;
        let transferred = match member.restore.as_deref() {
            Some(Restore::Live { step, .. }) => Some(*step),
            _ => None,
        };
        // A rank that has yet to receive the state speaks for those that hold it.
        let step = self.held.step.max(transferred.unwrap_or_default());
        let saved = self.committed.unwrap_or_default().max(self.held.loaded);
        let requests = if self.save_requests.0 == saved { self.save_requests.1 } else { 0 };
        let was_applying = matches!(operation, Operation::Apply(_) | Operation::CatchUp(_));
        // A failed update has lost the rank's state, so only other ranks can have it.
        let is_lost = was_applying && ranks == 1;
        // A job's first mesh has nothing to go back to.
        let is_change = transferred.is_some() || self.unfit_ranks.is_some();
        let is_new_mesh = is_change && !member.has_stepped && Some(ranks) > self.unfit_ranks;
        let may_save = self.spec.checkpoints && step > saved && requests < MAX_SAVE_REQUESTS;
        // The next mesh's communicators, which start in the background, may have taken the memory.
        let is_replanned = self.unanswered.is_some();
        match retreat.from {
            Some(_) => {}
            None if is_lost => return self.give_up(kind, why),
            None if is_replanned => {}
            None if is_new_mesh => self.unfit_ranks = Some(ranks),
            None if may_save => self.save_requests = (saved, requests + 1),
            None => return self.give_up(kind, why),
        }
        let in_transfer = matches!(
            operation,
            Operation::Enter { .. } | Operation::StartBackend | Operation::Restore(_)
        );
        if matches!(operation, Operation::CheckIntegrity | Operation::Snapshot { .. }) {
            self.save_timer.repeat(self.save_kind);
        }
        if matches!(operation, Operation::Snapshot { .. }) {
            self.end_upload();
        }
        self.held.prepared &= !was_applying;
        // After a rollback, a joiner's own step may be ahead of the job's.
        self.ran_out_at = if in_transfer { transferred } else { Some(step) };
        let shortage = Shortage { generation, step, in_transfer, retreat };
        self.report(FromWorker::OutOfMemory(shortage, why));
        self.run(Operation::Leave);
    }

    /// Whether an allocation has failed here at the step that the sealed generation restores.
    #[must_use]
    pub fn has_run_out(&self) -> bool {
        self.source().is_some_and(|from| Some(from.step()) == self.ran_out_at)
    }

    /// With [`FailureKind::Crashed`], the trainer asks for a new process instead of a fatal error.
    fn give_up(&mut self, kind: FailureKind, why: String) {
        if kind != FailureKind::Crashed {
            return self.on_failure(Failure::Fatal(why), kind);
        }
        self.report(FromWorker::Crashed(why));
        self.exit(1);
    }
}
