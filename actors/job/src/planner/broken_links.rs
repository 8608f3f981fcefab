//! Chooses the nodes to evict when tensor connections break between live nodes (LS-2, LINK-1).

use std::collections::BTreeSet;

use job_types::NodeId;

use crate::{
    links,
    plan::{Plan, WorkerRef},
    planner::view::View,
    probe::Diagnosis,
    state::JobState,
    trust::Trust,
};

/// One worker of each node to evict, and the reason for that.
pub(super) fn culprits(
    state: &JobState,
    view: &View,
    plan: &Plan,
    diagnosis: Option<&Diagnosis>,
) -> (Vec<WorkerRef>, String) {
    let proven = diagnosis.filter(|diagnosis| !diagnosis.broken.is_empty());
    let why = match (proven, state.failures_in_a_row) {
        (Some(diagnosis), _) => format!("{}: {}", links::BROKEN, diagnosis.why),
        (None, times @ MAX_LINK_FAILURES..) => {
            format!("{} in {times} generations in a row", links::BROKEN)
        }
        _ => format!("{} again", links::BROKEN),
    };
    (worst_linked(state, view, plan, proven), why)
}

/// Failures in a row after which one end of a broken link is evicted. The first may be transient.
const MAX_LINK_FAILURES: u32 = 2;

/// LS-2: picks one end of each connection that a rank reports as broken. It prefers the ranks with
/// the most broken connections, then one on probation, then the higher one. Links that a diagnosis
/// has `proven` broken need no second failure (LINK-1).
fn worst_linked(
    state: &JobState,
    view: &View,
    plan: &Plan,
    proven: Option<&Diagnosis>,
) -> Vec<WorkerRef> {
    let mut broken: BTreeSet<(usize, usize)> = BTreeSet::new();
    for (rank, member) in plan.members.iter().enumerate() {
        let accused = view.worker(state, &member.worker).and_then(|report| report.accuses);
        if let Some((generation, peer)) = accused
            && generation == plan.generation
        {
            let peer = peer as usize;
            if peer < plan.members.len() && peer != rank {
                broken.insert((rank.min(peer), rank.max(peer)));
            }
        }
    }
    let on_probation =
        |rank: usize| view.trust.get(&plan.members[rank].worker.node) == Some(&Trust::OnProbation);
    if let Some(diagnosis) = proven {
        let rank =
            |node: &NodeId| plan.members.iter().position(|member| member.worker.node == *node);
        broken = diagnosis.broken.iter().filter_map(|[a, b]| rank(a).zip(rank(b))).collect();
    } else if state.failures_in_a_row < MAX_LINK_FAILURES {
        broken.retain(|(a, b)| on_probation(*a) || on_probation(*b));
    }
    let mut worst: Vec<WorkerRef> = Vec::new();
    for rank in links::cover(broken, on_probation) {
        let worker = &plan.members[rank].worker;
        // The workers of a node go together.
        if worst.iter().all(|gone| gone.node != worker.node) {
            worst.push(worker.clone());
        }
    }
    worst
}
