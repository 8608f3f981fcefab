//! Follows the workers' reads and writes of checkpoints.

use std::time::Duration;

use job::{
    WorkerId,
    activity::Phase,
    unstable::{SaveKey, ToWorker, Upload},
};

use super::{Context, Workers};

impl Workers {
    pub(in crate::agent::core) fn uploads(&self) -> Vec<(WorkerId, Upload)> {
        self.running.iter().filter_map(|(id, worker)| Some((*id, worker.upload?))).collect()
    }

    pub(in crate::agent::core) fn cancel_save(&self, cx: &mut Context, save: SaveKey) {
        for (id, worker) in &self.running {
            if worker.suspicion.listens() && worker.upload.is_some_and(|it| it.save == save) {
                cx.tell(*id, ToWorker::CancelSave(save));
            }
        }
    }

    pub(in crate::agent::core) fn check_loads(&self) -> bool {
        self.running.values().all(|worker| worker.checks_loads || !worker.may_hold_state())
    }

    /// The longest time for which a running load has moved no bytes.
    pub(in crate::agent::core) fn read_stall(&self) -> Duration {
        let loading = self.running.values().filter(|worker| {
            worker.watchdog.activity.as_ref().is_some_and(|now| now.phase == Phase::Loading)
        });
        loading.map(|worker| worker.read_stall).max().unwrap_or_default()
    }
}
