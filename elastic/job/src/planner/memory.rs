//! Answers a rank that has run out of memory (MEM-1): with a smaller layout, or else with a save
//! before the rank tries for the last time.

use crate::{
    NodeId,
    measurements::Shortage,
    mesh::Mesh,
    plan::{Member, Purpose, Restore, Source},
    planner::{
        holdings,
        layout::{self, mesh},
        ranks::non_writers,
        uploads::{self, Save},
        view::View,
    },
    unstable::JobState,
};

fn shortages(view: &View) -> impl Iterator<Item = (&NodeId, &Shortage)> {
    view.heartbeats().filter_map(|(name, beat)| Some((name, beat.shortage.as_ref()?)))
}

/// Whether a rank without a smaller layout waits for a save of its step.
pub(super) fn awaits_save(state: &JobState, view: &View) -> bool {
    let is_due = |shortage: &Shortage| match uploads::planned_save(state, view) {
        None => shortage.generation == state.generation(),
        Some(save) => save == Save::Pending,
    };
    shortages(view)
        .any(|(_, it)| it.retreat.from.is_none() && it.step > state.saved_step() && is_due(it))
}

/// After a failed transfer, the ranks that can save their old shards in place, and their mesh. Any
/// other mesh would repeat the transfer.
pub(super) fn old_mesh(state: &JobState, view: &View) -> Option<(Vec<Member>, Mesh)> {
    shortages(view).find(|(_, it)| it.generation == state.generation() && it.in_transfer)?;
    let Restore::Live { sources, .. } = &state.seal.as_ref()?.restore else { return None };
    let (plan, mesh) = (state.plan.as_ref()?, mesh(state, sources.len() as u32)?);
    let holder = |(rank, source): (u32, &Source)| {
        let member = plan.members.get(source.rank as usize)?;
        let held = holdings::of(state, view, &member.worker).own_shard()?;
        (held == source.shard && held == mesh.shard(rank)).then(|| member.clone())
    };
    let ranks = (0..mesh.ranks()).zip(sources).map(holder).collect::<Option<Vec<_>>>()?;
    let can_save = ranks.len() == sources.len() && non_writers(state, &ranks).is_empty();
    can_save.then_some((ranks, mesh))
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
