//! A *suspicion* is a silence or a broken link that does not prove a death (GRAY-1). The eviction
//! can be undone, and the failure is *excused*: at first, `elastic.max_failures` does not count it.

use std::collections::BTreeSet;

use job_types::{Generation, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    era::former,
    failure::FailureKind,
    plan::{Restore, Timestamp, WorkerRef},
    state::{JobState, Node, Standing},
    vocabulary::Event,
};

const MAX_EVICTED_LEAVERS: usize = 256;

/// The failures in [`JobState::failures_in_a_row`] that were only suspicions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Excused {
    pub(crate) count: u32,
    /// The time of the first such failure.
    pub(crate) since: Timestamp,
    /// The generation that was planned after the latest one.
    pub(crate) generation: Generation,
}

/// Returns a test for being one of `workers`. Incarnation 0 (the previous era) matches any other.
pub(crate) fn among<'a>(
    workers: impl IntoIterator<Item = &'a WorkerRef>,
) -> impl Fn(&WorkerRef) -> bool {
    let known: BTreeSet<_> =
        workers.into_iter().map(|of| (of.node.as_str(), of.worker, of.incarnation)).collect();
    move |worker| {
        let name = |incarnation| (worker.node.as_str(), worker.worker, Incarnation(incarnation));
        match worker.incarnation.0 {
            0 => known.range(name(0)..=name(u64::MAX)).next().is_some(),
            own => known.contains(&name(own)) || known.contains(&name(0)),
        }
    }
}

impl JobState {
    /// Whether a node was evicted on a suspicion. It keeps its workers, and is admitted again
    /// under the same incarnation.
    #[must_use]
    pub fn may_return(&self, name: &NodeId) -> bool {
        self.is_going()
            && matches!(self.removal(name), Some(FailureKind::Silent | FailureKind::BrokenLinks))
    }

    /// Undoes such an eviction.
    pub(crate) fn reinstate(&mut self, name: NodeId, at: Timestamp) -> Option<Event> {
        let Node { incarnation, address, boot, .. } =
            *self.nodes.get(&name).filter(|_| self.may_return(&name))?;
        self.incidents.churn.on_return(boot);
        let leaves = self.evicted_leavers.remove(&incarnation);
        self.nodes.get_mut(&name)?.standing =
            if leaves { Standing::Leaving } else { Standing::Active };
        Some(Event::NodeAdmitted { node: name, incarnation, address, at })
    }

    /// Remembers that a suspect was leaving, so that its drain continues if it ever returns.
    pub(crate) fn remember_leaver(&mut self, incarnation: Incarnation) {
        let leavers = &mut self.evicted_leavers;
        leavers.insert(incarnation);
        if leavers.len() > MAX_EVICTED_LEAVERS {
            leavers.pop_first();
        }
    }

    /// Whether no step has been made since the last failure.
    pub(crate) fn is_recovering(&self) -> bool {
        self.incidents().last().is_some_and(|last| last.failure && last.resumed.is_none())
    }

    /// Whether nothing proves that a worker's agent has exited.
    pub(crate) fn may_be_alive(&self, worker: &WorkerRef) -> bool {
        let is_of_previous_era = *worker == former(worker);
        self.nodes.get(&worker.node).map_or(is_of_previous_era, |node| {
            (is_of_previous_era || node.incarnation == worker.incarnation)
                && (node.is_live() || self.may_return(&worker.node))
        })
    }

    /// The workers that may hold the newest state: the ranks of the last sealed generation and,
    /// until its first step, those that it left out.
    pub(crate) fn holders(&self) -> impl Iterator<Item = &WorkerRef> {
        self.sealed_members.iter().chain(&self.left_out)
    }

    /// Whether a rank of the last sealed generation is out on a suspicion, or has not followed into
    /// this era. Until the next seal, the same goes for those that it left out.
    #[must_use]
    pub fn has_silent_ranks(&self) -> bool {
        let is_silent = |worker: &WorkerRef| {
            !self.nodes.get(&worker.node).is_some_and(Node::is_live) && self.may_be_alive(worker)
        };
        match self.is_sealed() {
            true => self.sealed_members.iter().any(is_silent),
            false => self.holders().any(is_silent),
        }
    }

    /// Updates `left_out`, the holders that a seal of `members` omits. Call it before the seal.
    pub(crate) fn leave_out(&mut self, members: &[WorkerRef], restore: &Restore) {
        let stays = among(members);
        let in_memory = matches!(restore, Restore::Live { .. });
        let out = self.holders().filter(|of| in_memory && !stays(of) && self.may_be_alive(of));
        self.left_out = out.cloned().collect();
    }

    /// Counts the failure of the newest plan as a suspicion, once.
    pub(crate) fn excuse(&mut self, at: Timestamp) {
        let generation = self.generation();
        self.excused = Some(match self.excused {
            Some(known) if known.generation == generation => known,
            Some(known) => Excused { count: known.count + 1, generation, ..known },
            None => Excused { count: 1, since: at, generation },
        });
    }

    /// Caps the counts of excused failures and lost machines, after `failures_in_a_row` has fallen.
    pub(crate) fn trim_excused(&mut self) {
        let churn = &mut self.incidents.churn;
        churn.failures = churn.failures.min(self.failures_in_a_row);
        if let Some(excused) = &mut self.excused {
            excused.count = excused.count.min(self.failures_in_a_row);
        }
        self.excused.take_if(|excused| excused.count == 0);
    }
}
