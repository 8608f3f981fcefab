//! Which saves can still commit. Their warned nodes stay (STOP-5), and all other writes are
//! cancelled (SAVE-1). Also, how the save stands for which a generation was planned.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Generation, NodeId, Step,
    plan::{Plan, Purpose},
    planner::{checkpoints, ranks::workers_of_plan, view::View},
    report::WorkerState,
    unstable::{JobState, SaveKey},
};

/// The nodes with a part in a save that can commit. The leader forgets the shards of a node that
/// has left, so a node is needed until the commit.
pub(super) fn needed_nodes<'a>(state: &'a JobState, view: &'a View) -> BTreeSet<&'a NodeId> {
    let saves = Saves::new(state, view);
    let viable = saves.parts.iter().filter(|(save, _)| saves.can_commit(state, save));
    viable.flat_map(|(_, parts)| parts.nodes.values().copied()).collect()
}

/// The running writes of saves that can no longer commit.
pub(crate) fn doomed<'a>(state: &JobState, view: &'a View) -> BTreeSet<(&'a NodeId, SaveKey)> {
    let mut running = BTreeSet::new();
    for (name, beat) in view.heartbeats() {
        let uploads = beat.uploads.iter().filter(|(_, upload)| upload.is_running);
        running.extend(uploads.map(|(_, upload)| (name, upload.save)));
    }
    if !running.is_empty() {
        let saves = Saves::new(state, view);
        running.retain(|(_, save)| !saves.can_commit(state, save));
    }
    running
}

#[derive(Default)]
struct Saves<'a> {
    parts: BTreeMap<SaveKey, Parts<'a>>,
    failed: BTreeSet<SaveKey>,
    /// A worker that is still in a generation may yet begin or repeat its part of a save.
    open_generations: BTreeSet<Generation>,
    has_unheard_nodes: bool,
}

/// The shards of a save that are stored or being written, by rank.
#[derive(Default)]
struct Parts<'a> {
    ranks: u32,
    nodes: BTreeMap<u32, &'a NodeId>,
}

impl<'a> Saves<'a> {
    fn new(state: &'a JobState, view: &'a View) -> Self {
        let mut saves = Self::default();
        let planned = BTreeSet::from_iter(workers_of_plan(state).map(|rank| &rank.node));
        for (name, _, heard) in view.live(state) {
            saves.has_unheard_nodes |= heard.is_none();
            let Some(heard) = heard else { continue };
            // STORE-2: the job does not wait for a node that it has left out for its storage.
            let counts = state.is_writer(name) || planned.contains(name);
            for worker in heard.workers() {
                for it in &worker.saved {
                    saves.add((it.step, it.era, it.generation), it.rank, it.ranks, name);
                }
                let failed = worker.save_failed.iter();
                saves.failed.extend(failed.map(|it| (it.step, it.era, it.generation)));
                if worker.state != WorkerState::Ready || !counts {
                    continue;
                }
                saves.open_generations.extend(worker.sealed.as_ref().map(|it| it.generation));
                for (id, upload) in &heard.heartbeat.uploads {
                    if *id == worker.worker && upload.is_running {
                        saves.add(upload.save, upload.rank, upload.ranks, name);
                    }
                }
            }
        }
        saves
    }

    fn add(&mut self, save: SaveKey, rank: u32, ranks: u32, node: &'a NodeId) {
        let parts = self.parts.entry(save).or_default();
        parts.ranks = ranks;
        parts.nodes.insert(rank, node);
    }

    fn can_commit(&self, state: &JobState, save @ &(step, era, generation): &SaveKey) -> bool {
        if self.failed.contains(save) || state.checkpoints.keys().next_back() >= Some(&step) {
            return false;
        }
        // A silent rank may return, until a newer plan goes on without it.
        if (era, generation) >= (state.era, state.generation()) {
            return true;
        }
        let may_complete = self.has_unheard_nodes
            || self.open_generations.contains(&generation)
            || self.parts.get(save).is_some_and(|parts| parts.nodes.len() == parts.ranks as usize);
        may_complete && era == state.era && state.is_official(era, generation, step)
    }
}

/// The progress of the save that a generation was planned for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Save<'a> {
    Pending,
    /// Committed, or there is nothing to save.
    Done,
    Failed(Step, &'a str),
}

/// The progress of the newest plan's save. `None` if the plan is to train, or is empty.
pub(super) fn planned_save<'a>(state: &JobState, view: &'a View) -> Option<Save<'a>> {
    let saves = |plan: &&Plan| plan.purpose == Purpose::SaveAndStop && !plan.members.is_empty();
    let plan = state.plan.as_ref().filter(saves)?;
    let Some(seal) = &state.seal else { return Some(Save::Pending) };
    let step = seal.restore.step();
    if !state.spec.checkpoints || step == Step(0) || state.checkpoints.contains_key(&step) {
        return Some(Save::Done);
    }
    let mut failures = checkpoints::failed(view).into_iter();
    let unwritten = failures.find(|failed| failed.generation == plan.generation);
    let unusable = view.verified.get(&step).and_then(|found| found.as_ref().err());
    let why = unwritten.map(|failed| &failed.why).or(unusable);
    Some(why.map_or(Save::Pending, |why| Save::Failed(step, why)))
}
