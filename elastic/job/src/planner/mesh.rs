//! Who could train now: the best mesh that the ready workers can form.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use crate::{
    NodeId,
    mesh::{Mesh, Parallel},
    plan::{Member, Shard, WorkerRef},
    planner::{
        absence, cover, exclusion, handover, health::is_suspect, layout, view::View, worker_errors,
        writers,
    },
    report::{WorkerReport, WorkerState},
    state::{Standing, suspicion::among},
    unstable::JobState,
};

/// The best mesh of at most `ranks` ranks, if they can form one.
pub(super) fn mesh(state: &JobState, ranks: u32) -> Option<Mesh> {
    state.spec.parallel.fit(state.spec.sharding, ranks, state.micro_batches)
}

/// The ranks of the best mesh, in rank order: at most `max_nodes` nodes and no
/// more ranks than the mesh has places, those that hold the training state first,
/// different parts of it before the same; the rest stands by. Leaving nodes are not in it, except when nobody who stays has
/// the state: then they hand it over before they go.
pub(super) fn wanted(state: &JobState, view: &View) -> Vec<Member> {
    exclusion::fastest(state, view).ranks(state, view).to_vec()
}

/// The ranks that save the state, leaving ones included: the current mesh if it is intact, so
/// that no shard has to move.
pub(super) fn savers(state: &JobState, view: &View) -> Vec<Member> {
    writers::savers(state, view, holders(state, view))
}

/// The same, although some of them may be unable to write.
fn holders(state: &JobState, view: &View) -> Vec<Member> {
    // Going back to a mesh without a writer would undo the handover that makes a save possible.
    if let Some(members) = outgoing(state, view)
        && writers::has_writer(state, &members)
    {
        return members;
    }
    let able: BTreeSet<Member> = exclusion::able(state, view).workers.into_iter().collect();
    let current = state.plan.as_ref().map_or(&[][..], |plan| &plan.members);
    let is_intact = !current.is_empty() && current.iter().all(|member| able.contains(member));
    if !is_intact || !absence::returned(state, view).is_empty() {
        return best(state, view, ready(state, view), true);
    }
    // STOP-3: a mesh that is still shrinking would only delay its save, and then have fewer links.
    let mut holders = ready(state, view);
    holders.retain(|member| current.contains(member) || was_just_dropped(state, view, member));
    if holders.len() > current.len() { best(state, view, holders, true) } else { current.to_vec() }
}

/// Whether a leaver still holds the step that a training mesh is resharding without it.
fn was_just_dropped(state: &JobState, view: &View, member: &Member) -> bool {
    let answer = view.worker(state, &member.worker).and_then(|report| report.sealed.as_ref());
    let step = answer.and_then(|answer| answer.position.step());
    is_leaving(state, &member.worker.node)
        && step.is_some_and(|step| step.next() >= state.committed)
        && !state.sealed_to_save
        && handover::is_transferring(state, view)
}

/// The mesh that an unsealed plan is about to replace, if it is intact. It still holds the shards.
pub(super) fn outgoing(state: &JobState, view: &View) -> Option<Vec<Member>> {
    state.plan.as_ref().filter(|plan| !plan.members.is_empty() && !plan.breaks_mesh())?;
    if state.is_sealed() || state.sealed_members.is_empty() {
        return None;
    }
    let able = exclusion::able(state, view).workers;
    let able: BTreeMap<_, _> = able.iter().map(|member| (&member.worker, member)).collect();
    state.sealed_members.iter().map(|worker| able.get(worker).copied().cloned()).collect()
}

pub(super) fn best(
    state: &JobState,
    view: &View,
    ready: Vec<Member>,
    with_leavers: bool,
) -> Vec<Member> {
    let leaves = |member: &Member| is_leaving(state, &member.worker.node);
    // The best mesh of the same ranks is the same.
    let is_same = state.plan.as_ref().is_some_and(|plan| plan.members == ready);
    if is_same && !ready.iter().any(leaves) && view.pricing.auto().is_none() {
        return ready;
    }
    let training: BTreeSet<&WorkerRef> = workers_of_plan(state).collect();
    let sealed: BTreeSet<&WorkerRef> = state.sealed_members.iter().collect();
    let holds = |member: &Member| match view.worker(state, &member.worker) {
        Some(report) => has_state(report),
        None => sealed.contains(&member.worker),
    };
    let held_state = among(state.holders());
    let rank = |member: &Member| {
        (!holds(member), !held_state(&member.worker), !training.contains(&member.worker))
    };
    let (leaving, mut heirs): (Vec<Member>, Vec<Member>) =
        ready.into_iter().partition(|member| !with_leavers && leaves(member));
    heirs.sort_by_cached_key(rank);
    let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
    heirs.retain(|member| {
        let room = nodes.len() < state.spec.max_nodes as usize;
        nodes.contains(&member.worker.node) || (room && nodes.insert(member.worker.node.clone()))
    });
    different_parts_first(state, view, &mut heirs);
    let mut groups = neighbours(&state.spec.parallel, heirs);
    cover::holders_first(state, view, &mut groups);
    let mut heirs: Vec<Member> = groups.into_iter().flatten().collect();
    let mut givers: Vec<Member> = Vec::new();
    // In a sharded mesh a leaver would end up with a shard of its own again.
    let together = mesh(state, (heirs.len() + leaving.len()) as u32);
    if together.is_some_and(|mesh| mesh.shard(0) == Shard::WHOLE) && !heirs.iter().any(holds) {
        givers.extend(leaving.into_iter().filter(holds));
    }
    let there = (heirs.len() + givers.len()) as u32;
    let most = mesh(state, there).map_or(0, |mesh| mesh.ranks() as usize);
    givers.truncate(most.saturating_sub(1));
    heirs.truncate(most - givers.len());
    if givers.is_empty() && !with_leavers {
        layout::prioritize(state, view, &mut heirs);
        heirs.truncate(layout::size(state, view, &heirs));
    }
    if !heirs.is_empty() {
        heirs.append(&mut givers);
    }
    heirs.sort_by(|a, b| (&a.worker.node, a.slot).cmp(&(&b.worker.node, b.slot)));
    layout::arrange(state, view, &mut heirs);
    worker_errors::move_failing_node(state, &mut heirs);
    heirs.sort_by_cached_key(|member| is_suspect(state, &member.worker.node));
    heirs
}

/// Ranks that compute a micro-batch together are neighbours on one node, or at least
/// those that share each matrix, where a node has room for so many. Of each node
/// come whole groups; the rest stands by.
fn neighbours(parallel: &Parallel, members: Vec<Member>) -> Vec<Vec<Member>> {
    let mut nodes: BTreeMap<NodeId, Vec<Member>> = BTreeMap::new();
    for member in &members {
        nodes.entry(member.worker.node.clone()).or_default().push(member.clone());
    }
    let room = nodes.values().map(Vec::len).max().unwrap_or(0);
    let sizes = [parallel.team() as usize, parallel.tensor.max(1) as usize];
    let Some(size) = sizes.into_iter().find(|size| (2..=room).contains(size)) else {
        return members.into_iter().map(|member| vec![member]).collect();
    };
    let mut groups: BTreeMap<NodeId, Vec<Member>> = BTreeMap::new();
    let mut whole = Vec::new();
    for member in members {
        let group = groups.entry(member.worker.node.clone()).or_default();
        group.push(member);
        if group.len() == size {
            whole.push(std::mem::take(group));
        }
    }
    whole
}

/// Of members that hold the same part of the state, only the first keeps its
/// place: a mesh that cannot have all of them shall have every part.
fn different_parts_first(state: &JobState, view: &View, members: &mut Vec<Member>) {
    let mesh = state.mesh();
    let places: BTreeMap<&WorkerRef, u32> = workers_of_plan(state).zip(0..).collect();
    let mut copies: BTreeMap<Shard, usize> = BTreeMap::new();
    // One rank's step shows that all have their shards, and that those of standbys are stale.
    let trained = is_training(state, view);
    let mut copy = |member: &Member| -> usize {
        let shard = match trained {
            true => places.get(&member.worker).map(|rank| mesh.shard(*rank)),
            false => view
                .worker(state, &member.worker)
                .and_then(|report| report.sealed.as_ref())
                .filter(|sealed| sealed.position.step().is_some())
                .map(|sealed| sealed.shard),
        };
        let Some(shard) = shard else { return usize::MAX };
        let copies = copies.entry(shard).or_default();
        *copies += 1;
        *copies
    };
    let mut keyed: Vec<(usize, Member)> =
        members.drain(..).map(|member| (copy(&member), member)).collect();
    keyed.sort_by_key(|(copy, _)| *copy);
    members.extend(keyed.into_iter().map(|(_, member)| member));
}

/// Whether the newest generation has committed a step, or has nothing left to
/// compute.
pub(crate) fn is_training(state: &JobState, view: &View) -> bool {
    let generation = state.generation();
    state.plan.as_ref().is_some_and(|plan| {
        plan.members.iter().any(|member| {
            view.worker(state, &member.worker).is_some_and(|report| {
                report.progress.is_some_and(|progress| progress.generation == generation)
            })
        })
    })
}

/// Whether these ranks may train. Standbys count towards `min_nodes`, except for the first mesh of a
/// job that takes its global batch from that mesh.
pub(super) fn can_train(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    let with_standbys = || {
        let training: BTreeSet<&NodeId> = ranks.iter().map(|member| &member.worker.node).collect();
        let counts = |name: &NodeId| training.contains(name) || !is_leaving(state, name);
        let ready = ready(state, view);
        let nodes = exclusion::by_node(state, &ready).filter(|(name, ..)| counts(name));
        state.is_enough(nodes.map(|(_, node, workers)| (node, workers)))
    };
    distinct_nodes(ranks) >= state.spec.min_nodes.max(1) as usize
        || (!ranks.is_empty() && state.micro_batches.is_some() && with_standbys())
}

/// How many nodes the members are on.
pub(super) fn distinct_nodes(members: &[Member]) -> usize {
    let mut names: Vec<&NodeId> = members.iter().map(|member| &member.worker.node).collect();
    names.dedup();
    names.len()
}

pub(super) fn is_leaving(state: &JobState, name: &NodeId) -> bool {
    state.nodes.get(name).is_some_and(|node| node.standing == Standing::Leaving)
        || state.stays_out(name)
}

/// Whether a stopping job has something to save and somebody to save it. That takes
/// fewer nodes than training does: below `min_nodes` what is left saves too.
pub(super) fn can_save(state: &JobState, view: &View) -> bool {
    let ready = ready(state, view);
    state.spec.checkpoints
        && (state.has_trained() || !state.chain.is_empty())
        && mesh(state, ready.len() as u32).is_some()
        && ready.iter().any(|member| view.worker(state, &member.worker).is_some_and(has_state))
}

/// Whether a worker has training state, as far as it says.
fn has_state(report: &WorkerReport) -> bool {
    let answer = report.sealed.as_ref().and_then(|sealed| sealed.position.step());
    report.progress.is_some() || report.resumed.is_some() || answer.is_some()
}

/// Workers that can train now.
pub(super) fn ready(state: &JobState, view: &View) -> Vec<Member> {
    exclusion::eligible(state, view).workers
}

/// The ready workers of all live nodes, before any exclusion.
pub(super) fn ready_workers(state: &JobState, view: &View) -> Vec<Member> {
    let planned = LazyCell::new(|| {
        let mut planned: BTreeMap<&NodeId, Vec<&Member>> = BTreeMap::new();
        for member in state.plan.iter().flat_map(|plan| &plan.members) {
            planned.entry(&member.worker.node).or_default().push(member);
        }
        planned
    });
    let mut ready: Vec<Member> = Vec::new();
    for (name, node, heard) in view.live(state) {
        let Some(heard) = heard else {
            // A leader that has just begun has not heard everybody yet: who trains
            // stays until it is suspected.
            let known = planned.get(name).into_iter().flatten().copied();
            ready.extend(known.filter(|member| state.is_current(&member.worker)).cloned());
            continue;
        };
        for worker in heard.workers() {
            if let (WorkerState::Ready, Some(address)) = (&worker.state, worker.address) {
                let worker_ref = WorkerRef {
                    node: name.clone(),
                    incarnation: node.incarnation,
                    worker: worker.worker,
                };
                ready.push(Member {
                    worker: worker_ref,
                    slot: worker.slot,
                    pid: worker.pid,
                    address,
                });
            }
        }
    }
    ready
}

/// The ranks of the newest plan.
pub(super) fn workers_of_plan(state: &JobState) -> impl Iterator<Item = &WorkerRef> {
    state.plan.iter().flat_map(|plan| &plan.members).map(|member| &member.worker)
}
