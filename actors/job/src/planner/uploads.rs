//! Which saves can still commit. Their leaving nodes stay (STOP-5), and all other writes are
//! cancelled (SAVE-1). Also, how the save stands for which a generation was planned.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Generation, NodeId, Step};

use crate::{
    deadlines::PlannerDeadline,
    plan::{Plan, Purpose},
    planner::{
        Limits, checkpoints, holdings, progress,
        ranks::{is_leaving, workers_of_plan},
        view::View,
    },
    report::WorkerState,
    state::JobState,
    vocabulary::{SaveKey, UploadPace},
};

/// By this factor a save may take longer than the pace of an earlier one promises.
const CAUTION: f64 = 1.25;
/// An upload with less than this percentage left is worth more than the time that it still takes.
const NEARLY_WRITTEN: u32 = 10;

/// The nodes with a part in a save that can commit. The leader forgets the shards of a node that
/// has left, so a node is needed until the commit.
pub(super) fn needed_nodes<'a>(
    state: &'a JobState,
    view: &'a View,
    limits: &Limits,
) -> BTreeSet<&'a NodeId> {
    let saves = Saves::new(state, view);
    let paces = paces(view);
    // Without a deadline, nothing else would end the wait for a save that stands still.
    let has_deadline = |name| view.heartbeat(name).is_some_and(|beat| beat.time_left.is_some());
    let mut needed = BTreeSet::new();
    for (save, parts) in saves.parts.iter().filter(|(save, _)| saves.can_commit(state, save)) {
        let stall = PlannerDeadline::UploadStall.of(limits);
        let advances = paces.get(save).is_some_and(|pace| pace.idle < stall);
        needed.extend(parts.nodes.values().filter(|name| advances || has_deadline(name)));
    }
    needed
}

/// The pace of each save that ranks have begun, and that is not committed.
fn paces(view: &View) -> BTreeMap<SaveKey, UploadPace> {
    UploadPace::of_saves(view.heartbeats().flat_map(|(_, beat)| &beat.upload_paces))
}

/// The running writes of saves that can no longer commit, or that the last save replaces.
pub(crate) fn doomed<'a>(state: &JobState, view: &'a View) -> BTreeSet<(&'a NodeId, SaveKey)> {
    let mut running = BTreeSet::new();
    for (name, beat) in view.heartbeats() {
        let uploads = beat.uploads.iter().filter(|(_, upload)| upload.is_running);
        running.extend(uploads.map(|(_, upload)| (name, upload.save)));
    }
    if !running.is_empty() {
        let saves = Saves::new(state, view);
        let replaced = replaced_by_last_save(state, view, &saves);
        running.retain(|(_, save)| !saves.can_commit(state, save) || replaced == Some(*save));
    }
    running
}

/// STOP-3: a rank writes one snapshot at a time. This finds an older upload that holds up a save
/// before a deadline, if that save can arrive in time, and might not after the wait.
fn replaced_by_last_save(state: &JobState, view: &View, saves: &Saves) -> Option<SaveKey> {
    let is_waiting = state.sealed_to_save
        && progress::has_restored(state, view)
        && planned_save(state, view) == Some(Save::Pending);
    if !is_waiting {
        return None;
    }
    let beats = state.sealed_members.iter().filter_map(|worker| view.heartbeat(&worker.node));
    let left = beats.filter_map(|beat| beat.time_left).min()?.as_secs_f64();
    let (save, pace) = paces(view).into_iter().rfind(|((step, ..), _)| *step < state.committed)?;
    let length = pace.length?.as_secs_f64();
    let wait = length * f64::from(pace.unwritten) / 100.0;
    // Fewer ranks take longer. More may be no faster, since they share their links and the bucket.
    let shrinkage = f64::from(saves.parts.get(&save)?.ranks) / state.sealed_members.len() as f64;
    // If a node stays, a handover to it takes half of each link.
    let all_leave = state.live_nodes().all(|(name, _)| is_leaving(state, name));
    let may_hand_over = !all_leave && holdings::can_hand_over(state, view);
    let own = length * shrinkage.max(1.0) * if may_hand_over { 2.0 } else { 1.0 };
    let is_late = pace.unwritten >= NEARLY_WRITTEN && (wait + own) * CAUTION > left;
    (is_late && own * CAUTION < left).then_some(save)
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
