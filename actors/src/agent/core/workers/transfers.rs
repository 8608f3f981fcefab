//! Follows the workers' reads and writes of checkpoints.

use std::time::Duration;

use job::{
    activity::Phase,
    vocabulary::{SaveKey, ToWorker, Upload, UploadPace},
};
use job_types::WorkerId;

use super::{Context, Workers};

/// The percentage of a write from which its length is estimated.
const MEASURED_PERCENT: u32 = 5;

/// A worker's latest write of a shard.
#[derive(Debug)]
pub(super) struct ShardWrite {
    upload: Upload,
    unwritten: u32,
    moved_at: Duration,
    /// The first report of progress. Until then, the write has only filled buffers.
    first: Option<(u32, Duration)>,
    length: Option<Duration>,
}

impl ShardWrite {
    /// The beginning of a write, or the end of the `running` one.
    pub(super) fn new(upload: Upload, running: Option<Self>, now: Duration) -> Self {
        let (unwritten, length) = match upload.is_running {
            true => (100, None),
            false => (0, running.and_then(|it| it.length)),
        };
        Self { upload, unwritten, moved_at: now, first: None, length }
    }

    pub(super) fn advance(&mut self, unwritten: u32, now: Duration) {
        (self.unwritten, self.moved_at) = (unwritten.min(100), now);
        if (1..100).contains(&unwritten) {
            let (first, since) = *self.first.get_or_insert((unwritten, now));
            let written = first.saturating_sub(unwritten);
            self.length = (written >= MEASURED_PERCENT).then(|| (now - since) * 100 / written);
        }
    }
}

impl Workers {
    pub(in crate::agent::core) fn uploads(&self) -> Vec<(WorkerId, Upload)> {
        let writes = self.running.iter().map(|(id, worker)| (*id, worker.upload.as_ref()));
        writes.filter_map(|(id, write)| Some((id, write?.upload))).collect()
    }

    pub(in crate::agent::core) fn upload_paces(&self, cx: &Context) -> Vec<UploadPace> {
        let writes = self.running.values().filter_map(|worker| worker.upload.as_ref());
        let pace = |&ShardWrite { upload, unwritten, moved_at, length, .. }: &ShardWrite| {
            let Upload { save, is_running, .. } = upload;
            UploadPace { save, is_running, unwritten, length, idle: cx.since(moved_at) }
        };
        writes
            .map(pace)
            .filter(|pace| Some(&pace.save.0) > cx.job.checkpoints.keys().next_back())
            .collect()
    }

    pub(in crate::agent::core) fn cancel_save(&self, cx: &mut Context, save: SaveKey) {
        for (id, worker) in &self.running {
            if worker.suspicion.listens()
                && worker.upload.as_ref().is_some_and(|it| it.upload.save == save)
            {
                cx.tell(*id, ToWorker::CancelSave(save));
            }
        }
    }

    /// The longest time for which a running load has moved no bytes.
    pub(in crate::agent::core) fn read_stall(&self) -> Duration {
        let loading = self.running.values().filter(|worker| {
            worker.watchdog.activity.as_ref().is_some_and(|now| now.phase == Phase::Loading)
        });
        loading.map(|worker| worker.read_stall).max().unwrap_or_default()
    }
}
