//! Who holds which step and which shards: one [`Holding`] for each worker, and what groups of
//! workers hold between them.
//!
//! | Question about some workers | Function |
//! |---|---|
//! | Are this one's shards those of the newest step? | [`is_current`] |
//! | Do they hold the newest step at this moment? | [`hold_now`] |
//! | Would they, if the running transfer were aborted? | [`hold_if_aborted`] |
//! | Do they both then and after the transfer, so that the others may go? | [`hold_throughout`] |
//! | Which step would a seal restore from their answers to a plan? | [`super::donors`] |

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Generation, Step, shard::Shard};

use crate::{
    plan::{Member, Plan, Purpose, Restore, WorkerRef},
    planner::{progress, view::View},
    report::{Position, Sealed},
    state::JobState,
};

/// A row of the table. A worker that the leader has not heard holds nothing.
#[derive(Clone, Copy, Default)]
pub(super) struct Holding<'a> {
    /// What it held when it last stopped for a plan. A member has moved on since, once it restores.
    pub(super) answer: Option<&'a Sealed>,
    /// The shards that it holds now: its own, peer copies, and those of an unfinished transfer.
    pub(super) shards: &'a [Shard],
    /// The latest generation in which its peer copies were all in place.
    copied_in: Option<Generation>,
    /// The latest generation in which it made a step.
    trained_in: Option<Generation>,
    /// The latest generation in which it restored.
    restored_in: Option<Generation>,
}

/// Rows are read on demand, since most decisions need only a few among thousands.
pub(super) fn of<'a>(state: &JobState, view: &'a View, worker: &WorkerRef) -> Holding<'a> {
    let Some((report, health)) = view.worker_and_health(state, worker) else {
        return Holding::default();
    };
    Holding {
        answer: report.sealed.as_ref(),
        shards: health.map_or(&[], |health| &health.shards),
        copied_in: health.and_then(|health| health.protection).map(|(generation, _)| generation),
        trained_in: report.progress.map(|progress| progress.generation),
        restored_in: report.resumed.map(|timing| timing.generation),
    }
}

impl<'a> Holding<'a> {
    /// Its answer, if it has stopped for the plan of this generation.
    pub(super) fn answer_to(&self, generation: Generation) -> Option<&'a Sealed> {
        self.answer.filter(|answer| answer.generation == generation)
    }

    /// The step that it held when it last stopped.
    pub(super) fn step(&self) -> Option<Step> {
        self.answer?.position.step()
    }

    /// The shard that was its own when it last stopped.
    pub(super) fn own_shard(&self) -> Option<Shard> {
        self.answer.map(|answer| answer.shard)
    }

    /// Whether a worker has training state, as far as it says.
    pub(super) fn has_state(&self) -> bool {
        self.trained_in.is_some() || self.restored_in.is_some() || self.step().is_some()
    }

    pub(super) fn has_copies_in(&self, generation: Generation) -> bool {
        self.copied_in == Some(generation)
    }

    /// Whether it stopped at another step, without the gradient that leads to `step`. A standby
    /// can be ahead if the job has gone back to a checkpoint.
    fn is_elsewhere(&self, step: Step) -> bool {
        match self.answer.map(|answer| answer.position) {
            Some(Position::Open(own)) => own != step,
            Some(Position::Prepared(own)) => own != step && own.next() != step,
            Some(Position::Fresh) | None => false,
        }
    }
}

/// A test for whether a row's shards are those of the job's newest step.
pub(super) fn is_current(state: &JobState, view: &View) -> impl Fn(&Holding) -> bool {
    let seal = state.chain.last().map(|seal| (seal.generation, seal.restore));
    let mut ranks = state.sealed_members.iter().map(|worker| of(state, view, worker));
    let has_trained = seal.is_some_and(|(sealed, _)| ranks.any(|it| it.trained_in == Some(sealed)));
    move |row| match seal {
        None => false,
        // A step leaves the standbys behind, and renews only the copies of its own generation.
        Some((generation, _)) if has_trained => row.has_copies_in(generation),
        Some((generation, step)) => {
            row.has_copies_in(generation)
                || row.restored_in == Some(generation)
                || !row.is_elsewhere(step)
        }
    }
}

/// All shards of these workers, of whatever step.
pub(super) fn shards<'a>(
    state: &JobState,
    view: &View,
    members: impl IntoIterator<Item = &'a Member>,
) -> impl Iterator<Item = Shard> {
    members.into_iter().flat_map(|member| of(state, view, &member.worker).shards).copied()
}

/// Whether the sealed ranks can hand shards over, which a trainer that reports none cannot.
pub(super) fn can_hand_over(state: &JobState, view: &View) -> bool {
    state.sealed_members.iter().all(|worker| !of(state, view, worker).shards.is_empty())
}

/// Whether these workers now hold the newest step between them, in any layout.
pub(super) fn hold_now(state: &JobState, view: &View, members: &[Member]) -> bool {
    let rows = members.iter().map(|member| of(state, view, &member.worker));
    is_complete(rows.filter(is_current(state, view)).flat_map(|row| row.shards).copied())
}

/// Whether the heirs would hold every shard if the transfer were aborted. `None` if there is none.
pub(super) fn hold_if_aborted(
    state: &JobState,
    view: &View,
    plan: &Plan,
    is_heir: impl Fn(&WorkerRef) -> bool,
) -> Option<bool> {
    let Restore::Live { receivers, .. } = &state.seal.as_ref()?.restore else { return None };
    if progress::has_restored(state, view) {
        return None;
    }
    let workers = (0..).zip(plan.members.iter().map(|member| &member.worker));
    let holders = workers.filter(|(rank, worker)| is_heir(worker) && !receivers.contains(rank));
    let rows = holders.map(|(_, worker)| of(state, view, worker));
    Some(is_complete(rows.flat_map(|row| row.shards.iter().copied().chain(row.own_shard()))))
}

/// Whether `heirs` hold every shard. During a transfer, they must in the old and the new layout.
pub(super) fn hold_throughout(
    state: &JobState,
    view: &View,
    plan: &Plan,
    heirs: &[Member],
) -> bool {
    let heirs: BTreeSet<&WorkerRef> = heirs.iter().map(|heir| &heir.worker).collect();
    if !state.is_sealed() {
        // The shards are still where the last sealed generation put them.
        let Some(seal) = state.chain.last() else { return false };
        let holders = state.sealed_members.iter().filter(|worker| heirs.contains(worker));
        let rows = holders.map(|worker| of(state, view, worker));
        let current = rows.filter(|row| row.has_copies_in(seal.generation));
        return is_complete(current.flat_map(|row| row.shards).copied());
    }
    if hold_if_aborted(state, view, plan, |worker| heirs.contains(worker)) == Some(false) {
        return false;
    }
    let mesh = state.mesh();
    let ranks = (0..).zip(&plan.members).filter(|(_, member)| heirs.contains(&member.worker));
    // A generation that only saves makes no step, so the copies that it has kept are current.
    let only_saves =
        plan.purpose == Purpose::SaveAndStop && progress::have_all_restored(state, view, plan);
    let rows = ranks.clone().map(|(_, member)| of(state, view, &member.worker));
    let current = rows.filter(|row| only_saves || row.has_copies_in(plan.generation));
    let copies = current.flat_map(|row| row.shards).copied();
    is_complete(ranks.map(|(rank, _)| mesh.shard(rank)).chain(copies))
}

/// Whether `shards` include every shard of at least one layout.
pub(crate) fn is_complete(shards: impl Iterator<Item = Shard>) -> bool {
    let mut layouts: BTreeMap<(u32, u32), BTreeSet<u32>> = BTreeMap::new();
    for Shard { index, of, stages } in shards {
        layouts.entry((of, stages)).or_default().insert(index);
    }
    layouts.iter().any(|((shard_count, _), indexes)| indexes.len() == *shard_count as usize)
}
