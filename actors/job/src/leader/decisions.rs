//! Updates the leader's view and runs the planner on it, one Raft proposal at a time.

use std::{borrow::Cow, collections::BTreeSet, time::Duration};

use job_types::{Generation, NodeId, WorkerId};
use layouts::cost::Search;

use super::{Leader, Moment};
use crate::{
    explosion,
    plan::{Purpose, Restore},
    planner::{self, Limits, View, absence},
    state::{JobState, Standby},
    vocabulary::Decision,
};

impl Leader {
    /// Runs the planner, unless a proposal or a search for a layout is under way. The caller
    /// proposes the commands, and performs each effect once.
    pub fn decide(
        &mut self,
        state: &JobState,
        limits: &Limits,
        at: Moment,
        entropy: [u8; 32],
    ) -> Option<Decision> {
        if self.proposing {
            return None;
        }
        // A longer gap means that this leader was not running, or could not decide.
        let elapsed = at.now.saturating_sub(self.view.now).min(limits.accusation);
        self.refresh(state, at);
        self.view.pricing.refresh(state, &self.view.settings, at.clock);
        self.view.trust = self.reputation.trust(self.newest_step, at.now, limits.settle_max);
        if state.is_sealed() && state.plan.as_ref().is_some_and(|plan| !plan.members.is_empty()) {
            // The job has a mesh, so it is in no hurry to retry nodes with proven broken links.
            self.view.trust.extend(self.reputation.not_worth_trying(at.now, limits.step));
        }
        self.view.absences.durations = absence::advance(state, &self.view, elapsed);
        self.view.absences.waited = self.view.absences.waited.after(state, &self.view, elapsed);
        // DIV-2: the planner must already see a rise of the loss, so it gets an updated copy.
        let rise = explosion::update(state, &self.view);
        let mut next = Cow::Borrowed(state);
        if let Some(rise) = &rise {
            next.to_mut().execute(rise.clone());
        }
        let mut decision =
            self.priced(|view| planner::next_decision(&next, view, limits, entropy))?;
        decision.commands.splice(..0, rise);
        self.proposing = !decision.commands.is_empty();
        self.retain_new(&mut decision.effects);
        Some(decision)
    }

    /// Takes the cost model's pending search for a layout. The agent runs it on another thread.
    pub fn take_search(&mut self) -> Option<Search> {
        let (costs, _) = self.view.pricing.known()?;
        costs.take_search()
    }

    /// Calls `ask`. Returns `None` if the cost model awaits a search, before or after the call.
    fn priced<T>(&self, ask: impl FnOnce(&View) -> T) -> Option<T> {
        let waits = || self.view.pricing.known().is_some_and(|(costs, _)| costs.awaits_search());
        let answer = (!waits()).then(|| ask(&self.view))?;
        (!waits()).then_some(answer)
    }

    /// Whether a decision's proposal has yet to end.
    #[must_use]
    pub fn is_proposing(&self) -> bool {
        self.proposing
    }

    /// Reports that the proposal has succeeded or failed, which allows the next decision.
    pub fn proposal_ended(&mut self) {
        self.proposing = false;
    }

    /// Reports whether the leader's tick was late. A late leader suspects no node (LS-2).
    pub fn ticked(&mut self, late: bool) {
        self.view.late = late;
    }

    /// Restarts the seal timeout, because a worker is still busy, under its watchdog (LIVE-3).
    pub fn extend_seal(&mut self, generation: Generation, now: Duration) {
        if generation == self.planned {
            self.view.planned_since = now;
        }
    }

    /// Sets the nodes that an operator has declared dead.
    pub fn set_declared_dead(&mut self, nodes: BTreeSet<NodeId>) {
        self.view.absences.declared = nodes;
    }

    /// The unresponsive workers whose state the job does not need (GRAY-1).
    #[must_use]
    pub fn unneeded(&self, state: &JobState, limits: &Limits) -> Vec<(NodeId, WorkerId)> {
        self.priced(|view| absence::unneeded(state, view, limits)).unwrap_or_default()
    }

    /// The nodes without a rank, each with its reason.
    #[must_use]
    pub fn standbys(&self, state: &JobState) -> Vec<Standby> {
        self.priced(|view| planner::standbys::standbys(state, view)).unwrap_or_default()
    }

    /// New console lines about the layout. Call it after a decision that changed nothing.
    pub fn notes(&mut self, state: &JobState) -> Vec<String> {
        let subject = Some((state.generation(), self.view.quiet_since));
        if self.noted == subject || !state.is_going() {
            return Vec::new();
        }
        let notes = self.priced(|view| planner::standbys::notes(state, view, !self.has_hinted));
        let Some((standby, hints)) = notes.flatten() else { return Vec::new() };
        self.noted = subject;
        self.has_hinted |= !hints.is_empty();
        standby.into_iter().chain(hints).collect()
    }

    pub(super) fn refresh(&mut self, state: &JobState, at: Moment) {
        self.view.now = at.now;
        self.view.clock = at.clock;
        if self.view.late {
            // LS-2: the leader itself was paused, so each node's silence counts from now.
            self.view.heard.values_mut().for_each(|heard| heard.at = at.now);
        }
        let warned = self.view.heartbeats().filter(|(_, beat)| beat.preempted).count();
        let has_new_notice = warned > std::mem::replace(&mut self.view.warned, warned);
        if has_new_notice {
            self.view.warned_at = Some(at.now);
        }
        let generation = state.generation();
        let trains = state.plan.as_ref().is_some_and(|plan| plan.purpose == Purpose::Train);
        if has_new_notice || trains {
            // STOP-3: only later generations count as attempts to rescue the leavers' state.
            self.view.evacuates_after = generation;
        }
        if generation != self.planned {
            self.planned = generation;
            self.view.planned_since = at.now;
            // What was sound at an earlier restore may be damaged or rewritten by now.
            self.view.verified.clear();
            self.view.loadable = None;
            self.view.accused_since = None;
        }
        // LOAD-1: ranks that train have checked every file of the checkpoint that they loaded.
        if let Some(Restore::Checkpoint { step }) = state.seal.as_ref().map(|seal| &seal.restore)
            && state.checkpoints.contains_key(step)
            && planner::is_training(state, &self.view)
        {
            self.view.verified.entry(*step).or_insert(Ok(()));
        }
        let unloadable = planner::unloadable(state, &self.view).map(|(step, ..)| step);
        self.view.unloadable = unloadable.or(self.view.unloadable);
        let reports = self.view.heard.values().flat_map(|heard| heard.workers());
        // A worker *accuses* a peer when their tensor connection breaks.
        let mut accusations = reports.filter_map(|worker| worker.accuses);
        let is_accused = accusations.any(|(accused_in, _)| accused_in == generation);
        self.view.accused_since = is_accused.then_some(self.view.accused_since.unwrap_or(at.now));
    }
}
