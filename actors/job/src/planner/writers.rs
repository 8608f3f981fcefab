//! Gives ranks to writers (STORE-2). Nodes probe the checkpoint
//! folder, and `View::has_written_for` tells whether their probes have succeeded for so long.
//!
//! A non-writer stands by. If only non-writers hold some shard, a generation with all of them first
//! copies it to the others, as before a departure. Until that has worked, they keep their ranks: an
//! exclusion never loses a step, and never stops training.
//!
//! If only one node can write, one non-writer keeps its ranks, so that the state has a copy
//! (STORE-4). The writer then saves each checkpoint in a generation of its own.

use std::{collections::BTreeMap, time::Duration};

use job_types::NodeId;
use layouts::mesh::Mesh;

use crate::{
    access,
    plan::{Member, Plan, Purpose},
    planner::{
        Limits, donors, holdings, layout, pool,
        progress::{has_settled, is_loading, is_training, last_step, reached},
        ranks::{
            distinct_nodes, has_writer, is_leaving, members, non_writers, plan_has_writer,
            workers_of_plan,
        },
        uploads::{self, Save},
        view::View,
    },
    state::{JobState, Phase, suspicion::among},
    vocabulary::Command,
};

const MUCH_SLOWER: &str = "the checkpoint folder answers much more slowly than on other nodes";

/// Updates the list of non-writers.
pub(super) fn decide(state: &JobState, view: &View, limits: &Limits) -> Vec<Command> {
    if !state.spec.checkpoints {
        return Vec::new();
    }
    let mut nodes = still_failing(state, view, limits);
    // Add the nodes whose probes have failed for the seal timeout, while another's succeeded.
    for (name, why) in view.failing_alone(limits.seal) {
        if state.nodes.get(name).is_some_and(|node| node.is_live()) {
            nodes.entry(name.clone()).or_insert_with(|| why.clone());
        }
    }
    // A preemption notice leaves no time to wait for a slow writer.
    if state.has_notice() {
        for name in view.much_slower_to_write(state) {
            let why = state.non_writers().get(name).map_or(MUCH_SLOWER, String::as_str);
            nodes.entry(name.clone()).or_insert_with(|| why.to_owned());
        }
    }
    // If no node can write, the folder is at fault, and no change of the mesh would help.
    if state.live_nodes().all(|(name, _)| nodes.contains_key(name)) {
        nodes = BTreeMap::new();
    }
    Vec::from_iter((nodes != *state.non_writers()).then_some(Command::SetNonWriters(nodes)))
}

/// The known non-writers that have neither gone for good nor recovered.
fn still_failing(state: &JobState, view: &View, limits: &Limits) -> BTreeMap<NodeId, String> {
    let is_urgent = state.all_writers_leave() || state.phase == Phase::Stopping;
    let with_rank = non_writers(state, members(state));
    let mut nodes = state.non_writers().clone();
    nodes.retain(|name, _| {
        let is_member = state.nodes.get(name).is_some_and(|node| node.is_live());
        // Each return costs a mesh change, so a standby first has to work for a while.
        let probation = if is_urgent || with_rank.contains(&name) {
            Duration::ZERO
        } else {
            access::patience(limits.step) / 2
        };
        (is_member || state.may_return(name)) && !view.has_written_for(name, probation)
    });
    nodes
}

/// Whether these ranks can train in place of a mesh with non-writers.
pub(super) fn can_train_alone(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    pool::can_train(state, view, ranks)
        && has_memory(state, view, ranks)
        && hold_all_that_others_do(state, view, ranks)
}

/// The non-writer that trains beside the only node that can write, if the two would hold copies
/// of each other's state. It cannot help with a load, or with the last save.
pub(super) fn partner(state: &JobState, view: &View, workers: &[Member]) -> Option<NodeId> {
    let (writers, others): (Vec<_>, Vec<_>) =
        workers.iter().cloned().partition(|member| state.is_writer(&member.worker.node));
    if distinct_nodes(&writers) != 1
        || state.plan.is_none()
        || (state.is_sealed() && is_loading(state, view))
        || only_saves(state, view)
    {
        return None;
    }
    let holds_state = among(state.holders());
    // A swap during a transfer would drop the only rank that knows the mesh's last step (OBS-3).
    let trains = among(workers_of_plan(state));
    let staying = others.iter().map(|of| &of.worker).filter(|of| !is_leaving(state, &of.node));
    let name = &staying.min_by_key(|worker| (!holds_state(worker), !trains(worker)))?.node;
    let ranks = writers.len() + others.iter().filter(|member| member.worker.node == *name).count();
    let pair =
        layout::of(state, view, ranks).filter(|mesh| mesh.ranks() as usize > writers.len())?;
    // The writer saves alone, so the whole state must fit on it.
    let helps = survives_loss_of_node(view, pair)
        && state.spec.max_nodes > 1
        && has_memory(state, view, &writers);
    helps.then(|| name.clone())
}

fn survives_loss_of_node(view: &View, mesh: Mesh) -> bool {
    match view.pricing.known() {
        Some((costs, _)) => costs.price(mesh).tolerance.nodes > 0,
        None => mesh.copies() > 1 || view.has_copies(),
    }
}

/// Whether `ranks` include non-writers, and so cannot complete a checkpoint that is due.
pub(super) fn owe_checkpoint(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    if non_writers(state, ranks).is_empty() {
        return false;
    }
    let is_due = match uploads::planned_save(state, view) {
        Some(save) => save == Save::Pending,
        None => members(state).iter().any(|member| has_begun_checkpoint(state, view, member)),
    };
    // The last save has its own rules, which `cause` applies.
    is_due && !only_saves(state, view)
}

/// Whether a writer has begun its shard of a new checkpoint in the newest generation.
fn has_begun_checkpoint(state: &JobState, view: &View, member: &Member) -> bool {
    let shards = view.worker(state, &member.worker).into_iter().flat_map(|worker| &worker.saved);
    let begun = view.heartbeat(&member.worker.node).into_iter().flat_map(|beat| &beat.uploads);
    let stored = shards.map(|shard| (shard.step, shard.era, shard.generation));
    let mut saves = stored.chain(begun.map(|(_, upload)| upload.save));
    state.is_writer(&member.worker.node)
        && saves.any(|(step, era, generation)| {
            (era, generation) == (state.era, state.generation()) && step > state.saved_step()
        })
}

/// Whether the latest probes of all `savers` have succeeded, and they have room for the state.
pub(super) fn are_ready_to_save(state: &JobState, view: &View, savers: &[Member]) -> bool {
    let mut nodes = savers.iter().map(|member| &member.worker.node);
    nodes.all(|name| state.is_writer(name) && view.has_written_for(name, Duration::ZERO))
        && has_memory(state, view, savers)
}

/// Whether the `savers` must first copy the shards of non-writers among them, or are doing so.
/// Only a generation that trains makes copies.
pub(super) fn hand_over_first(state: &JobState, view: &View, savers: &[Member]) -> bool {
    let is_copying = || {
        let plan = state.plan.as_ref().filter(|plan| plan.purpose == Purpose::Train);
        plan.is_some_and(|plan| !has_settled(state, view, plan))
    };
    !non_writers(state, savers).is_empty()
        && has_writer(state, savers)
        && (!state.non_writers_handed_over() || !plan_has_writer(state) || is_copying())
        && has_memory(state, view, savers)
}

/// Whether the non-writers' shards of the pending save have arrived all the same.
pub(super) fn have_saved(state: &JobState, view: &View, plan: &Plan) -> bool {
    // A node whose probes fail may have written into another folder.
    let is_only_slow = |member: &Member| view.has_written_for(&member.worker.node, Duration::ZERO);
    let mut failing = plan.members.iter().filter(|member| !state.is_writer(&member.worker.node));
    view.incomplete_save.is_none()
        && failing.all(|member| is_only_slow(member) && has_saved_shard(state, view, plan, member))
}

fn has_saved_shard(state: &JobState, view: &View, plan: &Plan, member: &Member) -> bool {
    let mut shards =
        view.worker(state, &member.worker).into_iter().flat_map(|worker| &worker.saved);
    shards.any(|shard| shard.step == state.committed && shard.ranks as usize == plan.members.len())
}

/// Whether each rank has either shown that it can write, or is known not to. Nodes that fail
/// together are listed a moment apart, and a notice may have time for only one resharding.
pub(super) fn are_all_known(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    let mut nodes = ranks.iter().map(|member| &member.worker.node);
    nodes.all(|name| !state.is_writer(name) || view.has_probed_for_save(name))
}

/// Whether the plan has non-writers, all its ranks are ready, and no save has ended. If such a mesh
/// has too few nodes to train, it was formed for a handover or a save that is still to come.
pub(super) fn is_intact_handover(state: &JobState, view: &View) -> bool {
    let Some(plan) = &state.plan else { return false };
    if non_writers(state, &plan.members).is_empty()
        || matches!(uploads::planned_save(state, view), Some(Save::Done | Save::Failed(..)))
    {
        return false;
    }
    let ready = pool::ready(state, view);
    plan.members.iter().all(|member| ready.contains(member))
}

/// Whether these ranks have the memory for what the job has to do next. A trainer that describes no
/// model is assumed to fit.
pub(super) fn has_memory(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    let Some(mesh) = layout::of(state, view, ranks.len()) else { return false };
    let Some((costs, given)) = view.pricing.known() else { return true };
    // A script is measured in its first step, and a non-writer cannot load the checkpoint before it.
    let cannot_be_measured =
        costs.model.is_script && given.activations.is_none() && !state.checkpoints.is_empty();
    layout::is_no_larger(state, mesh)
        || costs.fits(mesh, given)
        || ((cannot_be_measured || only_saves(state, view)) && view.pricing.holds_state(mesh))
}

/// Whether the job holds the state of its last step, so that it only has to save it.
fn only_saves(state: &JobState, view: &View) -> bool {
    let restored = state.seal.as_ref().map_or(state.committed, |seal| seal.restore.step());
    let trained = if is_training(state, view) { reached(state, view) } else { restored };
    trained >= last_step(state, view) && pool::can_save(state, view)
}

/// Whether a mesh of these `writers` has all the state that one with the non-writers would have.
pub(super) fn hold_all_that_others_do(state: &JobState, view: &View, writers: &[Member]) -> bool {
    let Some(plan) = &state.plan else { return true };
    if state.holders().all(|holder| state.is_writer(&holder.node)) {
        return true;
    }
    if !state.is_sealed() {
        // The writers' answers to the plan decide. Until all have come, their reported shards do.
        let step_of = |workers: &[Member]| donors::step_in_memory(state, view, workers);
        return match donors::lose_no_step(state, view, writers) {
            None => holdings::hold_throughout(state, view, plan, writers),
            Some(true) => true,
            // Shards of a step that is incomplete even with the non-writers are worth no rank.
            Some(false) => {
                donors::lose_no_step(state, view, &plan.members) == Some(false)
                    && step_of(&pool::ready(state, view)) <= step_of(writers)
            }
        };
    }
    is_loading(state, view) || holdings::hold_throughout(state, view, plan, writers)
}
