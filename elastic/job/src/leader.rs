//! What a leading node keeps beside the replicated state, and what it does with
//! it: beats are answered behind a quorum round (LS-1), the planner is asked one
//! proposal at a time, and the control group's membership follows the live
//! nodes. All of it is soft: it goes with leadership and is rebuilt from beats.
//!
//! Whoever hosts a [`Leader`] (an agent, a simulated one) passes on what it hears
//! together with the time, and carries out what comes back. The host owns the
//! clock, the group and the checkpoint folder; nothing here waits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    Era, Generation, NodeId, Step, StoreId, WorkerId,
    access::Probes,
    explosion::{self, NodeRises},
    failure::FailureKind,
    health::NodeHealth,
    news::{Awaited, News},
    plan::Timestamp,
    planner::{
        self, Effect, Heard, Limits, Observed, View,
        absence::{self, Absences},
        layout,
        pricing::Pricing,
    },
    report::{NodeReport, WorkerState},
    state::{JobState, Node, Standing},
    trust::Reputation,
    unstable::{
        Access, Decision, Event, JobSettings, cost::Measurements, hosts::MachineId,
        links::Diagnosis,
    },
    voters,
};

/// Now, on both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// On the host's clock that counts suspended time: limits run on it.
    pub now: Duration,
    /// Wall time, for records.
    pub clock: Timestamp,
}

/// A beat that waits for a quorum round before it is answered (LS-1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    /// Whose; none for the leader's own.
    pub from: Option<StoreId>,
    /// When it was sent, on the sender's clock.
    pub sent_micros: u64,
}

/// What came of a beat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hearing {
    /// It waits for its answer, and says nothing new.
    Known,
    /// It waits for its answer, and a decision may follow from it.
    News,
    /// The group went on without this process start: it gets no lease, but it gets
    /// to know.
    Fenced {
        /// Why.
        cause: String,
        /// Whether starting again is useless.
        refused: bool,
    },
}

/// The members of the control group, as its leader knows them.
#[derive(Clone, Copy, Debug)]
pub struct Members<'a> {
    /// With a vote, by Raft id.
    pub voters: &'a [u64],
    /// Without.
    pub learners: &'a [u64],
    /// The leader itself.
    pub leader: u64,
}

/// The soft state of a leading node.
#[derive(Debug)]
pub struct Leader {
    view: View,
    health: BTreeMap<NodeId, NodeHealth>,
    failures: BTreeMap<NodeId, Vec<(WorkerId, FailureKind)>>,
    domains: BTreeMap<NodeId, String>,
    probes: Probes,
    incomplete_save: Option<(Generation, Step)>,
    machines: BTreeMap<NodeId, MachineId>,
    training_on: BTreeSet<NodeId>,
    preempted: BTreeSet<NodeId>,
    rises: BTreeMap<NodeId, NodeRises>,
    stops_after_save: Option<(Generation, Step)>,
    retained: BTreeSet<Step>,
    diagnosis: Option<Diagnosis>,
    /// Beats to answer after the next quorum round.
    waiting: Vec<Beat>,
    /// A quorum round is under way.
    reading: bool,
    next_round: Duration,
    /// A proposal is under way: its outcome decides what comes next.
    proposing: bool,
    /// A membership change of the control group is under way.
    changing: bool,
    /// Saves newer than the newest checkpoint that were given to be assembled. Another
    /// generation may save the same step again.
    assembled: BTreeSet<(Step, Era, Generation)>,
    /// Checkpoints that are being verified.
    verifying: BTreeSet<Step>,
    /// Failed saves whose remains are removed.
    discarded: BTreeSet<(Step, Era, Generation)>,
    newest_step: Step,
    /// The newest generation that was decided on.
    planned: Generation,
    /// The nodes of the newest generation.
    mesh: Vec<NodeId>,
    awaited: Awaited,
    reputation: Reputation,
    absences: Absences,
    pricing: Pricing,
    /// The mesh and the set of ready workers that [`Self::notes`] last described.
    noted: Option<(Generation, Duration)>,
    has_hinted: bool,
}

impl Leader {
    /// A node that begins to lead.
    #[must_use]
    pub fn new(me: NodeId, at: Moment) -> Self {
        let Moment { now, clock } = at;
        let view = View {
            me,
            heard: BTreeMap::new(),
            leader_since: now,
            planned_since: now,
            quiet_since: now,
            evicted_at: now,
            accused_since: None,
            trust: BTreeMap::new(),
            last_step: clock,
            verified: BTreeMap::new(),
            voters: None,
            late: false,
            now,
            clock,
        };
        Self {
            view,
            health: BTreeMap::new(),
            failures: BTreeMap::new(),
            domains: BTreeMap::new(),
            probes: Probes::default(),
            incomplete_save: None,
            machines: BTreeMap::new(),
            training_on: BTreeSet::new(),
            preempted: BTreeSet::new(),
            rises: BTreeMap::new(),
            stops_after_save: None,
            retained: BTreeSet::new(),
            diagnosis: None,
            waiting: Vec::new(),
            reading: false,
            next_round: now,
            proposing: false,
            changing: false,
            assembled: BTreeSet::new(),
            verifying: BTreeSet::new(),
            discarded: BTreeSet::new(),
            newest_step: Step(0),
            planned: Generation(0),
            mesh: Vec::new(),
            awaited: Awaited::default(),
            reputation: Reputation::default(),
            absences: Absences::default(),
            pricing: Pricing::default(),
            noted: None,
            has_hinted: false,
        }
    }

    /// What was heard so far.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Takes a beat.
    pub fn hear(
        &mut self,
        state: &JobState,
        beat: Beat,
        report: NodeReport,
        at: Moment,
    ) -> Hearing {
        self.hear_from(None, state, beat, report, at)
    }

    /// [`Self::hear`], for a heartbeat that may name its machine.
    #[doc(hidden)]
    pub fn hear_from(
        &mut self,
        machine: Option<MachineId>,
        state: &JobState,
        beat: Beat,
        report: NodeReport,
        at: Moment,
    ) -> Hearing {
        if let Some((cause, refused)) = fenced(state, &report)
            && beat.from.is_some()
            && !machine.is_some_and(|machine| state.replaces_quarantined(&report, machine))
        {
            return Hearing::Fenced { cause, refused };
        }
        let progress = report.workers.iter().filter_map(|worker| worker.progress);
        let step = progress.map(|progress| progress.step).max();
        if let Some(step) = step.filter(|step| *step != self.newest_step) {
            self.newest_step = step;
            self.view.last_step = at.clock;
        }
        let heard = Heard { report, at: at.now };
        let name = heard.report.node.clone();
        let before = self.view.heard.get(&name).map(|heard| &heard.report);
        let news = before.map_or(News::Other, |before| News::between(before, &heard.report));
        self.awaited.hear(&heard.report);
        self.absences.hear(&heard.report, at.now);
        let ready_before = before.map(ready).unwrap_or_default();
        let ready_now = ready(&heard.report);
        if news == News::Other
            && ready_before != ready_now
            && !(ready_before.1.is_empty() && ready_now.1.is_empty())
        {
            self.view.quiet_since = at.now;
        }
        self.domains.remove(&name);
        self.health.remove(&name);
        self.failures.remove(&name);
        self.machines.remove(&name);
        self.machines.extend(machine.map(|machine| (name.clone(), machine)));
        self.training_on.remove(&name);
        self.preempted.remove(&name);
        self.rises.remove(&name);
        self.absences.unresponsive.remove(&name);
        // An evicted node gets no lease until it is admitted again.
        self.waiting.extend((!state.may_return(&name)).then_some(beat));
        self.view.heard.insert(name, heard);
        match news {
            News::None => Hearing::Known,
            News::Answer if !self.awaited.is_over() => Hearing::Known,
            News::Answer | News::Other => Hearing::News,
        }
    }

    /// Takes the findings that came with the heartbeat that was just accepted.
    pub fn hear_health(&mut self, node: &NodeId, health: NodeHealth) {
        if !health.is_empty() {
            self.health.insert(node.clone(), health);
        }
    }

    /// Takes the kinds of the fatal errors in the heartbeat that was just accepted. Without them,
    /// they are guessed from the texts.
    pub fn hear_failures(&mut self, node: &NodeId, failures: Vec<(WorkerId, FailureKind)>) {
        if !failures.is_empty() {
            self.failures.insert(node.clone(), failures);
        }
    }

    /// Takes `trains_on` of the heartbeat that was just accepted.
    pub fn hear_trains_on(&mut self, node: &NodeId, trains_on: bool) {
        self.training_on.extend(trains_on.then(|| node.clone()));
    }

    /// Takes `preempted` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_preempted(&mut self, node: &NodeId, preempted: bool) {
        self.preempted.extend(preempted.then(|| node.clone()));
    }

    /// The failure domains that nodes have reported.
    #[doc(hidden)]
    #[must_use]
    pub fn domains(&self) -> &BTreeMap<NodeId, String> {
        &self.domains
    }

    /// Takes the `rises` of the heartbeat that was just accepted.
    pub fn hear_rises(&mut self, node: &NodeId, rises: NodeRises) {
        self.rises.extend((!rises.is_empty()).then(|| (node.clone(), rises)));
    }

    /// Takes `stops_after_save` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_stop(&mut self, stop: Option<(Generation, Step)>) {
        self.stops_after_save = self.stops_after_save.max(stop);
    }

    /// Takes `diagnosis` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_diagnosis(&mut self, diagnosis: Option<Diagnosis>) {
        diagnosis.into_iter().for_each(|diagnosis| diagnosis.update(&mut self.diagnosis));
    }

    /// Takes `measurements` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_measurements(&mut self, node: &NodeId, measurements: Option<Box<Measurements>>) {
        self.pricing.nodes.extend(measurements.map(|of| (node.clone(), of)));
    }

    /// What is new to say about the layout, after a decision that changed nothing.
    #[doc(hidden)]
    pub fn notes(&mut self, state: &JobState) -> Vec<String> {
        let (now, settings) =
            (Some((state.generation(), self.view.quiet_since)), JobSettings::DEFAULT);
        let view = self.observed(&settings);
        let notes = (self.noted != now && state.is_going()).then(|| layout::notes(state, &view));
        let Some((standby, mut hints)) = notes.flatten() else { return Vec::new() };
        self.noted = now;
        if !hints.is_empty() && std::mem::replace(&mut self.has_hinted, true) {
            hints.clear();
        }
        standby.into_iter().chain(hints).collect()
    }

    /// The nodes without a rank, each with its reason.
    #[doc(hidden)]
    #[must_use]
    pub fn standbys(&self, state: &JobState) -> Vec<crate::unstable::Standby> {
        let settings = JobSettings::parse(&state.spec.config);
        planner::standbys::standbys(state, &self.observed(&settings))
    }

    /// Takes `unresponsive` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_unresponsive(&mut self, node: &NodeId, workers: Vec<WorkerId>) {
        self.absences.unresponsive.extend((!workers.is_empty()).then(|| (node.clone(), workers)));
    }

    /// Takes `domain` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_domain(&mut self, node: &NodeId, domain: Option<String>) {
        self.domains.extend(domain.map(|domain| (node.clone(), domain)));
    }

    /// Takes `access` of the heartbeat that was just accepted.
    #[doc(hidden)]
    pub fn hear_access(
        &mut self,
        node: &NodeId,
        access: Option<Access>,
        limits: &Limits,
        now: Duration,
    ) {
        match access {
            Some(access) => self.probes.hear(node, &access, limits.seal / 2, now),
            None => self.probes.remove(node),
        }
    }

    /// Whether the latest probe of any other node has succeeded.
    #[doc(hidden)]
    #[must_use]
    pub fn knows_a_writer_besides(&self, node: &NodeId) -> bool {
        self.probes.any_works_besides(node)
    }

    /// The folder lacks shards of this save. If the job waits for it, a new generation repeats it.
    #[doc(hidden)]
    pub fn repeat_save(&mut self, generation: Generation, step: Step) {
        self.incomplete_save = Some((generation, step));
    }

    /// Sets the nodes that an operator has declared dead.
    #[doc(hidden)]
    pub fn set_declared_dead(&mut self, nodes: BTreeSet<NodeId>) {
        self.absences.declared = nodes;
    }

    /// Leaves a heartbeat that was just accepted unanswered.
    #[doc(hidden)]
    pub fn withhold_lease(&mut self, beat: Beat) {
        self.waiting.pop_if(|last| *last == beat);
    }

    /// The unresponsive workers whose state the job does not need (GRAY-1).
    #[doc(hidden)]
    #[must_use]
    pub fn unneeded(&self, state: &JobState, limits: &Limits) -> Vec<(NodeId, WorkerId)> {
        absence::unneeded(state, &self.observed(&JobSettings::DEFAULT), limits)
    }

    /// Why a checkpoint must not be used even if its files are intact (SDC-1).
    #[must_use]
    pub fn taint(&self, state: &JobState, step: Step) -> Option<String> {
        let found = self.observed(&JobSettings::DEFAULT).corruption(state)?.clone();
        (step > found.trusted).then(|| found.to_string())
    }

    fn observed<'a>(&'a self, settings: &'a JobSettings) -> Observed<'a> {
        Observed {
            view: &self.view,
            health: &self.health,
            failures: &self.failures,
            machines: &self.machines,
            training_on: &self.training_on,
            preempted: &self.preempted,
            verifying: &self.verifying,
            settings,
            stops_after_save: self.stops_after_save,
            retained: &self.retained,
            diagnosis: self.diagnosis.as_ref(),
            absences: &self.absences,
            pricing: &self.pricing,
            probes: &self.probes,
            incomplete_save: self.incomplete_save,
        }
    }

    /// Begins a quorum round for the beats that wait; one round serves them all,
    /// and one is under way at a time. It asks every member, so that with thousands of
    /// them the next one waits a little. The leader's own beat waits for another node's,
    /// or for its own next one.
    pub fn begin_round(&mut self, now: Duration) -> Option<Vec<Beat>> {
        let others_beat = self.view.heard.len() > 1;
        let worth_it = match self.waiting[..] {
            [] => false,
            [Beat { from: None, .. }] => !others_beat,
            _ => true,
        };
        if self.reading || !worth_it || now < self.next_round {
            return None;
        }
        self.reading = true;
        self.next_round = now + ASKING * self.view.heard.len() as u32;
        Some(std::mem::take(&mut self.waiting))
    }

    /// The round ended, one way or the other.
    pub fn round_ended(&mut self) {
        self.reading = false;
    }

    /// The leader's own tick came, in time or late (LS-2).
    pub fn ticked(&mut self, late: bool) {
        self.view.late = late;
    }

    /// A worker is on its way to answer this plan, under its agent's watchdog: the seal
    /// timeout starts again (LIVE-3).
    pub fn extend_seal(&mut self, generation: Generation, now: Duration) {
        if generation == self.planned {
            self.view.planned_since = now;
        }
    }

    /// Takes a committed event, and its [`Event::failure_kind`].
    #[doc(hidden)]
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn on_event(&mut self, event: &Event, kind: Option<FailureKind>, at: Moment) {
        match event {
            Event::NodeEvicted { node, .. } | Event::NodeRefused { node, .. } => {
                self.view.evicted_at = at.now;
                if kind == Some(FailureKind::BrokenLinks) {
                    self.reputation.broke(node, at.now);
                    let diagnosis =
                        self.diagnosis.iter().filter(|of| of.generation == self.planned);
                    if diagnosis.flat_map(|of| &of.broken).any(|link| link.contains(node)) {
                        self.reputation.diagnosed(node, at.now);
                    }
                }
                // Whoever speaks under this name next speaks for itself.
                let heard = self.view.heard.remove(node);
                self.domains.remove(node);
                self.probes.remove(node);
                self.health.remove(node);
                self.failures.remove(node);
                self.machines.remove(node);
                self.training_on.remove(node);
                self.preempted.remove(node);
                self.rises.remove(node);
                self.absences.unresponsive.remove(node);
                self.absences.starting.remove(node);
                if heard.is_some_and(|heard| !ready(&heard.report).1.is_empty()) {
                    self.view.quiet_since = at.now;
                }
            }
            Event::NodeAdmitted { .. } => {
                self.view.evicted_at = at.now;
                self.view.quiet_since = at.now;
            }
            Event::Planned { generation, mesh, failure, .. } => {
                let before = std::mem::replace(&mut self.mesh, mesh.clone());
                self.awaited = Awaited::new(*generation, mesh);
                self.view.heard.values().for_each(|heard| self.awaited.hear(&heard.report));
                if *failure {
                    self.lost(before, at);
                }
            }
            Event::Resumed { step, .. } => self.reputation.hold(&self.mesh, *step),
            Event::CheckpointCommitted { step, .. } => {
                self.assembled.retain(|(saved, ..)| saved > step);
                self.view.verified.remove(step);
            }
            Event::CheckpointRetired { step } => {
                self.view.verified.remove(step);
            }
            Event::DigestsRecorded { .. }
            | Event::NodeTolerated { .. }
            | Event::ReformingSet(_)
            | Event::TokenAdded { .. }
            | Event::TokenRevoked { .. }
            | Event::NodeHeldBack { .. }
            | Event::NodeExcluded { .. }
            | Event::NodeReadmitted { .. }
            | Event::LayoutChosen { .. }
            | Event::NodeLeaving { .. }
            | Event::Sealed { .. }
            | Event::CheckpointDistrusted { .. }
            | Event::JobStopping { .. }
            | Event::JobStopped { .. }
            | Event::JobStarted { .. }
            | Event::JobFinished { .. }
            | Event::JobFailed { .. }
            | Event::LossExploded { .. }
            | Event::NodePreempted { .. }
            | Event::LossRecovered { .. } => {}
        }
    }

    /// Of the nodes that trained before a failure, those that are not in the mesh any
    /// more and could not be are lost.
    fn lost(&mut self, before: Vec<NodeId>, at: Moment) {
        let now: BTreeSet<&NodeId> = self.mesh.iter().collect();
        for node in before.iter().filter(|node| !now.contains(node)) {
            let heard = self.view.heard.get(node);
            if heard.is_none_or(|heard| ready(&heard.report).1.is_empty()) {
                self.reputation.lost(node, self.newest_step, at.now);
            }
        }
    }

    /// Asks the planner. None while a proposal is under way; what is decided is
    /// to be proposed, and each effect to be carried out once.
    #[doc(hidden)]
    pub fn next_decision(
        &mut self,
        state: &JobState,
        settings: &JobSettings,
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
        self.pricing.refresh(state, at.clock);
        self.view.trust = self.reputation.trust(self.newest_step, at.now, limits.settle_max);
        if state.is_sealed() && state.plan.as_ref().is_some_and(|plan| !plan.members.is_empty()) {
            self.view.trust.extend(self.reputation.not_worth_trying(at.now, limits.step));
        }
        self.absences.durations = absence::advance(state, &self.observed(settings), elapsed);
        self.absences.waited = self.absences.waited.after(state, &self.observed(settings), elapsed);
        // DIV-2: retention and the end of the job must already know of a rise.
        let rise = explosion::update(state, &self.view, &self.rises);
        let mut next = std::borrow::Cow::Borrowed(state);
        if let Some(rise) = &rise {
            next.to_mut().execute(rise.clone());
        }
        let mut decision =
            planner::decide_observed(&next, &self.observed(settings), limits, entropy);
        decision.commands.splice(..0, rise);
        self.proposing = !decision.commands.is_empty();
        // Only saves that are still reported as failed need to be remembered.
        let discarded = std::mem::take(&mut self.discarded);
        decision.effects.retain(|effect| match effect {
            Effect::Assemble { step, era, generation, .. } => {
                self.assembled.insert((*step, *era, *generation))
            }
            Effect::Verify(step) => self.verifying.insert(*step),
            Effect::Discard { era, generation, step } => {
                let save = (*step, *era, *generation);
                self.discarded.insert(save) && !discarded.contains(&save)
            }
        });
        Some(decision)
    }

    /// Sets the checkpoints that retention must keep for `checkpoint.command`.
    #[doc(hidden)]
    pub fn retain_checkpoints(&mut self, steps: BTreeSet<Step>) {
        self.retained = steps;
    }

    /// Whether a decision's proposal has yet to end.
    #[doc(hidden)]
    #[must_use]
    pub fn is_proposing(&self) -> bool {
        self.proposing
    }

    /// A proposal ended, one way or the other.
    pub fn proposal_ended(&mut self) {
        self.proposing = false;
    }

    /// A committed checkpoint was read through.
    pub fn verified(&mut self, step: Step, found: Result<(), String>) {
        self.verifying.remove(&step);
        self.view.verified.insert(step, found);
    }

    /// The index of a save could not be written: it is asked for again, if it is still needed.
    pub fn reassemble(&mut self, step: Step, generation: Generation) {
        self.assembled.retain(|save| (save.0, save.2) != (step, generation));
    }

    /// A checkpoint could not be read now: it is asked for again.
    pub fn unread(&mut self, step: Step) {
        self.verifying.remove(&step);
    }

    /// One step of the control group's membership towards the live nodes (CG);
    /// none while another is under way.
    pub fn change(
        &mut self,
        state: &JobState,
        members: Members<'_>,
    ) -> Option<(voters::Change, voters::Reason)> {
        self.view.voters = Some(members.voters.iter().copied().collect());
        if self.changing {
            return None;
        }
        let alive: BTreeSet<u64> = state.live_nodes().map(|(_, n)| n.store.raft_id()).collect();
        let all = members.voters.iter().chain(members.learners).copied();
        let gone: Vec<u64> = all.filter(|id| !alive.contains(id)).collect();
        let (live, leaving) = self.candidates(state, members.voters);
        let view = voters::View {
            voters: members.voters,
            learners: members.learners,
            live: &live,
            leaving: &leaving,
            gone: &gone,
            leader: members.leader,
        };
        let change = voters::next_change(&view).or_else(|| voters::rebalance(&view))?;
        self.changing = true;
        Some(change)
    }

    /// A membership change ended, one way or the other.
    pub fn change_ended(&mut self) {
        self.changing = false;
    }

    /// Brings the view up to now.
    fn refresh(&mut self, state: &JobState, at: Moment) {
        self.view.now = at.now;
        self.view.clock = at.clock;
        if self.view.late {
            // LS-2: who did not listen accuses nobody; from now on it listens again.
            self.view.heard.values_mut().for_each(|heard| heard.at = at.now);
        }
        let generation = state.generation();
        if generation != self.planned {
            self.planned = generation;
            self.view.planned_since = at.now;
            // What was sound at an earlier restore may be damaged or rewritten by now.
            self.view.verified.clear();
            self.view.accused_since = None;
        }
        let reports = self.view.heard.values().flat_map(|heard| &heard.report.workers);
        let accused = reports
            .filter_map(|worker| worker.accuses)
            .any(|(accused_in, _)| accused_in == generation);
        match (accused, self.view.accused_since) {
            (true, None) => self.view.accused_since = Some(at.now),
            (false, Some(_)) => self.view.accused_since = None,
            _ => {}
        }
    }

    /// The Raft members that may vote, and those that are to give their vote up. A leader completes
    /// the checkpoints, so a node that leaves is still better than one that cannot write (STORE-2).
    fn candidates(&self, state: &JobState, voters: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let keeps_leavers = !state.non_writers().is_empty() && state.all_writers_leave();
        // Recovery from quorum loss is safe only while every voter has the job's folder.
        let needs_folder = state.spec.checkpoints && state.reforming.automatic;
        let may_vote = |name: &NodeId, node: &Node| {
            let is_voter = voters.contains(&node.store.raft_id());
            if needs_folder && !is_voter && self.probes.is_unproven(name) {
                return false;
            }
            state.is_writer(name) && (node.standing == Standing::Active || keeps_leavers)
        };
        let others = self.answering(state, voters, |name, node| !may_vote(name, node));
        (self.answering(state, voters, may_vote), others)
    }

    /// The `chosen` Raft members that answer, best suited to vote first: the leader,
    /// then by failure domain and name.
    fn answering(
        &self,
        state: &JobState,
        voters: &[u64],
        chosen: impl Fn(&NodeId, &Node) -> bool,
    ) -> Vec<u64> {
        let mut live: Vec<(bool, &NodeId, u64)> = state
            .live_nodes()
            .filter(|(name, node)| chosen(name, node))
            .filter(|(name, node)| {
                self.view.heard.get(*name).is_some_and(|heard| heard.report.boot == node.boot)
            })
            .map(|(name, node)| (*name != self.view.me, name, node.store.raft_id()))
            .collect();
        live.sort();
        let domain = |name| self.domains.get(name).map(String::as_str);
        voters::spread(voters, live.into_iter().map(|(_, name, id)| (id, domain(name))).collect())
    }
}

/// Of a leader's time for each member that a quorum round asks: with 16,000 nodes there
/// is one for each beat, with 100 it makes no difference.
const ASKING: Duration = Duration::from_micros(5);

/// Why the group went on without a process start that still speaks, and whether for good.
fn fenced(state: &JobState, report: &NodeReport) -> Option<(String, bool)> {
    let Some(node) = state.nodes.get(&report.node) else {
        let forgotten = report.incarnation.is_some_and(|own| state.has_forgotten(own));
        return forgotten.then(|| ("it was evicted earlier".into(), false));
    };
    if node.boot == report.boot && state.may_return(&report.node) {
        return None;
    }
    if node.boot == report.boot || state.is_quarantined(&report.node) {
        return node.fenced().map(|(cause, refused)| (cause.to_owned(), refused));
    }
    // It may never hear from the log that it is a member no more.
    let older = report.incarnation.is_some_and(|own| own < node.incarnation);
    older.then(|| ("another process joined with this node's id".into(), false))
}

/// The ready workers of a process start.
fn ready(report: &NodeReport) -> (u64, Vec<WorkerId>) {
    let ready = report.workers.iter().filter(|worker| worker.state == WorkerState::Ready);
    (report.boot, ready.map(|worker| worker.worker).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Era, Incarnation, command::Command, spec::JobSpec};

    fn node(name: &str) -> NodeId {
        NodeId::new(name).expect("a good name")
    }

    fn at(millis: u64) -> Moment {
        Moment { now: Duration::from_millis(millis), clock: Timestamp(millis * 1000) }
    }

    fn report(name: &str) -> NodeReport {
        NodeReport {
            node: node(name),
            store: StoreId(uuid::Uuid::nil()),
            boot: 1,
            incarnation: None,
            address: ([127, 0, 0, 1], 4000).into(),
            slots: 1,
            pid: 1,
            leaving: false,
            stop_job: false,
            recorded: Step(0),
            shared: None,
            dead_peers: Vec::new(),
            workers: Vec::new(),
        }
    }

    #[test]
    fn the_leaders_own_beat_shares_a_round_with_others() {
        let state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0));
        let mut leader = Leader::new(node("n1"), at(0));
        let beat = |from, sent_micros| Beat { from, sent_micros };
        let (own, other) = (None, Some(StoreId(uuid::Uuid::nil())));
        let round = |leader: &mut Leader, from, name, ms| {
            leader.hear(&state, beat(from, ms), report(name), at(ms));
            let answered = leader.begin_round(at(ms).now).map(|beats| beats.len());
            leader.round_ended();
            answered
        };
        assert_eq!(round(&mut leader, own, "n1", 100), Some(1), "nobody else beats");
        assert_eq!(round(&mut leader, other, "n2", 150), Some(1));
        assert_eq!(round(&mut leader, own, "n1", 200), None);
        assert_eq!(round(&mut leader, other, "n2", 250), Some(2));
        assert_eq!(round(&mut leader, own, "n1", 300), None);
        assert_eq!(round(&mut leader, own, "n1", 400), Some(2), "the other one is silent");
    }

    #[test]
    fn a_driver_that_knows_only_released_messages_carries_heartbeats() {
        use crate::ext::{AnyAgentMessage, Heartbeat};
        for health in [Vec::new(), vec![(WorkerId(1), Default::default())]] {
            let beat =
                AnyAgentMessage::from(Heartbeat { health, ..Heartbeat::new(5, report("n1")) });
            assert_eq!(beat.clone().into_base().map(AnyAgentMessage::from_base), Some(beat));
        }
    }

    #[test]
    fn a_driver_of_extended_messages_carries_what_a_survivor_holds() {
        use crate::{era::Survivor, ext::AnyAgentMessage, message, unstable};
        let shards = [crate::plan::Shard { index: 1, of: 2, stages: 1 }].into();
        let report =
            unstable::AgentMessage::Survivor(Box::new(Survivor { shards, ..Survivor::default() }));
        let carried = AnyAgentMessage::try_from(report.clone()).unwrap();
        assert_eq!(unstable::AgentMessage::from(carried.clone()), report);
        assert_eq!(
            carried.into_base(),
            Some(message::AgentMessage::Orphan { reaches: Vec::new() })
        );
    }

    #[test]
    fn departed_nodes_are_forgotten_but_stay_fenced() {
        let mut state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0));
        for number in 1..=4096 {
            let NodeReport { node, store, boot, address, slots, pid, .. } =
                report(&format!("n{number}"));
            let (incarnation, cause, at) = (Incarnation(number), String::new(), Timestamp(0));
            state.apply(Command::Admit {
                node: node.clone(),
                store,
                boot,
                address,
                slots,
                pid,
                at,
            });
            match number {
                1 => {}
                2 => _ = state.apply(Command::Refuse { node, incarnation, cause, at }),
                _ => {
                    let evict = Command::Evict { node, incarnation, cause, at };
                    state.apply_any(evict.with_kind(FailureKind::Other));
                }
            }
        }
        assert_eq!(state.nodes.len(), 1024 + 3);
        assert_eq!(state.ext().removals.len(), 1024 + 1);
        let known = ["n1", "n2", "n3", "n4095"].map(|name| state.nodes.contains_key(&node(name)));
        assert_eq!(known, [true, true, false, true]);
        let is_fenced = [Some(3), None, Some(4097)].map(|own| {
            let report = NodeReport { incarnation: own.map(Incarnation), ..report("n3") };
            let beat = Beat { from: Some(report.store), sent_micros: 0 };
            let heard = Leader::new(node("n1"), at(0)).hear(&state, beat, report, at(0));
            matches!(heard, Hearing::Fenced { .. })
        });
        assert_eq!(is_fenced, [true, false, false]);
    }

    #[test]
    fn ls_2_whoever_did_not_listen_accuses_nobody() {
        let spec = JobSpec::plain();
        let state = JobState::found(spec, Era(0), Timestamp(0));
        let mut leader = Leader::new(node("n1"), at(0));
        leader.hear(&state, Beat { from: None, sent_micros: 0 }, report("n2"), at(0));
        let silence = |leader: &Leader| leader.view.now - leader.view.heard[&node("n2")].at;
        leader.refresh(&state, at(500));
        assert_eq!(silence(&leader), Duration::from_millis(500), "it listened");
        // Stopped for seconds: what the others said meanwhile is still in the queue.
        leader.ticked(true);
        leader.refresh(&state, at(3_000));
        assert_eq!(silence(&leader), Duration::ZERO, "it was away itself");
        leader.ticked(false);
        leader.refresh(&state, at(3_100));
        assert_eq!(silence(&leader), Duration::from_millis(100), "silence counts anew");
    }
}
