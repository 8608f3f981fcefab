//! Schedules *probes*: small writes that test this node's access to the checkpoint folder. The
//! heartbeat carries the result, so that a node that cannot write stands by (STORE-2).
//!
//! Probes are rare while all is well. They are frequent while a write fails anywhere in the job,
//! while the job waits for a save, and without a quorum.

use std::time::Duration;

use job::{
    access::{self, ProbeTime},
    deadlines::Deadline,
    plan::Purpose,
    state::Phase,
};

use super::{AgentCore, Context, io::Effect};
use crate::agent::folder::probe::ProbeError;

/// The time between two probes of a bucket while all is well.
const BUCKET_INTERVAL: Duration = Duration::from_secs(60);

impl AgentCore {
    pub(super) fn probe_if_due(&mut self) {
        // LOAD-2: probes only write, and may succeed on a node whose reads hang.
        let limit = Deadline::ReadStall.of(&self.cx.timeouts);
        if self.workers.read_stall() > limit {
            let why = format!("reading the checkpoint has made no progress for {limit:.0?}");
            return self.record_probe(self.cx.now(), Some(ProbeError::Failed(why)));
        }
        if let Some(began) = self.cx.prober.running {
            let limit = access::patience(self.cx.timeouts.step);
            if self.cx.since(began) > limit {
                let why =
                    format!("the checkpoint folder has not answered for {} s", limit.as_secs());
                self.on_stalled_request(why, limit);
            }
            return;
        }
        let interval = self.probe_interval();
        if self.cx.prober.begin_if_due(interval, self.cx.now()) {
            // A bucket's URL keeps its meaning, whereas a file system may be unmounted.
            // LOAD-2: checking the owner also tests reads, which may be what fails.
            let checks_owner =
                !self.cx.is_bucket() || !self.cx.prober.has_worked() || self.cx.errors.of_folder();
            self.cx.emit(Effect::Probe { checks_owner });
        }
    }

    /// How long this node's probes take, which the leader is told while the job waits for a save.
    pub(super) fn report_probe_time(&mut self) -> Option<ProbeTime> {
        let job = &self.cx.job;
        // A handover from non-writers is a part of the save.
        let hands_over_for_save = !job.non_writers().is_empty()
            && !job.leavers().is_empty()
            && job.live_nodes().any(|(name, _)| job.is_preempted(name));
        let is_timed = awaits_save(&self.cx) || hands_over_for_save;
        self.cx.prober.time(is_timed, self.cx.at.now)
    }

    /// Whether neither this node nor its group can show in the folder that the job is alive.
    #[must_use]
    pub fn is_stranded(&self) -> bool {
        let is_alone = self.has_lost_quorum() || (self.leads() && !self.cx.is_non_writer());
        self.cx.prober.has_lost_folder(self.cx.now()) && is_alone
    }

    pub(super) fn on_probed(&mut self, result: Result<(), ProbeError>) {
        let Some(began) = self.cx.prober.running.take() else { return };
        // A mount may have changed, so the ledger records read so far may be another folder's.
        if !self.cx.is_bucket() {
            self.quorum.folder_mut().rewind();
        }
        let is_copy = self.quorum.has_copy_of_folder(self.cx.now());
        let folder = "its folder, in which the leader's heartbeats never appear,";
        let wrong_folder = is_copy.then(|| ProbeError::of_other_folder(folder));
        self.record_probe(began, result.err().or(wrong_folder));
    }

    /// Counts a stalled probe as failed, although it may still succeed. The failure is dated
    /// `waited` ago, so that the last node to recover from an outage does not seem to fail alone.
    pub(super) fn on_stalled_request(&mut self, why: String, waited: Duration) {
        let now = self.cx.now();
        if self.cx.prober.is_stalled(now) {
            self.record_probe(now.saturating_sub(waited), Some(ProbeError::Failed(why)));
        }
    }

    fn record_probe(&mut self, began: Duration, error: Option<ProbeError>) {
        let cx = &mut self.cx;
        let why = error.as_ref().map(ProbeError::why);
        cx.prober.record(began, cx.at.now, why, matches!(error, Some(ProbeError::OtherFolder(_))));
        self.quorum.on_probe(&cx.host(), began);
        // Without checkpoints, only recovery from quorum loss needs the folder.
        if cx.job.spec.checkpoints {
            cx.on_probe_result(why);
        }
    }

    fn probe_interval(&self) -> Option<Duration> {
        let cx = &self.cx;
        let timeouts = &cx.timeouts;
        let has_checkpoints = cx.job.spec.checkpoints;
        if !has_checkpoints && !cx.job.reforming.automatic {
            return None;
        }
        let is_urgent =
            cx.prober.error().is_some() || cx.has_new_storage_error() || awaits_save(cx);
        Some(if self.has_lost_quorum() {
            timeouts.lease
        } else if cx.is_non_writer() {
            timeouts.reform
        } else if has_checkpoints && is_urgent {
            timeouts.lease
        } else if cx.is_bucket() {
            BUCKET_INTERVAL
        } else {
            timeouts.join
        })
    }
}

fn awaits_save(cx: &Context) -> bool {
    let saves = cx.job.plan.as_ref().is_some_and(|plan| plan.purpose == Purpose::SaveAndStop);
    cx.job.phase == Phase::Stopping || (saves && cx.job.is_going())
}
