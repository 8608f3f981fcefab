//! Leaving nodes send the state to the storage and to the nodes that stay, both at once (STOP-3).
//!
//! Nobody knows in advance which of the two is faster, or whether either meets the deadline. So
//! the mesh first takes its snapshot, which needs no backend. While that is being written, a second
//! generation copies the missing shards to the nodes that stay. The job uses what arrives first.

use std::collections::BTreeSet;

use crate::{
    NodeId,
    deadlines::PlannerDeadline,
    plan::Member,
    planner::{
        Limits,
        handover::{self, Save},
        mesh::{self, is_leaving},
        view::View,
    },
    unstable::JobState,
};

/// The ranks that hand over during the pending save, or that have yet to finish doing so.
pub(super) fn ranks(state: &JobState, view: &View, limits: &Limits) -> Option<Vec<Member>> {
    let plan = state.plan.as_ref()?;
    let seal = state.seal.as_ref()?;
    let stays = |member: &Member| !is_leaving(state, &member.worker.node);
    if handover::save(state, view) != Some(Save::Pending) || plan.members.iter().all(stays) {
        return None;
    }
    let ready = mesh::ready(state, view);
    let (members, others): (Vec<_>, Vec<_>) = {
        let planned = BTreeSet::from_iter(&plan.members);
        ready.iter().partition(|member| planned.contains(member))
    };
    if members.len() < plan.members.len() {
        return None;
    }
    if !handover::have_all_restored(state, view, plan) {
        return (!state.leavers().is_empty()).then(|| plan.members.clone());
    }
    // Another leader may have written the seal, with a clock that is ahead.
    let waited = u128::from(view.clock.0.abs_diff(seal.at.0));
    let reports_shards =
        members.iter().all(|member| !view.shards(state, &member.worker).is_empty());
    if waited < PlannerDeadline::SaveAlone.of(limits).as_micros() || !reports_shards {
        return None;
    }
    let has_step = |member: &&Member| {
        let answer = view.worker(state, &member.worker).and_then(|report| report.sealed.as_ref());
        answer.and_then(|answer| answer.position.step()) == Some(seal.restore.step())
    };
    let holders = others.iter().copied().filter(has_step);
    let holders = members.into_iter().chain(holders).filter(|member| stays(member));
    if handover::is_complete(holders.flat_map(|of| view.shards(state, &of.worker)).copied()) {
        return None;
    }
    if plan.members.iter().any(stays) && handover::has_new_leavers(state, plan) {
        return Some(plan.members.clone());
    }
    let newcomers = others.into_iter().filter(|of| stays(of) && !has_had_turn(state, view, of));
    let newcomers = BTreeSet::from_iter(newcomers.map(|member| &member.worker.node));
    let ranks = with_newcomers(state, view, &plan.members, &ready, &newcomers)?;
    let staying = |ranks: &[Member]| ranks.iter().filter(|member| stays(member)).count();
    (staying(&ranks) > staying(&plan.members)).then_some(ranks)
}

/// Whether a standby was a rank after the first seal of this step, and so has received what it could.
fn has_had_turn(state: &JobState, view: &View, standby: &Member) -> bool {
    let answer = view.worker(state, &standby.worker).and_then(|report| report.sealed.as_ref());
    let links = state.chain.iter().rev().take_while(|link| link.restore == state.committed);
    answer.and_then(|answer| answer.lineage) > links.last().map(|link| (link.era, link.generation))
}

/// A mesh of the `members` and the `newcomers`. If it has no room for all of them, the newcomers
/// replace leavers whose shards the others hold too. If they cannot, further workers fill the mesh
/// up to a size that has a place for them.
fn with_newcomers(
    state: &JobState,
    view: &View,
    members: &[Member],
    ready: &[Member],
    newcomers: &BTreeSet<&NodeId>,
) -> Option<Vec<Member>> {
    if newcomers.is_empty() {
        return None;
    }
    let is_new = |member: &&Member| newcomers.contains(&member.worker.node);
    let mesh_with = |old: &[Member]| {
        let mut workers = Vec::from_iter(old.iter().chain(ready.iter().filter(is_new)).cloned());
        workers.sort();
        mesh::best(state, view, workers, true)
    };
    let planned = BTreeSet::from_iter(members);
    let hold_state = |ranks: &[Member]| {
        let old = ranks.iter().filter(|member| planned.contains(member));
        handover::is_complete(old.flat_map(|of| view.shards(state, &of.worker)).copied())
    };
    let all = mesh_with(members);
    let mut places = newcomers
        .len()
        .saturating_sub(mesh::distinct_nodes(&all).saturating_sub(mesh::distinct_nodes(members)));
    let mut kept = members.to_vec();
    for node in BTreeSet::from_iter(members.iter().map(|member| &member.worker.node)) {
        if places == 0 || !is_leaving(state, node) {
            continue;
        }
        let rest = Vec::from_iter(kept.iter().filter(|of| of.worker.node != *node).cloned());
        if hold_state(&rest) {
            kept = rest;
            places -= 1;
        }
    }
    let helps = |ranks: &Vec<Member>| hold_state(ranks) && ranks.iter().any(|rank| is_new(&rank));
    let spare = ready.iter().filter(|member| !planned.contains(member) && !is_new(member));
    let larger = spare.scan(members.to_vec(), |workers, member| {
        workers.push(member.clone());
        Some(mesh_with(workers))
    });
    std::iter::once(mesh_with(&kept)).chain(larger).find(helps)
}
