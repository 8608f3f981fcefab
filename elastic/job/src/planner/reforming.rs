//! Whether the group may be formed again without a person's word (LG-3): only
//! when every node is known to see one and the same checkpoint folder, for that
//! is where two halves that both try find out about each other.

use std::time::Duration;

use crate::{
    planner::{Limits, Observed, View, handover::is_complete},
    reforming::Reforming,
    report::WorkerState,
    spec::SELF_MANAGED,
    state::JobState,
    unstable::Command,
};

pub(super) fn decide(state: &JobState, view: &View) -> Vec<Command> {
    wanted(state, view).map(Command::SetReforming).into_iter().collect()
}

/// Whether an era's first plan should wait for ranks of the previous era. Without their shards it
/// would roll back to a checkpoint.
pub(super) fn awaits_survivors(state: &JobState, view: &Observed, limits: &Limits) -> bool {
    let Some(last) = state.chain.last().filter(|_| state.plan.is_none()) else { return false };
    let (mut shards, mut patience) = (Vec::new(), Duration::ZERO);
    for former in &state.sealed_members {
        let Some(heard) = view.heard.get(&former.node) else {
            patience = patience.max(limits.settle_max * 2);
            continue;
        };
        for worker in heard.report.workers.iter().filter(|worker| worker.worker == former.worker) {
            // It may be in an operation that cannot be aborted.
            if worker.state == WorkerState::Starting {
                patience = patience.max(limits.step);
            }
            if let Some(sealed) = &worker.sealed
                && sealed.lineage == Some((last.era, last.generation))
                && let Some(name) = heard.report.worker_ref(worker.worker)
            {
                shards.extend(view.shards(state, &name).iter().copied().chain([sealed.shard]));
            }
        }
    }
    view.now.saturating_sub(view.quiet_since) < patience && !is_complete(shards.into_iter())
}

fn wanted(state: &JobState, view: &View) -> Option<Reforming> {
    if !state.spec.checkpoints && state.spec.total_steps != SELF_MANAGED {
        return Some(Reforming::off("no checkpoints are saved (checkpoint.enable = false)"));
    }
    let mut known = state.live_nodes().next().is_some();
    for (name, _, heard) in view.live(state) {
        match heard.and_then(|heard| heard.report.shared) {
            Some(true) => {}
            Some(false) => {
                return Some(Reforming::off(format!(
                    "node {name} does not see the leader's files in its checkpoint folder: mount \
                     the same folder on all nodes (checkpoint.folder)"
                )));
            }
            None => known = false,
        }
    }
    // Whoever has just come changes nothing until it could look.
    known.then(Reforming::on)
}
