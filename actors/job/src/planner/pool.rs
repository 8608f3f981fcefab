//! The workers that a mesh may use, and the nodes that are kept out of it.
//!
//! A detector only names nodes. [`Pool::exclude`] drops them if the other nodes meet its condition.
//! This file has the detectors that apply to every mesh, and `exclusion` those for one that trains.

use std::{
    cell::{LazyCell, OnceCell},
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use job_types::NodeId;

use crate::{
    plan::{Member, WorkerRef},
    planner::{
        holdings,
        layout::mesh,
        mesh::best,
        ranks::{by_node, distinct_nodes, is_leaving},
        view::View,
    },
    report::WorkerState,
    state::{JobState, suspicion::among},
    trust::Trust,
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
    /// When it joined, a mesh of so many ranks ran out of memory on this node (MEM-2).
    OutOfMemory { on: NodeId, ranks: u32 },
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
    let workers = ready_workers(state, view);
    let pool = Pool { workers, exclusions: Vec::new(), ranks: OnceCell::new() };
    pool.exclude(broken_links(view), |_, _| true)
}

/// The [`able`] workers, less those of unstable nodes that are held back.
pub(super) fn eligible(state: &JobState, view: &View) -> Pool {
    let pool = able(state, view);
    let unstable = unstable(state, view, &pool.workers);
    pool.exclude(unstable, |all, rest| all.can_shrink_to(state, view, rest))
}

/// Workers that can train now.
pub(super) fn ready(state: &JobState, view: &View) -> Vec<Member> {
    eligible(state, view).workers
}

/// Whether these ranks may train. Standbys count towards `min_nodes`, except for the first mesh of a
/// job that takes its global batch from that mesh.
pub(super) fn can_train(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    let with_standbys = || {
        let training: BTreeSet<&NodeId> = ranks.iter().map(|member| &member.worker.node).collect();
        let counts = |name: &NodeId| training.contains(name) || !is_leaving(state, name);
        let ready = ready(state, view);
        let nodes = by_node(state, &ready).filter(|(name, ..)| counts(name));
        state.is_enough(nodes.map(|(_, node, workers)| (node, workers)))
    };
    distinct_nodes(ranks) >= state.spec.min_nodes.max(1) as usize
        || (!ranks.is_empty() && state.micro_batches.is_some() && with_standbys())
}

/// Whether a stopping job has something to save and somebody to save it. That takes
/// fewer nodes than training does: below `min_nodes` what is left saves too.
pub(super) fn can_save(state: &JobState, view: &View) -> bool {
    let ready = ready(state, view);
    state.spec.checkpoints
        && (state.has_trained() || !state.chain.is_empty())
        && mesh(state, ready.len() as u32).is_some()
        && ready.iter().any(|member| holdings::of(state, view, &member.worker).has_state())
}

impl Pool {
    /// The ranks of the best mesh, in rank order.
    pub(super) fn ranks(&self, state: &JobState, view: &View) -> &[Member] {
        let with_leavers = false;
        self.ranks.get_or_init(|| best(state, view, self.workers.clone(), with_leavers))
    }

    pub(super) fn reason(&self, name: &NodeId) -> Option<&Reason> {
        let exclusion = self.exclusions.iter().find(|exclusion| exclusion.node == *name)?;
        Some(&exclusion.reason)
    }

    /// Applies the findings of one detector: all of them, or none. `applies` gets the pool with
    /// their nodes, and the one without.
    pub(super) fn exclude(
        self,
        mut found: Vec<Exclusion>,
        applies: impl FnOnce(&Self, &Self) -> bool,
    ) -> Self {
        found.retain(|new| {
            self.workers.binary_search_by(|member| member.worker.node.cmp(&new.node)).is_ok()
        });
        if found.is_empty() {
            return self;
        }
        let nodes: BTreeSet<&NodeId> = found.iter().map(|new| &new.node).collect();
        let mut workers = self.workers.clone();
        workers.retain(|member| !nodes.contains(&member.worker.node));
        let exclusions = [&self.exclusions[..], &found].concat();
        let rest = Self { workers, exclusions, ranks: OnceCell::new() };
        if applies(&self, &rest) { rest } else { self }
    }

    /// The exclusions that `rest` has beyond this pool's.
    pub(super) fn dropped_in<'a>(&self, rest: &'a Self) -> &'a [Exclusion] {
        &rest.exclusions[self.exclusions.len()..]
    }

    /// Whether the job can do without the nodes that `rest` has dropped: enough nodes remain
    /// (LIVE-1), and their mesh loses no state (GRAY-1). A node that only lacks a worker or cannot
    /// write still counts.
    pub(super) fn can_shrink_to(&self, state: &JobState, view: &View, rest: &Self) -> bool {
        let training = by_node(state, &rest.workers);
        let standbys = rest.exclusions.iter().filter_map(|found| match found.reason {
            Reason::Incomplete { ready, .. } | Reason::CannotWrite { ready, .. } => {
                Some((state.nodes.get(&found.node)?, ready))
            }
            _ => None,
        });
        let staying = training.filter(|(name, ..)| !is_leaving(state, name));
        let staying = Vec::from_iter(staying.map(|(_, node, workers)| (node, workers)));
        if staying.len() < state.spec.min_nodes.clamp(1, MIN_TRAINING_NODES) as usize
            || !state.is_enough(staying.into_iter().chain(standbys))
        {
            return false;
        }
        !self.drops_holder(state, rest)
            || state.plan.as_ref().is_some_and(|plan| {
                holdings::hold_throughout(state, view, plan, rest.ranks(state, view))
            })
    }

    /// Whether `rest` has dropped a worker that may hold the newest state.
    pub(super) fn drops_holder(&self, state: &JobState, rest: &Self) -> bool {
        let dropped = BTreeSet::from_iter(self.dropped_in(rest).iter().map(|found| &found.node));
        let held_state = among(state.holders());
        let mut workers = self.workers.iter().map(|member| &member.worker);
        workers.any(|worker| dropped.contains(&worker.node) && held_state(worker))
    }
}

/// The ready workers of all live nodes, before any exclusion.
fn ready_workers(state: &JobState, view: &View) -> Vec<Member> {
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
        let is_joiner = !holds_state && !is_leaving(state, name);
        is_joiner
            .then(|| Exclusion { node: name.clone(), reason: Reason::Unstable { stays, pause } })
    };
    view.trust.iter().filter_map(exclusion).collect()
}

impl Reason {
    pub(super) fn is_about_speed(&self) -> bool {
        matches!(self, Self::Straggler { .. } | Self::SlowLink { .. } | Self::Incomplete { .. })
    }

    /// Whether nothing speaks against the node's ready workers.
    pub(super) fn is_healthy(&self) -> bool {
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
            Self::OutOfMemory { .. } => "out_of_memory",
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
            Self::OutOfMemory { on, ranks } => {
                write!(f, "is left out, because a mesh of {ranks} ranks ran out of memory on {on}")
            }
        }
    }
}
