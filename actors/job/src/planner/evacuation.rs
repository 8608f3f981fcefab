//! Where the state of leaving nodes goes (STOP-3).
//!
//! **Until the nodes that stay hold every shard, the state goes everywhere at once.** Nobody knows
//! in advance which way meets the deadline. So the mesh first takes its snapshot, which needs no
//! backend. While that is being written, it hands over to the nodes that stay, and then shares the
//! save with all other nodes that can write. The job uses what arrives first.
//!
//! **Once those nodes hold every shard, only `elastic stop` may put that at risk:**
//! no other resharding gives a shard back to a preempted node, or exceeds the device memory.

use std::collections::{BTreeMap, BTreeSet};

use layouts::mesh::Mesh;

use crate::{
    deadlines::PlannerDeadline,
    plan::{Member, Plan, Seal},
    planner::{
        Limits,
        holdings::{self, is_complete},
        layout, mesh, pool, progress,
        ranks::{has_leaver, has_new_leavers, has_notice, is_leaving, staying},
        savers,
        uploads::{self, Save},
        view::View,
    },
    state::{JobState, suspicion::among},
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

/// What the next generation does for the leaving ranks of the sealed one, and with which ranks.
pub(super) fn next_move(
    state: &JobState,
    view: &View,
    limits: &Limits,
) -> Option<(Move, Vec<Member>)> {
    let plan = state.plan.as_ref().filter(|plan| has_leaver(state, &plan.members))?;
    let seal = state.seal.as_ref()?;
    let ready = pool::ready(state, view);
    let planned = BTreeSet::from_iter(&plan.members);
    let standbys = Vec::from_iter(ready.iter().filter(|of| !planned.contains(of)).cloned());
    if ready.len() - standbys.len() < plan.members.len() {
        // A member is lost, and the recovery from that comes first.
        return None;
    }
    if gives_shards_away(state, view, plan, &ready) {
        return Some((Move::KeepOldShards, savers::on_staying_nodes(state, view)));
    }
    if uploads::planned_save(state, view) != Some(Save::Pending) {
        return None;
    }
    if !progress::have_all_restored(state, view, plan) {
        return (!state.leavers().is_empty()).then(|| (Move::Wait, plan.members.clone()));
    }
    if !is_save_slow(view, limits, seal)
        || !holdings::can_hand_over(state, view)
        || holdings::hold_now(state, view, &staying(state, &ready))
    {
        return None;
    }
    // Try the same mesh, then one with standbys that stay, and then a faster save by all writers.
    if !staying(state, &plan.members).is_empty() && has_new_leavers(state, plan) {
        return Some((Move::HandOver, plan.members.clone()));
    }
    if let Some(ranks) = with_more_heirs(state, view, plan, &ready, &staying(state, &standbys)) {
        let widens = widens_save(state, view, plan, &ranks);
        return Some((if widens { Move::WidenSave } else { Move::HandOver }, ranks));
    }
    let ranks = savers::all_writers(state, view);
    let helps = widens_save(state, view, plan, &ranks)
        && holdings::hold_throughout(state, view, plan, &ranks);
    helps.then_some((Move::WidenSave, ranks))
}

/// The save gets a head start, because a quick one makes a handover and its backend needless.
fn is_save_slow(view: &View, limits: &Limits, seal: &Seal) -> bool {
    // Another leader may have sealed it, with a clock that is ahead.
    let waited = u128::from(view.clock.0.abs_diff(seal.at.0));
    waited >= PlannerDeadline::SaveAlone.of(limits).as_micros()
}

/// A mesh that adds `standbys` to the plan's heirs, if there is one.
fn with_more_heirs(
    state: &JobState,
    view: &View,
    plan: &Plan,
    ready: &[Member],
    standbys: &[Member],
) -> Option<Vec<Member>> {
    let newcomers = standbys.iter().filter(|standby| !took_part(state, view, standby));
    let newcomers = BTreeSet::from_iter(newcomers.map(|member| &member.worker.node));
    let ranks = savers::with_newcomers(state, view, &plan.members, ready, &newcomers)?;
    let adds_heirs = staying(state, &ranks).len() > staying(state, &plan.members).len();
    adds_heirs.then(|| spread_heirs(state, view, ranks))
}

/// Whether these ranks would save sooner than the plan's. Only a deadline is worth starting over.
fn widens_save(state: &JobState, view: &View, plan: &Plan, ranks: &[Member]) -> bool {
    let can_write = |name| state.is_writer(name) && view.has_probed_for_save(name);
    has_notice(state, &plan.members)
        && ranks.len() > plan.members.len()
        && ranks.iter().all(|member| can_write(&member.worker.node))
}

/// Moves the nodes that stay into the first replica, if only then they own every shard. They may
/// have no host memory for copies.
fn spread_heirs(state: &JobState, view: &View, ranks: Vec<Member>) -> Vec<Member> {
    let Some(mesh) = layout::of(state, view, ranks.len()) else { return ranks };
    // With pipeline stages, the ranks of a replica are not consecutive, and a node that is larger
    // than a stage must be split. The ranks that compute a micro-batch together stay neighbors.
    let mut groups = mesh::neighbours(&state.spec.parallel, ranks.clone());
    let size = groups.first().map_or(1, Vec::len);
    let mut first_ranks = Vec::from_iter((0..mesh.ranks()).step_by(size));
    first_ranks.sort_by_key(|&rank| mesh.copy(rank));
    groups.sort_by_key(|group| has_leaver(state, group));
    let placed = BTreeMap::from_iter(first_ranks.into_iter().zip(groups));
    let spread = Vec::from_iter(placed.into_values().flatten());
    let helps = spread.len() == ranks.len()
        && heirs_own_every_shard(state, mesh, &spread)
        && !heirs_own_every_shard(state, mesh, &ranks);
    if helps { spread } else { ranks }
}

fn heirs_own_every_shard(state: &JobState, mesh: Mesh, ranks: &[Member]) -> bool {
    let heirs = (0..).zip(ranks).filter(|(_, member)| !is_leaving(state, &member.worker.node));
    is_complete(heirs.map(|(rank, _)| mesh.shard(rank)))
}

/// Whether a notice has come during a resharding, after which the nodes that stay may lack a shard
/// that they hold now, standbys included.
fn gives_shards_away(state: &JobState, view: &View, plan: &Plan, ready: &[Member]) -> bool {
    if !has_notice(state, &plan.members) || !has_new_leavers(state, plan) {
        return false;
    }
    let heirs = staying(state, &plan.members);
    let is_heir = among(heirs.iter().map(|member| &member.worker));
    let gets_other_shard = |(rank, member): (u32, &Member)| {
        let own = holdings::of(state, view, &member.worker).own_shard();
        own.is_some_and(|own| own != state.mesh().shard(rank))
    };
    holdings::hold_if_aborted(state, view, plan, is_heir)
        .is_some_and(|held| held || holdings::hold_now(state, view, &staying(state, ready)))
        && (0..).zip(&plan.members).any(gets_other_shard)
        && !holdings::hold_throughout(state, view, plan, &heirs)
}

/// Whether a standby has been a rank of this evacuation, and so has received what it could.
fn took_part(state: &JobState, view: &View, standby: &Member) -> bool {
    let answer = holdings::of(state, view, &standby.worker).answer;
    let seals_at_step = state.chain.iter().rev().take_while(|seal| seal.restore == state.committed);
    let first_save = seals_at_step.last().map(|seal| (seal.era, seal.generation));
    let got_state_in = answer.and_then(|answer| answer.lineage);
    got_state_in > first_save.max(Some((state.era, view.evacuates_after)))
}
