//! Answers a rank that has run out of memory (MEM-1): with a smaller layout, or else with a save
//! before the rank tries for the last time.

use crate::{
    NodeId,
    measurements::Shortage,
    plan::{Member, Purpose},
    planner::{
        handover::{self, Save},
        layout,
        view::View,
    },
    unstable::JobState,
};

fn shortages(view: &View) -> impl Iterator<Item = (&NodeId, &Shortage)> {
    view.heartbeats().filter_map(|(name, beat)| Some((name, beat.shortage.as_ref()?)))
}

/// Whether a rank without a smaller layout waits for a save of its step.
pub(super) fn must_save(state: &JobState, view: &View) -> bool {
    let is_due = |shortage: &Shortage| match handover::save(state, view) {
        None => shortage.generation == state.generation(),
        Some(save) => save == Save::Pending,
    };
    shortages(view)
        .any(|(_, it)| it.retreat.from.is_none() && it.step > state.saved_step() && is_due(it))
}

/// The reason for the `next` plan, if a rank has run out of memory in the newest one.
pub(super) fn reason(state: &JobState, view: &View, next: (Purpose, &[Member])) -> Option<String> {
    let (node, shortage) = shortages(view).find(|(_, it)| it.generation == state.generation())?;
    let price = || {
        let (costs, _) = view.pricing.known()?;
        Some(costs.price(layout::planned(state, view, next.1, false)?).tradeoffs())
    };
    let remedy = match (next.0, shortage.retreat.from.zip(price())) {
        (Purpose::SaveAndStop, _) => "saves before it tries again".into(),
        (Purpose::Train, Some((failed, next))) => failed.given_up(next),
        (Purpose::Train, None) => "tries again".into(),
    };
    Some(format!("node {node} has too little memory, so the job {remedy}"))
}
