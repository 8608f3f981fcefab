//! Workers outlive a lost quorum, so that the next era can continue from their memory (LG-3).
//!
//! Generations restart at 1 in each era. To tell a worker's old messages from new ones, the agent
//! sends an empty plan of generation 0, and discards the worker's reports up to the answer.

use job::{
    era::empty_plan,
    report::WorkerReport,
    state::JobState,
    supervised::{Lost, Supervised, record_message},
    vocabulary::{FromWorker, ToWorker},
};
use job_types::{Era, Generation};

use super::{Context, Worker, Workers};

pub(super) const OBSOLETE: &str = "the new era starts from a checkpoint";

impl Workers {
    /// Makes each rank leave its generation. If the quorum returns, the ranks ask for a new plan.
    pub(in crate::agent::core) fn suspend(&mut self, cx: &mut Context) {
        for (id, worker) in &mut self.running {
            if let Some(sealed) = &worker.supervised.report.sealed
                && worker.timed_out < sealed.generation
            {
                worker.timed_out = sealed.generation;
                cx.tell(*id, ToWorker::TimedOut(sealed.generation));
            }
        }
    }

    /// Moves the workers into a new era. Workers are replaced if the configuration has changed, or
    /// if the era neither continues `previous` nor wants the state that they hold (STORE-5).
    pub(in crate::agent::core) fn enter_era(
        &mut self,
        cx: &mut Context,
        previous: &JobState,
        is_wanted: bool,
    ) {
        let continues = cx.job.chain.first().is_some_and(|link| link.era <= previous.era);
        let needs_state = continues || is_wanted;
        if !needs_state || cx.job.spec.config != previous.spec.config {
            self.last_obsolete = self.last_id;
        }
        self.lost = Lost::default();
        self.indexes.clear();
        self.recovery_saves.clear();
        self.meter.on_new_era();
        self.stops_after_save = None;
        (self.shortage, self.failed_growth) = (None, None);
        self.diagnosis = None;
        for slot in &mut self.slots {
            slot.restart_at = cx.now();
            slot.failed_starts = 0;
        }
        for (id, worker) in &mut self.running {
            let WorkerReport { slot, pid, address, digests, .. } = worker.supervised.report;
            let was_alive = worker.is_alive();
            worker.supervised = Supervised::new(*id, slot, pid);
            worker.pending_plan = None;
            worker.timed_out = Generation(0);
            worker.check_silence(cx, true); // As after a late tick, the silence counts anew.
            if !was_alive || id.0 <= self.last_obsolete {
                worker.kill(cx, OBSOLETE.into());
            } else if let Some((address, digests)) = address.zip(digests) {
                worker.rejoining = Some(FromWorker::Ready { address, digests });
                let plan = empty_plan(cx.job.era, cx.at.clock);
                cx.tell(*id, ToWorker::Plan { plan: Box::new(plan), rank: None });
            }
        }
    }
}

impl Worker {
    /// Returns whether a message counts in this era, which begins with the empty plan's answer.
    pub(super) fn accept(&mut self, era: Era, message: &FromWorker) -> bool {
        match message {
            // A background write may end at any time.
            FromWorker::Saved(shard) => shard.era == era,
            FromWorker::SaveFailed(failed) => failed.era == era,
            FromWorker::Sealed(sealed) if sealed.generation == Generation(0) => {
                if let Some(ready) = self.rejoining.take() {
                    record_message(&mut self.supervised, ready);
                }
                true
            }
            FromWorker::Activity(_)
            | FromWorker::Health(_)
            | FromWorker::Crashed(_)
            | FromWorker::LossRise(_)
            | FromWorker::Profile(_)
            | FromWorker::LinkRate(_)
            | FromWorker::ScriptMemory(_)
            | FromWorker::SlowLink(_)
            | FromWorker::SaveInterrupted(..)
            | FromWorker::Upload(_)
            | FromWorker::Unwritten(_)
            | FromWorker::ReadStall(_)
            | FromWorker::KernelsChecked(_)
            | FromWorker::NcclConnected(_)
            | FromWorker::Failed(..) => true,
            FromWorker::Ready { .. }
            | FromWorker::TurnedAway { .. }
            | FromWorker::Beat
            | FromWorker::Sealed(_)
            | FromWorker::Accuses { .. }
            | FromWorker::Broke(_)
            | FromWorker::Restored(_)
            | FromWorker::Step(_)
            | FromWorker::Resumed(_)
            | FromWorker::Unloadable { .. }
            | FromWorker::Validated { .. }
            | FromWorker::ValidationTime(_)
            | FromWorker::Finished(_)
            | FromWorker::OutOfData(_)
            | FromWorker::OutOfMemory(..)
            | FromWorker::TokensSeen(..)
            | FromWorker::RecoverySave(..)
            | FromWorker::AskOutlook
            | FromWorker::ConnectedInBackground(_)
            | FromWorker::SpikeSkipped(_)
            | FromWorker::FinalChecksums(_)
            | FromWorker::StopsAfterSave(..)
            | FromWorker::Probed(_)
            | FromWorker::Diagnosed(_)
            | FromWorker::TaskProgress { .. } => self.rejoining.is_none(),
        }
    }
}
