//! Which nodes are kept out of the mesh, and why.
//!
//! Detectors such as [`slow`] only name nodes. [`Pool::exclude`] decides: a mandatory exclusion
//! always applies, any other only if the job [can do without](Pool::can_shrink_to) those nodes.
//!
//! A bad host differs in one way. It is worth a transfer or a save to get its shards off it, so it
//! stays in the pool and is drained like a node that leaves ([`JobState::stays_out`]).

use std::{
    cell::{LazyCell, OnceCell},
    collections::BTreeSet,
    fmt,
    time::Duration,
};

use crate::{
    NodeId,
    plan::Member,
    planner::{
        handover, health::is_suspect, layout, mesh, step_time::step_time, view::View, writers,
    },
    state::suspicion::among,
    trust::Trust,
    unstable::{JobState, Node},
};

/// Standbys count towards `min_nodes`, but the state must survive the loss of a node that trains.
const MIN_TRAINING_NODES: u32 = 2;

/// A node that a detector wants out of the mesh.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Exclusion {
    pub(super) node: NodeId,
    pub(super) reason: Reason,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reason {
    /// Its tensor connections broke (LINK-1).
    BrokenLinks,
    /// It keeps being lost soon after it joins (LS-2).
    Unstable { stays: u32, pause: Duration },
    /// It is new, and a storm of preemptions has kept the job from training.
    Unproven,
    /// A worker needs this percentage of the median compute time (SLOW-1).
    Straggler { percent: u32 },
    /// All its links carry only so many bytes per second (SLOW-1).
    SlowLink { rate: f64 },
    /// It lacks a worker, so that replicas may no longer align with nodes.
    Incomplete { ready: u32, slots: u32 },
    /// It cannot write to the checkpoint folder (STORE-2).
    CannotWrite { ready: u32, why: String },
}

/// When a proposed exclusion is applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Always,
    /// The other nodes can train, even if they are fewer than `min_nodes`.
    IfOthersTrain,
    /// The job can do without the node.
    IfPossible,
    /// The job can do without the node, and its steps are then faster.
    IfFaster,
}

/// The workers that a mesh may use.
pub(super) struct Pool {
    /// In the order of their nodes.
    pub(super) workers: Vec<Member>,
    pub(super) exclusions: Vec<Exclusion>,
    /// The best mesh of the workers, which is costly to find.
    ranks: OnceCell<Vec<Member>>,
}

/// The ready workers, less those that a mesh cannot use at all.
pub(super) fn able(state: &JobState, view: &View) -> Pool {
    let workers = mesh::ready_workers(state, view);
    let pool = Pool { workers, exclusions: Vec::new(), ranks: OnceCell::new() };
    pool.exclude(state, view, broken_links(view))
}

/// The [`able`] workers, less those of unstable nodes that are held back.
pub(super) fn eligible(state: &JobState, view: &View) -> Pool {
    let pool = able(state, view);
    let unstable = unstable(state, view, &pool.workers);
    pool.exclude(state, view, unstable)
}

/// The [`eligible`] workers, less those of non-writers and of slow, unproven or incomplete nodes.
pub(super) fn fastest(state: &JobState, view: &View) -> Pool {
    let pool =
        eligible(state, view).exclude_non_writers(state, view).exclude(state, view, slow(view));
    let unproven = unproven(state, view, &pool.workers);
    let pool = pool.exclude(state, view, unproven);
    let incomplete = incomplete(state, view, &pool.workers);
    // Try to drop the incomplete standbys, then the incomplete members, and then both together.
    let (members, others) =
        incomplete.iter().cloned().partition(|found| trains(state, &found.node));
    [others, members, incomplete]
        .into_iter()
        .fold(pool, |pool, found| pool.exclude(state, view, found))
}

impl Pool {
    /// The ranks of the best mesh, in rank order.
    pub(super) fn ranks(&self, state: &JobState, view: &View) -> &[Member] {
        let with_leavers = false;
        self.ranks.get_or_init(|| mesh::best(state, view, self.workers.clone(), with_leavers))
    }

    pub(super) fn reason(&self, name: &NodeId) -> Option<&Reason> {
        let exclusion = self.exclusions.iter().find(|exclusion| exclusion.node == *name)?;
        Some(&exclusion.reason)
    }

    /// Drops the nodes that cannot write. If some must stay, drops them one at a time until the
    /// mesh has room for a writer, to which the rest can hand over.
    fn exclude_non_writers(self, state: &JobState, view: &View) -> Self {
        let mut found = non_writers(state, &self.workers);
        if found.is_empty() {
            return self;
        }
        // If only one node can write, a non-writer may stay to hold its peer copies.
        let partner = writers::partner(state, view, &self.workers);
        found.retain(|exclusion| Some(&exclusion.node) != partner.as_ref());
        let mut pool = self.exclude(state, view, found.clone());
        for one in found {
            if !writers::has_writer(state, &pool.workers)
                || writers::has_writer(state, pool.ranks(state, view))
            {
                break;
            }
            pool = pool.exclude(state, view, vec![one]);
        }
        pool
    }

    /// Applies the findings of one detector: all of them, or none.
    fn exclude(self, state: &JobState, view: &View, mut found: Vec<Exclusion>) -> Self {
        found.retain(|new| {
            self.workers.binary_search_by(|member| member.worker.node.cmp(&new.node)).is_ok()
        });
        let Some(condition) = found.iter().map(|new| new.reason.condition()).max() else {
            return self;
        };
        let nodes: BTreeSet<&NodeId> = found.iter().map(|new| &new.node).collect();
        let mut workers = self.workers.clone();
        workers.retain(|member| !nodes.contains(&member.worker.node));
        let exclusions = [&self.exclusions[..], &found].concat();
        let rest = Self { workers, exclusions, ranks: OnceCell::new() };
        let applies = match condition {
            Condition::Always => true,
            Condition::IfOthersTrain => writers::can_train(state, view, rest.ranks(state, view)),
            Condition::IfPossible => self.can_shrink_to(state, view, &rest, &nodes),
            Condition::IfFaster => {
                self.can_shrink_to(state, view, &rest, &nodes)
                    && self.is_slower_than(state, view, &rest, &found)
            }
        };
        if applies { rest } else { self }
    }

    /// Whether the job can do without the nodes that `rest` has `dropped`: enough nodes remain
    /// (LIVE-1), and their mesh loses no state (GRAY-1). A node that only lacks a worker or cannot
    /// write still counts.
    fn can_shrink_to(
        &self,
        state: &JobState,
        view: &View,
        rest: &Self,
        dropped: &BTreeSet<&NodeId>,
    ) -> bool {
        let training = by_node(state, &rest.workers);
        let standbys = rest.exclusions.iter().filter_map(|found| match found.reason {
            Reason::Incomplete { ready, .. } | Reason::CannotWrite { ready, .. } => {
                Some((state.nodes.get(&found.node)?, ready))
            }
            _ => None,
        });
        let staying = training.filter(|(name, ..)| !mesh::is_leaving(state, name));
        let staying = Vec::from_iter(staying.map(|(_, node, workers)| (node, workers)));
        if staying.len() < state.spec.min_nodes.clamp(1, MIN_TRAINING_NODES) as usize
            || !state.is_enough(staying.into_iter().chain(standbys))
        {
            return false;
        }
        let held_state = among(state.holders());
        let drops_holder = self
            .workers
            .iter()
            .any(|member| dropped.contains(&member.worker.node) && held_state(&member.worker));
        !drops_holder
            || state.plan.as_ref().is_some_and(|plan| {
                handover::hold_every_shard(state, view, plan, rest.ranks(state, view))
            })
    }

    fn is_slower_than(
        &self,
        state: &JobState,
        view: &View,
        rest: &Self,
        found: &[Exclusion],
    ) -> bool {
        let with = self.ranks(state, view);
        let without = rest.ranks(state, view);
        if with == without {
            return true;
        }
        // Dropping a healthy node from an intact mesh must save a margin. Unlike a straggler, it
        // has no backoff that would keep a wrong estimate from moving it in and out.
        let is_ready = among(self.workers.iter().map(|member| &member.worker));
        let breaks_up_mesh = mesh::workers_of_plan(state).all(is_ready)
            && found.iter().any(|new| new.reason.is_healthy() && trains(state, &new.node));
        let margin = if breaks_up_mesh { layout::MIN_SAVING } else { 0.0 };
        match (step_time(state, view, with), step_time(state, view, without)) {
            (Some(with), Some(without)) => without < (1.0 - margin) * with,
            _ => false,
        }
    }
}

/// Each node of `workers`, which are grouped by node, with its number of workers.
pub(super) fn by_node<'a>(
    state: &'a JobState,
    workers: &'a [Member],
) -> impl Iterator<Item = (&'a NodeId, &'a Node, u32)> {
    workers.chunk_by(|a, b| a.worker.node == b.worker.node).filter_map(|workers| {
        let name = &workers.first()?.worker.node;
        Some((name, state.nodes.get(name)?, workers.len() as u32))
    })
}

fn trains(state: &JobState, name: &NodeId) -> bool {
    mesh::workers_of_plan(state).any(|worker| worker.node == *name)
}

fn broken_links(view: &View) -> Vec<Exclusion> {
    let apart = view.trust.iter().filter(|(_, trust)| **trust == Trust::Apart);
    apart.map(|(name, _)| Exclusion { node: name.clone(), reason: Reason::BrokenLinks }).collect()
}

/// An unstable node is kept from joining. Once it holds state, dropping it would only add a pause.
fn unstable(state: &JobState, view: &View, workers: &[Member]) -> Vec<Exclusion> {
    let held_state = LazyCell::new(|| among(state.holders()));
    let exclusion = |(name, trust): (&NodeId, &Trust)| {
        let Trust::HeldBack { stays, pause } = *trust else { return None };
        let holds_state =
            workers.iter().any(|member| member.worker.node == *name && held_state(&member.worker));
        let is_joiner = !holds_state && !mesh::is_leaving(state, name);
        is_joiner
            .then(|| Exclusion { node: name.clone(), reason: Reason::Unstable { stays, pause } })
    };
    view.trust.iter().filter_map(exclusion).collect()
}

/// In a storm of preemptions, each further node is a further way to lose the mesh. The newest nodes
/// stand by, but at most half of all, because a smaller mesh also has longer steps.
fn unproven(state: &JobState, view: &View, workers: &[Member]) -> Vec<Exclusion> {
    let Some(probation) = state.incidents.totals.churn.probation(view.clock) else {
        return Vec::new();
    };
    let ranks = state.holders().chain(mesh::workers_of_plan(state));
    let members: BTreeSet<&NodeId> = ranks.map(|worker| &worker.node).collect();
    let mut nodes = Vec::from_iter(by_node(state, workers));
    nodes.retain(|(name, ..)| !mesh::is_leaving(state, name));
    let spare = nodes.len().saturating_sub(state.spec.min_nodes as usize).min(nodes.len() / 2);
    let age = |name| view.heard.get(name).map(|heard| view.now.saturating_sub(heard.first_heard));
    nodes.retain(|(name, ..)| !members.contains(name) && age(*name) < Some(probation));
    nodes.sort_by_key(|(_, node, _)| node.incarnation);
    let newest = nodes.into_iter().rev().take(spare);
    newest.map(|(name, ..)| Exclusion { node: name.clone(), reason: Reason::Unproven }).collect()
}

fn non_writers(state: &JobState, workers: &[Member]) -> Vec<Exclusion> {
    if state.non_writers().is_empty() {
        return Vec::new();
    }
    let exclusion = |(name, _, ready): (&NodeId, &Node, u32)| {
        let why = state.non_writers().get(name)?.clone();
        Some(Exclusion { node: name.clone(), reason: Reason::CannotWrite { ready, why } })
    };
    by_node(state, workers).filter_map(exclusion).collect()
}

/// The nodes with a worker that asks to be replaced, or with a slow link.
fn slow(view: &View) -> Vec<Exclusion> {
    let stragglers = view.heartbeats().filter_map(|(name, beat)| {
        let percent = beat.health.iter().filter_map(|(_, health)| health.slowdown).max()?;
        Some((name, Reason::Straggler { percent }))
    });
    let links = view.pricing.slow_links().map(|(name, rate)| (name, Reason::SlowLink { rate }));
    stragglers.chain(links).map(|(name, reason)| Exclusion { node: name.clone(), reason }).collect()
}

/// Losing one GPU must not make a step slower than losing its whole node.
fn incomplete(state: &JobState, view: &View, workers: &[Member]) -> Vec<Exclusion> {
    let exclusion = |(name, node, ready): (&NodeId, &Node, u32)| {
        let reason = Reason::Incomplete { ready, slots: node.slots };
        let is_incomplete = ready < node.slots && !mesh::is_leaving(state, name);
        is_incomplete.then(|| Exclusion { node: name.clone(), reason })
    };
    let found: Vec<Exclusion> = by_node(state, workers).filter_map(exclusion).collect();
    // SDC-1: any rank may be needed to outvote a faulty node.
    let needs_all = || {
        view.corruption(state).is_some()
            || state.live_nodes().any(|(name, _)| is_suspect(state, name))
    };
    if found.is_empty() || needs_all() { Vec::new() } else { found }
}

impl Reason {
    fn condition(&self) -> Condition {
        match self {
            Self::BrokenLinks => Condition::Always,
            Self::CannotWrite { .. } => Condition::IfOthersTrain,
            Self::Unstable { .. } | Self::Unproven => Condition::IfPossible,
            Self::Straggler { .. } | Self::SlowLink { .. } | Self::Incomplete { .. } => {
                Condition::IfFaster
            }
        }
    }

    pub(super) fn is_about_speed(&self) -> bool {
        self.condition() == Condition::IfFaster
    }

    /// Whether nothing speaks against the node's ready workers.
    fn is_healthy(&self) -> bool {
        matches!(self, Self::Incomplete { .. })
    }

    /// Its name in `elastic status --json`.
    pub(super) fn cause(&self) -> &'static str {
        match self {
            Self::BrokenLinks => "broken_links",
            Self::Unstable { .. } | Self::Unproven => "held_back",
            Self::Straggler { .. } => "straggler",
            Self::SlowLink { .. } => "slow_link",
            Self::Incomplete { .. } => "incomplete",
            Self::CannotWrite { .. } => "cannot_write",
        }
    }
}

/// Completes a sentence whose subject is the node.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BrokenLinks => f.write_str("has broken tensor links, and is tried again later"),
            Self::Unstable { stays, pause } => write!(
                f,
                "was lost soon after joining {stays} times, and is held back for {:.0} s",
                pause.as_secs_f64()
            ),
            Self::Unproven => f.write_str("is new, and is held back after a storm of preemptions"),
            Self::Straggler { percent } => {
                write!(f, "is slow ({percent} % of the median compute time)")
            }
            Self::SlowLink { rate } => {
                write!(f, "has a slow network link ({:.2} Gbit/s)", rate * 8e-9)
            }
            Self::Incomplete { ready, slots } => {
                write!(f, "has only {ready} of {slots} workers, and steps are faster without it")
            }
            Self::CannotWrite { why, .. } => write!(f, "cannot write checkpoints: {why}"),
        }
    }
}
