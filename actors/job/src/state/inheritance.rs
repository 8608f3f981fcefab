//! How an era inherits the `chain` of seals of an earlier one, so that it can use the training
//! state in the workers' memory: at its start, or later by adopting the *offer* of a joining node.

use std::time::Duration;

use job_types::{Generation, Incarnation, Step};
use serde::{Deserialize, Serialize};

use super::{
    ChainLink,
    suspicion::{Excused, among},
};
use crate::{
    era::{Origin, SealId, empty_plan, former, newest_seal},
    failure::FailureKind,
    plan::WorkerRef,
    reforming::LOST_QUORUM,
    state::{JobState, Node},
};

/// One node's view of an era's official history, and of the workers that hold its newest state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    chain: Vec<ChainLink>,
    sealed_to_save: bool,
    sealed_members: Vec<WorkerRef>,
    left_out: Vec<WorkerRef>,
    /// The step of that state, as far as the node knows.
    pub(crate) step: Step,
    /// The time that the steps since the newest checkpoint have taken.
    unsaved_micros: u64,
}

impl Inheritance {
    /// Extracts the inheritance from `old`. `reached` is the latest step of the node's own ranks.
    #[must_use]
    pub fn of(old: &JobState, reached: Option<Step>, unsaved: Duration) -> Self {
        let survivors = |workers: &[WorkerRef]| {
            let alive = workers.iter().filter(|worker| old.is_going() && old.may_be_alive(worker));
            alive.map(former).collect()
        };
        Self {
            chain: old.chain.clone(),
            sealed_to_save: old.sealed_to_save,
            sealed_members: survivors(&old.sealed_members),
            left_out: survivors(&old.left_out),
            step: old.committed.max(reached.unwrap_or_default()),
            unsaved_micros: unsaved.as_micros().try_into().unwrap_or(u64::MAX),
        }
    }

    pub(crate) fn last_seal(&self) -> Option<SealId> {
        self.chain.last().map(|link| (link.era, link.generation))
    }
}

impl JobState {
    /// Continues the official history of `old` in this, the first state of the next era, so that
    /// state in the survivors' memory can be restored (HEAL-1).
    ///
    /// `old` is one node's view, and may lack the last seals. If the ledger has a checkpoint
    /// that came after that view, memory may not descend from the checkpoints, and is not used.
    pub fn inherit_history(&mut self, old: &Self) {
        // SDC-1: a quarantine outlasts the era.
        for (name, node) in old.nodes.iter().filter(|(name, _)| old.is_quarantined(name)) {
            let incarnation = Incarnation(0);
            let removal = Some((incarnation, FailureKind::Quarantined));
            self.nodes.insert(
                name.clone(),
                Node { incarnation, removal, preempted: None, ..node.clone() },
            );
        }
        self.origin.clone_from(&old.origin);
        self.layout_changes.clone_from(&old.layout_changes);
        self.rise = old.rise;
        self.excused = old.excused.map(|excused| Excused { generation: Generation(0), ..excused });
        self.continue_history(old.history(), LOST_QUORUM, old.incidents.until());
        // OBS-3: a node that never got the log does not know how far the job had come.
        if old.nodes.is_empty() && old.incidents.is_starting() {
            self.incidents.interrupt(LOST_QUORUM, Generation(0), self.saved_step());
        }
        let Some(last) = old.chain.last().map(|link| (link.era, link.generation)) else { return };
        let is_behind = self.checkpoints.values().any(|saved| (saved.era, saved.generation) > last);
        if is_behind {
            return;
        }
        self.take_over(Inheritance::of(old, None, Duration::ZERO));
        if self.holders().next().is_some() {
            self.plan = Some(empty_plan(self.era, self.founded));
        }
    }

    /// STORE-5: whether `offer` has a newer state, and this job has trained no step that it lacks.
    #[must_use]
    pub fn gives_way_to(&self, offer: &Inheritance) -> bool {
        let Some(seal @ (era, generation)) = offer.last_seal() else { return false };
        // Until the first seal, the newest state is the one that the survivors have brought.
        let brought = self.origin.as_ref().and_then(|origin| origin.step).unwrap_or_default();
        // A restart holds nothing, whichever step the logs of its nodes remember.
        let step = if self.chain.is_empty() { Step(0) } else { self.committed.max(brought) };
        // A later seal of the offer's own era may have discarded its state on purpose (SDC-1).
        let mut later = self.chain.iter().filter(|link| (link.era, link.generation) > seal);
        let made_no_step = later.all(|link| link.era > era && link.restore >= step);
        let mut saves = self.checkpoints.values();
        let is_outdated = saves.any(|save| save.era == era && save.generation > generation)
            || offer.sealed_members.iter().any(|worker| self.is_quarantined(&worker.node));
        // Ranks of one mesh hold the same state, although one may be a step ahead (GN-3).
        let shares_ranks = offer.sealed_members.iter().any(among(&self.sealed_members));
        let is_ahead = offer.step.0 > step.0 + u64::from(shares_ranks);
        // Shards from a seal that this job has missed are usable only with that seal.
        let continues = self.chain.last().is_some_and(|link| {
            offer.chain.contains(link) && offer.step.0 + u64::from(link.era == era) >= step.0
        });
        let is_newer = (is_ahead || continues) && offer.step > self.saved_step();
        self.is_going() && newest_seal(self) != seal && made_no_step && !is_outdated && is_newer
    }

    /// Replaces the history with `offer` if [`Self::gives_way_to`] it. Own ranks count as left out.
    pub(super) fn adopt(&mut self, offer: Inheritance) -> bool {
        let gives_way = self.gives_way_to(&offer);
        if gives_way {
            let idle = self.chain.iter().filter(|link| !offer.chain.contains(link));
            self.idle_seals.extend(idle.filter(|link| link.restore == self.committed).cloned());
            let mut own_ranks = std::mem::take(&mut self.sealed_members);
            // Keep only this era's ranks: `former` is the name of a worker of an earlier era.
            own_ranks.retain(|worker| *worker != former(worker));
            // GRAY-1: the other holders get their time, unless this era has waited for them before.
            let has_waited = offer.chain.last().is_some_and(|link| self.chain.contains(link));
            let unsaved = Duration::from_micros(if has_waited { 0 } else { offer.unsaved_micros });
            self.origin = Some(Origin { unsaved, ..Origin::default() });
            self.take_over(offer);
            self.left_out.extend(own_ranks);
        }
        gives_way
    }

    fn take_over(&mut self, inheritance: Inheritance) {
        self.chain = inheritance.chain;
        self.sealed_to_save = inheritance.sealed_to_save;
        self.sealed_members = inheritance.sealed_members;
        self.left_out = inheritance.left_out;
        (self.sealed_mesh, self.last_mesh) = (None, None);
    }
}

#[cfg(test)]
mod tests;
