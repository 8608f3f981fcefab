//! Probes this node's access to the checkpoint folder (STORE-2).
//!
//! Probes are rare while all is well. They are frequent while a write fails anywhere in the job,
//! while the job waits for a save, and without a quorum.

use std::time::Duration;

use job::{
    plan::Purpose,
    state::Phase,
    unstable::{Access, storage_patience},
};

use super::{AgentCore, Context, io::Effect};
use crate::agent::folder::{probe::ProbeError, pulse};

/// Between two probes of a bucket while all is well.
const BUCKET_INTERVAL: Duration = Duration::from_secs(60);
/// The requests of one probe.
const REQUESTS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Prober {
    /// When the probe in flight began.
    running: Option<Duration>,
    latest: Option<Access>,
    /// The next probe is due at once.
    is_requested: bool,
    is_other_folder: bool,
    has_worked: bool,
    /// The times that the last two successful probes took.
    times: [Option<Duration>; 2],
    /// When a probe last failed or stalled.
    troubled_at: Option<Duration>,
}

impl Prober {
    /// For a heartbeat.
    pub(super) fn report(&self, now: Duration) -> Option<Access> {
        self.latest.as_ref().map(|access| access.relative_to(now))
    }

    /// Whether the latest probe has succeeded.
    pub(super) fn works(&self) -> bool {
        self.latest.as_ref().is_some_and(|access| access.error.is_none())
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn has_probed_since(&self, time: Duration) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.began >= time)
    }

    pub(super) fn error(&self) -> Option<&str> {
        self.latest.as_ref()?.error.as_deref()
    }

    pub(super) fn is_other_folder(&self) -> bool {
        self.is_other_folder
    }

    pub(super) fn has_worked(&self) -> bool {
        self.has_worked
    }

    /// The time of one request. A single late answer does not count.
    pub(super) fn latency(&self) -> Duration {
        self.times.into_iter().flatten().min().unwrap_or_default() / REQUESTS
    }

    pub(super) fn troubled_at(&self) -> Option<Duration> {
        self.troubled_at
    }

    /// Whether the probe in flight takes much longer than usual.
    pub(super) fn is_stalled(&self, now: Duration) -> bool {
        self.running.is_some_and(|began| self.is_stall(now.saturating_sub(began)))
    }

    /// The result of a probe in flight belongs to the previous era, and does not arrive.
    pub(super) fn into_next_era(self) -> Self {
        Self { running: None, ..self }
    }

    fn is_stall(&self, took: Duration) -> bool {
        pulse::is_stall(took, self.latency() * REQUESTS)
    }

    fn record(&mut self, began: Duration, now: Duration, error: Option<&ProbeError>) {
        let took = now.saturating_sub(began);
        // The first probe also loads the ledger.
        if error.is_some() || (self.has_worked && self.is_stall(took)) {
            self.troubled_at = Some(now);
        }
        if error.is_none() {
            self.has_worked = true;
            self.times = [Some(took), self.times[0]];
        }
        self.is_other_folder = matches!(error, Some(ProbeError::OtherFolder(_)));
        let same = self.latest.as_ref().filter(|latest| latest.error.is_some() == error.is_some());
        let since = same.map_or(now, |latest| latest.since);
        self.latest = Some(Access { error: error.map(|error| error.why().into()), since, began });
    }
}

impl AgentCore {
    /// Runs in each tick.
    pub(super) fn probe_if_due(&mut self) {
        let now = self.cx.now();
        let prober = &self.cx.prober;
        if let Some(began) = prober.running {
            let limit = storage_patience(self.cx.timeouts.step);
            if self.cx.since(began) > limit {
                let why =
                    format!("the checkpoint folder has not answered for {} s", limit.as_secs());
                self.on_stalled_request(why, limit);
            }
            return;
        }
        let is_due = self.probe_interval().is_some_and(|interval| {
            prober.latest.as_ref().is_none_or(|latest| now >= latest.began + interval)
        });
        if is_due || prober.is_requested {
            self.cx.prober.is_requested = false;
            self.cx.prober.running = Some(now);
            // A bucket's URL keeps its meaning, whereas a file system may be unmounted.
            let checks_owner = !self.cx.is_bucket() || !self.cx.prober.has_worked;
            self.cx.emit(Effect::Probe { checks_owner });
        }
    }

    pub(super) fn on_probed(&mut self, result: Result<(), ProbeError>) {
        let Some(began) = self.cx.prober.running.take() else { return };
        // Under a mount point, the records that it has read may have been those of another folder.
        if !self.cx.is_bucket() {
            self.quorum.rewind();
        }
        let is_copy = self.quorum.has_copy_of_folder(&self.cx);
        let copy = is_copy.then(|| {
            ProbeError::of_other_folder(
                "its folder, in which the leader's heartbeats never appear,",
            )
        });
        self.record_probe(began, result.err().or(copy));
    }

    /// A probe that is held up for long has failed, although it may still succeed. It counts as one
    /// that began `waited` ago, so a node that is merely the last to recover from an outage is not
    /// taken for one that fails alone.
    pub(super) fn on_stalled_request(&mut self, why: String, waited: Duration) {
        let now = self.cx.now();
        if self.cx.prober.is_stalled(now) {
            self.record_probe(now.saturating_sub(waited), Some(ProbeError::Failed(why)));
        }
    }

    fn record_probe(&mut self, began: Duration, error: Option<ProbeError>) {
        let cx = &mut self.cx;
        cx.prober.record(began, cx.at.now, error.as_ref());
        self.survival.on_probe(cx, began);
        // Without checkpoints, only recovery from quorum loss needs the folder.
        if cx.job.spec.checkpoints {
            cx.on_access(error.as_ref().map(ProbeError::why));
        }
    }

    fn probe_interval(&self) -> Option<Duration> {
        let cx = &self.cx;
        let timeouts = &cx.timeouts;
        let is_saving = cx.job.spec.checkpoints;
        if !is_saving && !cx.job.reforming.automatic {
            return None;
        }
        Some(if self.has_lost_quorum() {
            timeouts.lease
        } else if cx.is_non_writer() {
            timeouts.reform
        } else if is_saving
            && (cx.prober.error().is_some() || cx.has_new_storage_error() || awaits_save(cx))
        {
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
