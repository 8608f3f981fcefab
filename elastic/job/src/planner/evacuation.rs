//! Where the state of leaving nodes goes (STOP-3).
//!
//! **Until the nodes that stay hold every shard, the state goes everywhere at once.** Nobody knows
//! in advance which way meets the deadline. So the mesh first takes its snapshot, which needs no
//! backend. While that is being written, it hands over to the nodes that stay, and then shares the
//! save with all other nodes that can write. The job uses what arrives first.
//!
//! **Once those nodes (the *heirs*) hold every shard, only `elastic stop` may put that at risk:**
//! no other resharding gives a shard back to a preempted node, or exceeds the device memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    NodeId,
    deadlines::PlannerDeadline,
    plan::{Member, Plan},
    planner::{
        Limits,
        handover::{self, Save},
        idle, layout,
        mesh::{self, is_leaving},
        view::View,
        writers,
    },
    state::{Phase, suspicion::among},
    unstable::JobState,
};

/// The next stage of an evacuation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// A handover is in progress.
    Wait,
    /// Aborts a transfer that would move shards from the nodes that stay to those that leave.
    KeepOldShards,
    /// Copies the missing shards to the nodes that stay, while the upload continues.
    HandOver,
    /// Like `HandOver`, with more ranks, which can all write. They may give up the first upload.
    WidenSave,
}

/// The ranks that save the state. There are none if it is safer in the memory of those that stay.
pub(super) fn savers(state: &JobState, view: &View) -> Vec<Member> {
    let usual = mesh::savers(state, view); // Normally the current mesh, leavers included.
    let heirs = staying(state, &mesh::ready(state, view));
    let may_wait = state.phase != Phase::Stopping || state.stopped_by_departures();
    if !may_wait || !handover::report_every_shard(state, view, &heirs) {
        return usual;
    }
    let has_handed_over = state.sealed_to_save && !state.leavers().is_empty();
    let moves_shards = usual.iter().map(|member| &member.worker).ne(&state.sealed_members)
        || (!state.is_sealed() && !handover::has_restored(state, view))
        || (has_handed_over && writers::hand_over_first(state, view, &usual));
    let is_mixed = handover::has_notice(state, &usual) && !staying(state, &usual).is_empty();
    let gives_shards_back = moves_shards && is_mixed;
    if !gives_shards_back && idle::has_room(state, view, &usual) {
        return usual;
    }
    staying_savers(state, view)
}

/// The mesh of the nodes that stay, if it can save alone. It has non-writers only if it needs their
/// shards.
fn staying_savers(state: &JobState, view: &View) -> Vec<Member> {
    let mut meshes = vec![mesh::wanted(state, view)];
    if !writers::non_writers(state, &meshes[0]).is_empty() {
        let mut ready = staying(state, &mesh::ready(state, view));
        ready.retain(|member| state.is_writer(&member.worker.node));
        let with_leavers = true;
        meshes.insert(0, mesh::best(state, view, ready, with_leavers));
    }
    let can_save = |ranks: &Vec<Member>| {
        writers::has_writer(state, ranks)
            && handover::report_every_shard(state, view, ranks)
            && idle::has_room(state, view, ranks)
    };
    meshes.into_iter().find(can_save).unwrap_or_default()
}

/// What the next generation does for the leaving ranks of the sealed one, and with which ranks.
pub(super) fn next_move(
    state: &JobState,
    view: &View,
    limits: &Limits,
) -> Option<(Move, Vec<Member>)> {
    let plan = state.plan.as_ref()?;
    let seal = state.seal.as_ref()?;
    let stays = |member: &Member| !is_leaving(state, &member.worker.node);
    if plan.members.iter().all(stays) {
        return None;
    }
    let ready = mesh::ready(state, view);
    let planned = BTreeSet::from_iter(&plan.members);
    let (members, standbys): (Vec<_>, Vec<_>) = ready.iter().partition(|of| planned.contains(of));
    if members.len() < plan.members.len() {
        return None;
    }
    if gives_shards_away(state, view, plan) {
        return Some((Move::KeepOldShards, staying_savers(state, view)));
    }
    if handover::save(state, view) != Some(Save::Pending) {
        return None;
    }
    if !handover::have_all_restored(state, view, plan) {
        return (!state.leavers().is_empty()).then(|| (Move::Wait, plan.members.clone()));
    }
    // The save gets a head start. Another leader may have sealed it, with a clock that is ahead.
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
    let holders = standbys.iter().copied().filter(has_step);
    let holders = members.into_iter().chain(holders).filter(|member| stays(member));
    if handover::is_complete(holders.flat_map(|of| view.shards(state, &of.worker)).copied()) {
        return None;
    }
    // The nodes that stay lack a shard. Try the same mesh, then one with standbys that stay, and
    // then a faster save by all nodes that can write.
    if plan.members.iter().any(stays) && handover::has_new_leavers(state, plan) {
        return Some((Move::HandOver, plan.members.clone()));
    }
    let newcomers = standbys.into_iter().filter(|of| stays(of) && !took_part(state, view, of));
    let newcomers = BTreeSet::from_iter(newcomers.map(|member| &member.worker.node));
    let adds_heirs =
        |ranks: &Vec<Member>| staying(state, ranks).len() > staying(state, &plan.members).len();
    let widens = |ranks: &[Member]| {
        let can_write = |name| state.is_writer(name) && view.has_probed_for_save(name);
        handover::has_notice(state, &plan.members)
            && ranks.len() > plan.members.len()
            && ranks.iter().all(|member| can_write(&member.worker.node))
    };
    if let Some(ranks) =
        with_newcomers(state, view, &plan.members, &ready, &newcomers).filter(adds_heirs)
    {
        let ranks = spread_heirs(state, view, ranks);
        return Some((if widens(&ranks) { Move::WidenSave } else { Move::HandOver }, ranks));
    }
    let ranks = writers::all_writers(state, view);
    let helps = widens(&ranks) && handover::hold_every_shard(state, view, plan, &ranks);
    helps.then_some((Move::WidenSave, ranks))
}

/// Moves the nodes that stay into the first replica, if only then they own every shard. They may
/// have no host memory for copies.
fn spread_heirs(state: &JobState, view: &View, ranks: Vec<Member>) -> Vec<Member> {
    let Some(mesh) = layout::of(state, view, ranks.len()) else { return ranks };
    let leaves = |member: &Member| is_leaving(state, &member.worker.node);
    let own_every_shard = |ranks: &[Member]| {
        let heirs = (0..).zip(ranks).filter(|(_, member)| !leaves(member));
        handover::is_complete(heirs.map(|(rank, _)| mesh.shard(rank)))
    };
    let mut nodes = Vec::from_iter(ranks.chunk_by(|a, b| a.worker.node == b.worker.node));
    let mut first_ranks = Vec::from_iter(
        nodes.iter().scan(0, |next, node| Some(std::mem::replace(next, *next + node.len() as u32))),
    );
    // With pipeline stages, the ranks of a replica are not consecutive.
    first_ranks.sort_by_key(|&rank| mesh.copy(rank));
    nodes.sort_by_key(|node| node.iter().any(leaves));
    let placed = BTreeMap::from_iter(first_ranks.into_iter().zip(nodes));
    let spread = Vec::from_iter(placed.into_values().flatten().cloned());
    if own_every_shard(&spread) && !own_every_shard(&ranks) { spread } else { ranks }
}

pub(super) fn staying(state: &JobState, members: &[Member]) -> Vec<Member> {
    members.iter().filter(|member| !is_leaving(state, &member.worker.node)).cloned().collect()
}

/// Whether a notice has come during a resharding, after which the nodes that stay may lack a shard
/// that they hold now.
fn gives_shards_away(state: &JobState, view: &View, plan: &Plan) -> bool {
    let heirs = staying(state, &plan.members);
    let is_heir = among(heirs.iter().map(|member| &member.worker));
    let mut answers = (0..).zip(&plan.members).filter_map(|(rank, member)| {
        Some((rank, view.worker(state, &member.worker)?.sealed.as_ref()?))
    });
    handover::has_notice(state, &plan.members)
        && handover::has_new_leavers(state, plan)
        && handover::hold_old_layout(state, view, plan, is_heir) == Some(true)
        && answers.any(|(rank, answer)| answer.shard != state.mesh().shard(rank))
        && !handover::hold_every_shard(state, view, plan, &heirs)
}

/// Whether a standby has been a rank of this evacuation, and so has received what it could.
fn took_part(state: &JobState, view: &View, standby: &Member) -> bool {
    let answer = view.worker(state, &standby.worker).and_then(|report| report.sealed.as_ref());
    let seals_at_step = state.chain.iter().rev().take_while(|seal| seal.restore == state.committed);
    let first_save = seals_at_step.last().map(|seal| (seal.era, seal.generation));
    let got_state_in = answer.and_then(|answer| answer.lineage);
    got_state_in > first_save.max(Some((state.era, view.evacuates_after)))
}

/// A mesh of the `members` and the `newcomers`. If it has no room for all of them, the newcomers
/// replace leavers whose shards the others hold too. If they cannot, further workers fill the mesh
/// up to a size that has a place for them.
pub(super) fn with_newcomers(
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
        let with_leavers = true;
        mesh::best(state, view, workers, with_leavers)
    };
    let planned = BTreeSet::from_iter(members);
    let hold_state = |ranks: &[Member]| {
        let old = ranks.iter().filter(|member| planned.contains(member));
        handover::is_complete(old.flat_map(|of| view.shards(state, &of.worker)).copied())
    };
    let all = mesh_with(members);
    let added_nodes = mesh::distinct_nodes(&all).saturating_sub(mesh::distinct_nodes(members));
    let mut unplaced = newcomers.len().saturating_sub(added_nodes);
    let mut kept = members.to_vec();
    for node in BTreeSet::from_iter(members.iter().map(|member| &member.worker.node)) {
        if unplaced == 0 || !is_leaving(state, node) {
            continue;
        }
        let rest = Vec::from_iter(kept.iter().filter(|rank| rank.worker.node != *node).cloned());
        if hold_state(&rest) {
            kept = rest;
            unplaced -= 1;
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
