//! Follows the workers' reads and writes of checkpoints.

use std::time::Duration;

use job::{
    WorkerId,
    activity::Phase,
    unstable::{SaveKey, ToWorker, Upload},
};

use super::{Context, Workers};

/// The user is warned when so many meshes in a row have begun a save, and none has committed.
const MESHES_WITHOUT_COMMIT: usize = 3;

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

    /// ALERT-2: warns if the mesh changes faster than the job can save.
    pub(super) fn on_save_begun(
        &mut self,
        cx: &mut Context,
        save @ (step, era, generation): SaveKey,
    ) {
        let saved = cx.newest_checkpoint();
        let begun = &mut self.uncommitted_saves;
        begun.retain(|(step, ..)| *step > saved);
        if begun.last().is_some_and(|last| last.0 == step || (last.1, last.2) == (era, generation))
        {
            return;
        }
        begun.push(save);
        if begun.len() == MESHES_WITHOUT_COMMIT {
            begun.remove(0);
            cx.warn_rarely(format!(
                "no step after step {saved} is saved: the mesh keeps changing before a checkpoint \
                 is complete. Use steadier nodes or faster storage"
            ));
        }
    }
}
