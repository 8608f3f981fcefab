//! The leader's alerts about what no committed event shows: nodes that cannot write (STORE-2), and
//! steps of a replaced group that are redone (STORE-3).

use std::collections::BTreeSet;

use job_types::{Era, NodeId, Step};

use crate::agent::core::{Context, io::Effect, notice::Notice};

/// What this leader has announced.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    non_writers: BTreeSet<NodeId>,
    reached: Step,
}

impl Announcements {
    pub(super) fn tick(&mut self, cx: &mut Context) {
        let job = std::sync::Arc::clone(&cx.job);
        self.non_writers.retain(|name| job.non_writers().contains_key(name));
        // A leader that cannot write leaves these alerts to its successor.
        if cx.is_non_writer() {
            return;
        }
        for (name, why) in job.non_writers() {
            if self.non_writers.insert(name.clone()) {
                let message = format!(
                    "node {name} cannot write checkpoints, and is idle if the job can do without it: {why}"
                );
                cx.emit(Effect::Notice(Notice::Alert { event: "node_excluded", message }));
            }
        }
    }

    /// Alerts if a node had `reached` a step in an earlier `era` that no reported rollback covers.
    pub(super) fn on_reached(&mut self, cx: &mut Context, era: Era, reached: Step) {
        let Some(restored) = restored_after(cx, era) else { return };
        let mut incidents = cx.job.incidents().iter().rev();
        let incident = incidents.find(|incident| incident.restore == Some(restored));
        let known_redone = incident.map_or(0, |incident| incident.steps_redone);
        let highest_reported = self.reached.0.max(restored.0 + known_redone);
        // A rank may be one step ahead of its mesh.
        if reached.0 > highest_reported + 1 {
            self.reached = reached;
            let redone = reached.0 - restored.0;
            let message = format!(
                "rolled back {redone} steps, to step {restored}: a new group took the job over while the \
                 nodes that had reached step {reached} were cut off"
            );
            cx.emit(Effect::Notice(Notice::Alert { event: "rollback", message }));
        }
    }
}

/// The step from which the job went on after `era`, once a later era has a seal.
pub(in crate::agent::core) fn restored_after(cx: &Context, era: Era) -> Option<Step> {
    cx.job.chain.iter().find(|seal| seal.era > era).map(|seal| seal.restore)
}
