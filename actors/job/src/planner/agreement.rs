//! What has to be equal on all nodes that train together (CG): the dataset, or
//! DATA-1 is lost, and the arithmetic, or TRAJ-1 is, without a word. The group
//! records what most members of its first mesh have; whoever has another one is
//! turned away before it takes part.
//!
//! When a job is restarted and no node computes the recorded canary digest any more (a new
//! release, other hardware), the digest is chosen again. The dataset never changes.

use std::{cell::LazyCell, collections::BTreeMap};

use crate::{
    failure::FailureKind,
    plan::Member,
    planner::{Limits, health, view::View},
    report::{Digests, SCRIPT_FAILED, WorkerReport, WorkerState},
    state::{JobState, hex},
    vocabulary::Command,
};

/// Nodes that do not fit.
pub(super) fn decide(state: &JobState, view: &View) -> Vec<Command> {
    let Some(common) = &state.digests else { return Vec::new() };
    let refusals = misfits(state, view, common, || is_binding(state, view));
    match no_node_agrees(state, view, &refusals) {
        Some(failure) => vec![failure],
        None => refusals,
    }
}

/// BLAME-1: fails a new job if all its nodes would be refused for their canary digest. The recorded
/// digest is that of one of their workers, so even the workers of one machine differ.
fn no_node_agrees(state: &JobState, view: &View, refusals: &[Command]) -> Option<Command> {
    if state.has_run() || refusals.len() < 2 || !view.settings.is_script() {
        return None;
    }
    let differs = |command: &&Command| {
        matches!(command, Command::Refuse { kind: FailureKind::CanaryMismatch, .. })
    };
    let heard = view.live(state).filter_map(|(_, _, heard)| heard);
    let nodes = heard.filter(|heard| ready_digests(heard.workers()).next().is_some()).count();
    if refusals.iter().filter(differs).count() < nodes {
        return None;
    }
    let why = format!(
        "{SCRIPT_FAILED}: its workers compute different results for one micro-batch, even those \
         of one node. Unless its initial weights differ between processes, the likely cause is {}",
        health::SCRIPT_KERNELS
    );
    Some(Command::Fail { why, final_: true, at: view.clock, kind: FailureKind::Script })
}

/// What has to happen before a mesh can be planned.
pub(super) enum Canary {
    /// Nothing: the recorded digest holds.
    Unchanged,
    /// A node that has not reported yet may still compute the recorded digest.
    Undecided,
    /// The nodes disagree on the new digest; the minority is refused.
    Split(Vec<Command>),
    /// All nodes compute this new digest; the text tells the user.
    Changed(Digests, String),
}

/// Compares the canary digests of a mesh with the recorded one.
pub(super) fn canary(state: &JobState, view: &View, limits: &Limits, members: &[Member]) -> Canary {
    let Some(old) = state.digests.filter(|_| !is_binding(state, view)) else {
        return Canary::Unchanged;
    };
    let Some(new) = majority(state, view, members) else { return Canary::Unchanged };
    let starting = view.live(state).any(|(_, _, heard)| {
        heard.is_none_or(|heard| ready_digests(heard.workers()).next().is_none())
    });
    let patient = view.now.saturating_sub(view.quiet_since) < limits.step;
    if (starting && patient) || !state.is_restarted() {
        return Canary::Undecided;
    }
    let refusals = misfits(state, view, &new, || true);
    if !refusals.is_empty() {
        return Canary::Split(refusals);
    }
    let note = format!(
        "note: all nodes now compute the canary digest {:.12} instead of {:.12} (another release \
         or other hardware), so results may differ in rounding from an uninterrupted run",
        hex(&new.arithmetic),
        hex(&old.arithmetic)
    );
    Canary::Changed(new, note)
}

/// Whether nodes are held to the recorded canary digest: a worker still computes it, or an
/// agent that trained with it still runs.
fn is_binding(state: &JobState, view: &View) -> bool {
    let heard = view.live(state).filter_map(|(_, _, heard)| heard);
    let mut workers = heard.flat_map(|heard| heard.workers());
    !state.spec.exact
        || !state.has_run()
        || workers.any(|worker| worker.digests == state.digests)
        || state.latest_workers().any(|worker| {
            let boot = view.heard.get(&worker.node).map(|heard| heard.heartbeat.boot);
            state.current(worker).is_some_and(|node| Some(node.boot) == boot)
        })
}

/// Refuses or tolerates the nodes that differ from `common`; for their canary digest only if
/// that is `binding`.
fn misfits(
    state: &JobState,
    view: &View,
    common: &Digests,
    binding: impl FnOnce() -> bool,
) -> Vec<Command> {
    let binding = LazyCell::new(binding);
    let mut commands = Vec::new();
    for (name, node, heard) in view.live(state) {
        let digests = heard.into_iter().flat_map(|heard| ready_digests(heard.workers()));
        let mut differences = digests.filter_map(|own| difference(&own, common));
        let Some((what, mine, theirs)) =
            differences.find(|(what, ..)| *what == What::Dataset || *binding)
        else {
            continue;
        };
        let (node_id, incarnation, at) = (name.clone(), node.incarnation, view.clock);
        let (mine, theirs) = (hex(&mine), hex(&theirs));
        let cause = match what {
            What::Dataset => format!(
                "its dataset has the digest {mine}, the job's has {theirs}: give it the same \
                 token files (training.dataset_path)"
            ),
            What::Arithmetic if view.settings.is_script() => format!(
                "the canary step gives the digest {mine} there and {theirs} on the nodes of this \
                 job: its script, package versions, thread count, initial weights or hardware differ"
            ),
            What::Arithmetic => format!(
                "the canary step gives the digest {mine} there and {theirs} on the nodes \
                 of this job: its CPU, GPU or libtorch is of another kind, or only one side uses the \
                 fused GPU kernels (elastic.fused_kernels), and elastic.reduction = \"ordered\" needs \
                 bitwise equal results on all nodes"
            ),
        };
        if what == What::Arithmetic && !state.spec.exact {
            commands.push(Command::Tolerate { node: node_id, incarnation, cause, at });
        } else {
            let kind = match what {
                What::Dataset => FailureKind::Other,
                What::Arithmetic => FailureKind::CanaryMismatch,
            };
            commands.push(Command::Refuse { node: node_id, incarnation, cause, at, kind });
        }
    }
    commands
}

/// What most members of the first mesh have, of equally many the lowest rank's;
/// none when the group has it recorded, or nobody said.
pub(super) fn common(state: &JobState, view: &View, members: &[Member]) -> Option<Digests> {
    if state.digests.is_some() {
        return None;
    }
    majority(state, view, members)
}

fn majority(state: &JobState, view: &View, members: &[Member]) -> Option<Digests> {
    let mut counts: BTreeMap<Digests, usize> = BTreeMap::new();
    let of = |member: &Member| view.worker(state, &member.worker)?.digests;
    let all: Vec<Digests> = members.iter().filter_map(of).collect();
    for digests in &all {
        *counts.entry(*digests).or_default() += 1;
    }
    let most = counts.values().max().copied()?;
    all.into_iter().find(|digests| counts[digests] == most)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum What {
    Dataset,
    Arithmetic,
}

fn difference(own: &Digests, common: &Digests) -> Option<(What, [u8; 32], [u8; 32])> {
    if own.dataset != common.dataset {
        Some((What::Dataset, own.dataset, common.dataset))
    } else if own.arithmetic != common.arithmetic {
        Some((What::Arithmetic, own.arithmetic, common.arithmetic))
    } else {
        None
    }
}

fn ready_digests(workers: &[WorkerReport]) -> impl Iterator<Item = Digests> {
    let ready = workers.iter().filter(|worker| worker.state == WorkerState::Ready);
    ready.filter_map(|worker| worker.digests)
}
