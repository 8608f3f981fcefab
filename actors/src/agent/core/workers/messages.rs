//! Handles each message from a worker: updates the agent's state, and informs the user and the log.

use std::sync::Arc;

use job::{
    gpu_reports::{KERNELS_CHECKED, NCCL_CONNECTED},
    probe::PROBED,
    report::{Progress, SaveFailed, ShardSaved},
    supervised::{Urgency, record_message},
    vocabulary::FromWorker,
};
use job_types::{Generation, Step, WorkerId, finish::FinalReport};

use super::{Context, ShardIndex, Workers, transfers::ShardWrite};
use crate::agent::{
    core::{
        io::{Effect, Record},
        notice::Notice,
    },
    folder::storage::Write,
};

/// How many recovery checkpoints may be waiting for their commit.
const MAX_RECOVERY_SAVES: usize = 4;

impl Workers {
    /// Acts on a message, and then updates the worker's report for the heartbeat.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context,
        id: WorkerId,
        mut message: FromWorker,
    ) -> Urgency {
        let Some(worker) = self.running.get_mut(&id) else { return Urgency::Routine };
        worker.suspicion.hear(cx.now());
        if !worker.accept(cx.job.era, &message) {
            return Urgency::Routine;
        }
        if let FromWorker::Activity(activity) = message {
            self.worked |= worker.watch(cx, activity);
            return Urgency::Routine;
        }
        if let FromWorker::Health(health) = message {
            worker.findings.update(cx, worker.supervised.rank_in(cx.job.generation()), health);
            return Urgency::Now;
        }
        self.act_on(cx, id, &mut message);
        let Some(worker) = self.running.get_mut(&id) else { return Urgency::Routine };
        record_message(&mut worker.supervised, message)
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn act_on(&mut self, cx: &mut Context, id: WorkerId, message: &mut FromWorker) {
        let Some(worker) = self.running.get_mut(&id) else { return };
        let rank = worker.supervised.rank_in(cx.job.generation());
        match *message {
            FromWorker::Sealed(ref sealed) => {
                worker.pending_plan.take_if(|generation| *generation <= sealed.generation);
            }
            FromWorker::Saved(ref mut shard) => self.on_saved(cx, id, shard),
            FromWorker::Step(progress) => {
                let rank = worker.supervised.rank_in(progress.generation);
                self.on_step(cx, rank, progress);
            }
            FromWorker::Restored(timing) => self.pace.on_restored(&timing, cx.now()),
            FromWorker::Crashed(ref why) => worker.cause = Some(why.clone()),
            FromWorker::TokensSeen(step, tokens) => cx.time.on_tokens_seen(step, tokens),
            FromWorker::RecoverySave(generation, step) => self.on_recovery_save(generation, step),
            FromWorker::AskOutlook => worker.tell_outlook(cx),
            FromWorker::ReadStall(time) => worker.read_stall = time,
            FromWorker::Upload(upload) => {
                worker.upload = Some(ShardWrite::new(upload, worker.upload.take(), cx.now()))
            }
            FromWorker::Unwritten(percent) => {
                worker.upload.iter_mut().for_each(|write| write.advance(percent, cx.now()))
            }
            FromWorker::ConnectedInBackground(took) => {
                tracing::info!(?took, "communicators were created in the background");
                self.pace.on_connected_in_background(took);
            }
            FromWorker::FinalChecksums(ref checksums) => self.checksums = Some(checksums.clone()),
            FromWorker::StopsAfterSave(generation, step) => {
                self.stops_after_save = Some((generation, step))
            }
            FromWorker::Diagnosed(ref diagnosis) => diagnosis.clone().update(&mut self.diagnosis),
            FromWorker::Profile(ref profile) => {
                self.meter.on_profile(worker.supervised.report.slot, (**profile).clone())
            }
            FromWorker::ScriptMemory(memory) => self.meter.on_script_memory(memory),
            FromWorker::OutOfMemory(shortage, ref why) => {
                tracing::info!(rank, why, "an allocation has failed");
                self.meter.on_cap(worker.supervised.report.slot, shortage.retreat.cap);
                self.shortage = Some(shortage);
                if shortage.generation == cx.job.generation() && shortage.retreat.from.is_none() {
                    self.failed_growth = cx.job.growth().or(self.failed_growth);
                }
            }
            FromWorker::LinkRate(rate) => self.meter.on_link(rate),
            FromWorker::SlowLink(rate) => self.meter.on_slow_link(rate),
            FromWorker::LossRise(rise) => worker.findings.rise = rise,
            FromWorker::Failed(kind, ref why) => {
                tracing::error!(rank, why, "worker cannot run");
                self.slots[worker.supervised.report.slot as usize].failure = Some((id, kind));
            }
            // The next messages are for the user, the event files or the log.
            FromWorker::SpikeSkipped(step) if rank == Some(0) => {
                cx.warn(format!("step {step} skipped as a spike (training.spike_sigma)"));
            }
            FromWorker::SaveInterrupted(step, ref why) => {
                let seconds = cx.settings.storage_timeout().as_secs_f64();
                let line = format!(
                    "checkpoint of step {step} is not saved yet: {why}; holding the state and \
                     retrying for {seconds} s (elastic.storage_timeout_s)"
                );
                cx.on_save_error(step, line);
            }
            FromWorker::SaveFailed(SaveFailed { step, ref why, .. }) => {
                cx.on_save_error(step, format!("checkpoint of step {step} was not saved: {why}"))
            }
            FromWorker::Probed(ref probe) => {
                if rank == Some(0) {
                    for warning in probe.failures().into_iter().chain(probe.slow_links()) {
                        cx.warn(warning);
                    }
                }
                cx.observe(PROBED, probe);
            }
            FromWorker::KernelsChecked(ref check) => {
                if let Some(warning) = &check.warning {
                    cx.warn_rarely(format!("warning: {warning}"));
                }
                cx.observe(KERNELS_CHECKED, check);
            }
            FromWorker::NcclConnected(ref times) => cx.observe(NCCL_CONNECTED, times),
            FromWorker::TurnedAway { strangers, stale, late, crowded } => {
                let counts = [
                    ("strangers", strangers),
                    ("stale", stale),
                    ("late", late),
                    ("crowded", crowded),
                ];
                cx.emit(Effect::Record(Record::Rejected(counts)));
            }
            FromWorker::ValidationTime(time) => cx.time.validated_for = time,
            FromWorker::Validated { step, loss } => {
                cx.record_validation(step, loss);
                cx.emit(Effect::Notice(Notice::Validated { step, loss }))
            }
            FromWorker::Finished(FinalReport { step, validation_loss: Some(loss), .. }) => {
                cx.record_validation(step, loss);
            }
            FromWorker::TaskProgress { ref task, done, total } => {
                cx.emit(Effect::Notice(Notice::TaskProgress { task: task.clone(), done, total }))
            }
            FromWorker::Broke(ref broken) => cx.emit(Effect::Record(Record::Broke(broken.clone()))),
            FromWorker::Accuses { generation, ref why, .. } => {
                tracing::info!(generation = generation.0, why, "a collective broke")
            }
            FromWorker::Unloadable { generation, ref why } => {
                tracing::warn!(generation = generation.0, why, "a checkpoint cannot be loaded")
            }
            FromWorker::SpikeSkipped(_)
            | FromWorker::Ready { .. }
            | FromWorker::Beat
            | FromWorker::Activity(_)
            | FromWorker::Health(_)
            | FromWorker::Resumed(_)
            | FromWorker::Finished(_)
            | FromWorker::OutOfData(_) => {}
        }
    }

    fn on_saved(&mut self, cx: &mut Context, id: WorkerId, shard: &mut ShardSaved) {
        self.pace.on_saved(shard.step, cx.now());
        // STORE-2: the leader cannot see this shard, and so would never remove it.
        if cx.is_non_writer() && cx.prober.is_other_folder() && !cx.prober.has_worked() {
            let ShardSaved { era, generation, step, .. } = *shard;
            cx.write(Write::Discard { era, generation, step });
        }
        let index = ShardIndex { bytes: std::mem::take(&mut shard.index), is_sent: false };
        self.indexes.insert((id, shard.generation, shard.step), index);
    }

    fn on_step(&mut self, cx: &mut Context, rank: Option<u32>, progress: Progress) {
        self.pace.on_step(&progress, cx.now());
        if progress.generation == cx.job.generation() {
            self.meter.on_step(cx.job.mesh(), progress);
            self.failed_growth.take_if(|(_, failed)| *failed <= cx.job.mesh().ranks());
        }
        self.reached = progress.step;
        self.recorded = self.recorded.max(progress.step);
        cx.effects.extend(rank.map(|rank| Effect::Record(Record::Step(rank, progress))));
        if rank == Some(0) {
            let state = Arc::clone(&cx.job);
            let forecast = cx.validation_forecast(progress.micros);
            cx.emit(Effect::Notice(Notice::Stepped { progress, state, forecast }));
        }
    }

    fn on_recovery_save(&mut self, generation: Generation, step: Step) {
        self.recovery_saves.retain(|save| *save != (generation, step));
        self.recovery_saves.insert(0, (generation, step));
        self.recovery_saves.truncate(MAX_RECOVERY_SAVES);
    }
}
