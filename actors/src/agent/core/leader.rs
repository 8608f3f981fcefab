//! The leader's tasks: collecting heartbeats, proposing the planner's decisions, and completing
//! checkpoints. All of this state is rebuilt from heartbeats after an election.

use std::{collections::BTreeMap, time::Duration};

use job::{
    Generation, NodeId, Step, StoreId,
    failure::FailureKind,
    incident::LastStep,
    leader::Members,
    plan::Timestamp,
    planner::{self, Limits},
    report::NodeReport,
    storage::{Retry, StorageError},
    unstable::{
        AgentMessage, Arrival, Command, Deadline, Event, Heartbeat, Leader, Node, Receipt,
        hosts::HostChange,
    },
};

use super::{
    Context,
    announcements::Announcements,
    commits::Commits,
    deadline::Deadlines,
    io::{Effect, RaftCall, RaftResult},
    notice::Notice,
    verification::Verifications,
};
use crate::agent::folder::{
    assembly::{AssemblyError, AssemblyErrorKind},
    storage::{LeaderResult, Task, Write},
};

/// The longest pause between two attempts at an index.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Leadership {
    planner: Leader,
    verifications: Verifications,
    commits: Commits,
    /// The earliest retry of a failed write to the ledger.
    republish_at: Duration,
    /// Since when the end of the job has been waiting for the ledger.
    ending_since: Option<Duration>,
    /// The newest save whose index could not be written, and whether it waits for a retry.
    reassembly: Option<((Step, Generation), Retry, bool)>,
    /// The same for the newest save of which the folder lacks a shard.
    incomplete: Option<((Step, Generation), Retry, bool)>,
    announcements: Announcements,
    /// The oldest error that a node reports, unless that node stands by for it.
    storage_error: Option<StorageError>,
    /// Commits the predecessor of a damaged checkpoint again. The job may have retired it, while
    /// the folder kept it because the damage came to light before the deletion.
    fallback: Option<Command>,
    /// When a rank was last reported to be at work (LIVE-3).
    last_work: Duration,
    next_round: Duration,
    deadlines: Deadlines,
    waiting: Option<String>,
    decisions: u64,
}

impl Leadership {
    /// Also finishes what the previous leader may have left half done.
    pub(super) fn take_over(cx: &mut Context) -> Self {
        cx.publish();
        Self {
            planner: Leader::new(cx.me.node.clone(), cx.settings.clone(), cx.at),
            verifications: Verifications::new(cx.raft.term),
            commits: Commits::default(),
            republish_at: cx.now(),
            ending_since: None,
            reassembly: None,
            incomplete: None,
            announcements: Announcements::default(),
            storage_error: None,
            fallback: None,
            last_work: cx.now(),
            next_round: cx.now(),
            deadlines: Deadlines::new(cx.now()),
            waiting: None,
            decisions: 0,
        }
    }

    pub(super) fn waiting(&self) -> Option<String> {
        self.waiting.clone()
    }

    pub(super) fn standbys(&self, cx: &Context) -> Vec<job::unstable::Standby> {
        self.planner.standbys(&cx.job)
    }

    pub(super) fn domains(&self) -> BTreeMap<NodeId, String> {
        let heartbeats = self.planner.view().heartbeats();
        heartbeats.filter_map(|(name, beat)| Some((name.clone(), beat.domain.clone()?))).collect()
    }

    /// The time since a rank was at work.
    pub(super) fn idle(&self, cx: &Context) -> Duration {
        cx.since(self.last_work)
    }

    pub(super) fn awaits_ledger(&self) -> bool {
        self.ending_since.is_some()
    }

    pub(super) fn is_proposing(&self) -> bool {
        self.planner.is_proposing()
    }

    pub(super) fn decisions(&self) -> u64 {
        self.decisions
    }

    pub(super) fn tick(&mut self, cx: &mut Context, late: bool) {
        self.planner.ticked(late);
        self.planner.set_declared_dead(cx.declared.nodes().cloned().collect());
        if late {
            self.last_work = cx.now();
        }
        self.deadlines.tick(cx);
        self.verifications.tick(cx, &mut self.planner);
        self.commits.poll(cx);
        for (node, worker) in self.planner.unneeded(&cx.job, &Limits::from(&cx.timeouts)) {
            if let Some(&Node { store, boot, .. }) = cx.job.nodes.get(&node) {
                cx.send(store, AgentMessage::Unneeded { boot, worker });
            }
        }
        if cx.writes.unrecorded.is_some() && cx.now() >= self.republish_at {
            self.republish_at = cx.now() + cx.timeouts.budget;
            cx.publish();
        }
        if let Some(((step, generation), retry, waits)) = &mut self.reassembly
            && cx.now() >= retry.due
            && std::mem::take(waits)
        {
            self.planner.reassemble(*step, *generation);
        }
        if let Some(((step, generation), retry, waits)) = &mut self.incomplete
            && cx.now() >= retry.due
            // Until it is repaired, a non-writer would only fill its own disk with shards.
            && (non_writer_with_rank(cx).is_none()
                || cx.since(retry.since) >= cx.settings.storage_timeout)
            && std::mem::take(waits)
        {
            self.planner.repeat_save(*generation, *step);
        }
        self.announcements.tick(cx);
        let errors = self.planner.view().heartbeats().filter_map(|(name, beat)| {
            let error = beat.storage_error.as_ref()?;
            if stands_by_as_non_writer(cx, name) { None } else { Some(error) }
        });
        self.storage_error = errors.min_by_key(|error| error.since).cloned();
        // The oldest error may be this node's, which only misses the other's shards.
        if let Some(error) = &mut self.storage_error
            && let Some((name, why)) = non_writer_with_rank(cx)
        {
            error.why =
                format!("node {name}: {why}; no checkpoint is complete while that node has a rank");
        }
        let members =
            Members { voters: &cx.raft.voters, learners: &cx.raft.learners, leader: cx.raft.id };
        if let Some((change, reason)) = self.planner.change(&cx.job, members) {
            tracing::debug!(?change, ?reason, "changing the control group");
            cx.emit(Effect::Raft(RaftCall::Change(change)));
        }
    }

    /// Returns whether a decision may follow from the message.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context,
        from: StoreId,
        message: AgentMessage,
    ) -> bool {
        match message {
            AgentMessage::Heartbeat(beat) if beat.report.store == from => {
                return self.on_heartbeat(cx, *beat);
            }
            AgentMessage::Verified { id, intact } => {
                return self.verifications.on_answer(cx, &mut self.planner, id, intact);
            }
            AgentMessage::Drain(node, incarnation) => {
                cx.propose(Command::Leave { node, incarnation, at: cx.at.clock })
            }
            AgentMessage::Readmit(node) => {
                cx.propose(Command::ChangeHost(node, HostChange::Readmit { at: cx.at.clock }))
            }
            AgentMessage::Tokens(change) => cx.propose(Command::ChangeTokens(change)),
            AgentMessage::Sealing(generation) => {
                self.planner.extend_seal(generation, cx.now());
                if self.deadlines.has_expired() {
                    cx.send(from, AgentMessage::Hurry(generation));
                }
            }
            AgentMessage::AbandonIn(time) => {
                self.deadlines.insert(from, cx.now().saturating_add(time))
            }
            AgentMessage::Working => self.last_work = cx.now(),
            AgentMessage::Stalled(generation) if cx.since(self.last_work) > cx.timeouts.step => {
                cx.send(from, AgentMessage::TimedOut(generation));
            }
            AgentMessage::Heartbeat(_)
            | AgentMessage::Stalled(_)
            | AgentMessage::Answer { .. }
            | AgentMessage::Fenced { .. }
            | AgentMessage::TimedOut(_)
            | AgentMessage::ResendIndexes
            | AgentMessage::Unneeded { .. }
            | AgentMessage::Verify { .. }
            | AgentMessage::Hurry(_)
            | AgentMessage::Alerted(_)
            | AgentMessage::EraBegun { .. }
            | AgentMessage::StorageError(_)
            | AgentMessage::Clock { .. }
            | AgentMessage::Survivor(_)
            | AgentMessage::Dead(_) => {}
        }
        false
    }

    fn on_heartbeat(&mut self, cx: &mut Context, heartbeat: Heartbeat) -> bool {
        let NodeReport { store, boot, .. } = heartbeat.report;
        let reached_before = heartbeat.reached_before;
        let arrival = Arrival {
            at: cx.at,
            is_own: store == cx.me.store,
            limits: Limits::from(&cx.timeouts),
            lease_grace: cx.stretched().seal,
        };
        match self.planner.hear(&cx.job, heartbeat, arrival) {
            Receipt::Stale => false,
            Receipt::Fenced { kind, cause, refused } => {
                cx.send(store, AgentMessage::Fenced { boot, kind, cause, refused });
                false
            }
            Receipt::Accepted { is_news, ends_silence, lacks_indexes } => {
                if ends_silence {
                    cx.doubt();
                }
                if let Some(reached) = reached_before {
                    self.announcements.on_reached(cx, reached);
                }
                if let Some(error) = self.storage_error.clone() {
                    cx.send(store, AgentMessage::StorageError(error));
                }
                if lacks_indexes {
                    cx.send(store, AgentMessage::ResendIndexes);
                }
                self.begin_round(cx);
                is_news
            }
        }
    }

    /// LS-1: heartbeats are answered after a quorum round that began after they arrived. A round
    /// goes to every node, so a round for each heartbeat would make the traffic quadratic.
    fn begin_round(&mut self, cx: &mut Context) {
        if cx.now() >= self.next_round
            && let Some(beats) = self.planner.begin_round(cx.now())
        {
            self.next_round = cx.now() + Deadline::LeaseRound.of(&cx.timeouts);
            cx.emit(Effect::Raft(RaftCall::ReadBarrier(beats)));
        }
    }

    pub(super) fn on_raft(&mut self, cx: &mut Context, result: &RaftResult) {
        match result {
            RaftResult::ReadBarrier { .. } => {
                self.planner.round_ended();
                self.begin_round(cx);
            }
            RaftResult::Decided { .. } => self.planner.proposal_ended(),
            RaftResult::Changed => self.planner.change_ended(),
            RaftResult::Proposed => {}
        }
    }

    /// `is_news` is false while a restarted node replays its log.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn on_event(&mut self, cx: &mut Context, event: &Event, is_news: bool) {
        self.planner.on_event(event, event.failure_kind(&cx.job), cx.at);
        match event {
            Event::Planned { .. } => self.deadlines.on_planned(cx.now()),
            Event::CheckpointCommitted { step, .. } => {
                self.commits.on_committed(cx, *step);
                cx.publish();
            }
            // CKPT-3: older checkpoints outlast this one.
            Event::CheckpointRetired { step }
                if cx.job.checkpoints.range(..step).next().is_some() =>
            {
                cx.publish()
            }
            Event::CheckpointRetired { step } => {
                let verified = self.planner.intact_checkpoints().collect();
                cx.write(Write::Retire { era: cx.job.era, through: *step, verified });
            }
            Event::JobFailed { .. } => self.commits.clear(),
            Event::LossExploded { .. } | Event::LossRecovered { .. } if !is_news => {}
            Event::LossExploded { rise, checkpoint } => cx.warn(match checkpoint {
                Some(step) => format!("{rise}. The checkpoint of step {step} is kept"),
                None => format!("{rise}. There is no checkpoint from before"),
            }),
            Event::LossRecovered { rise, .. } => {
                cx.warn(format!("the loss has recovered from its rise at step {}", rise.first))
            }
            Event::NodeAdmitted { .. }
            | Event::NodeEvicted { .. }
            | Event::NodeRefused { .. }
            | Event::DigestsRecorded { .. }
            | Event::NodeTolerated { .. }
            | Event::ReformingSet(_)
            | Event::TokenAdded { .. }
            | Event::TokenRevoked { .. }
            | Event::NodeHeldBack { .. }
            | Event::NodeExcluded { .. }
            | Event::NodeReadmitted { .. }
            | Event::LayoutChosen { .. }
            | Event::NodePreempted { .. }
            | Event::NodeLeaving { .. }
            | Event::Sealed { .. }
            | Event::Resumed { .. }
            | Event::CheckpointDistrusted { .. }
            | Event::JobStopping { .. }
            | Event::JobStopped { .. }
            | Event::JobStarted { .. }
            | Event::JobFinished { .. } => {}
        }
    }

    pub(super) fn on_storage(&mut self, cx: &mut Context, result: LeaderResult) {
        match result {
            LeaderResult::Assembled(step, generation, Ok(mut command)) => {
                let view = self.planner.view();
                if view
                    .heartbeats()
                    .any(|(_, beat)| beat.recovery_saves.contains(&(generation, step)))
                {
                    command = command.map(Command::for_recovery);
                }
                self.commits.on_assembled(cx, (step, generation), command);
            }
            LeaderResult::Assembled(step, generation, Err(AssemblyError { kind, why })) => {
                let command = match kind {
                    AssemblyErrorKind::Interrupted => {
                        self.on_interrupted_assembly(cx, step, generation, why)
                    }
                    AssemblyErrorKind::MissingShard => {
                        self.on_missing_shard(cx, step, generation, why)
                    }
                    AssemblyErrorKind::Invalid => self.on_failed_assembly(cx, step, why),
                };
                self.commits.on_assembled(cx, (step, generation), command);
            }
            LeaderResult::Published(step, files) => {
                self.verifications.on_published(cx, step, files)
            }
            LeaderResult::Examined(step, result, predecessor) => {
                self.fallback = predecessor.map(|(step, record)| Command::CommitCheckpoint {
                    era: record.era,
                    generation: record.generation,
                    step,
                    stage: record.stage,
                    files: record.files,
                    stall_micros: 0,
                    at: cx.at.clock,
                    recovery: false,
                });
                self.verifications.on_examined(cx, &mut self.planner, step, result)
            }
        }
    }

    /// STORE-1: the shards stay, and the index is written again until the storage timeout.
    fn on_interrupted_assembly(
        &mut self,
        cx: &mut Context,
        step: Step,
        generation: Generation,
        why: String,
    ) -> Option<Command> {
        let save = (step, generation);
        let previous = self.reassembly.filter(|(known, ..)| *known == save);
        let retry = Retry::after(previous.map(|(_, retry, _)| retry), cx.now(), MAX_RETRY_PAUSE);
        if cx.since(retry.since) >= cx.settings.storage_timeout {
            cx.write(Write::Discard { era: cx.job.era, generation, step });
            return self.on_failed_assembly(cx, step, why);
        }
        self.reassembly =
            self.reassembly.filter(|(known, ..)| *known > save).or(Some((save, retry, true)));
        cx.on_save_error(
            step,
            format!("checkpoint of step {step} is not complete yet: {why}; retrying"),
        );
        None
    }

    /// STORE-2: a rank or this node has used another folder. If the job waits for that save, a new
    /// generation repeats it, until the storage timeout.
    fn on_missing_shard(
        &mut self,
        cx: &mut Context,
        step: Step,
        generation: Generation,
        why: String,
    ) -> Option<Command> {
        let previous = self.incomplete.filter(|((known, _), ..)| *known == step);
        let retry = Retry::after(previous.map(|(_, retry, _)| retry), cx.now(), MAX_RETRY_PAUSE);
        if cx.since(retry.since) >= cx.settings.storage_timeout {
            return self.on_failed_assembly(cx, step, why);
        }
        if self.incomplete.is_none_or(|(known, ..)| known <= (step, generation)) {
            self.incomplete = Some(((step, generation), retry, true));
        }
        cx.on_save_error(step, format!("checkpoint of step {step} was not completed: {why}"));
        None
    }

    /// STORE-1: nodes exit when the job ends, so it ends only once the ledger has its checkpoints.
    /// Until the storage timeout, removes the end from `commands`.
    fn await_ledger(&mut self, cx: &Context, commands: &mut Vec<Command>) {
        let ends =
            |command: &Command| matches!(command, Command::Finish { .. } | Command::Stopped { .. });
        if cx.writes.is_recorded() || !commands.iter().any(ends) {
            self.ending_since = None;
        } else if cx.since(*self.ending_since.get_or_insert(cx.now())) < cx.settings.storage_timeout
        {
            commands.retain(|command| !ends(command));
            if commands.is_empty() {
                self.planner.proposal_ended();
            }
        }
    }

    /// Adds the checksums that belong to a final report among `commands`.
    fn record_checksums(&self, commands: &mut Vec<Command>) {
        let sums = commands.iter().find_map(|command| {
            let Command::Finish { report, .. } = command else { return None };
            let heartbeats = self.planner.view().heartbeats();
            let mut reported = heartbeats.filter_map(|(_, beat)| beat.checksums.as_ref());
            reported.find(|checksums| checksums.weights_sha256 == report.weights_sha256)
        });
        commands.splice(..0, sums.map(|found| Command::RecordChecksums(found.sums.clone())));
    }

    /// OBS-1: the step at which `commands` end the job, with its token total. Heartbeats do not
    /// suffice: a node that stands by hears of steps late, and a restore is not a step.
    fn final_step(&self, cx: &Context, commands: &[Command]) -> Option<LastStep> {
        let step = commands.iter().find_map(|command| match command {
            Command::Finish { report, .. } => Some(report.step),
            Command::Stopped { .. } => Some(cx.job.committed),
            _ => None,
        })?;
        let members = cx.job.plan.iter().flat_map(|plan| &plan.members);
        let (_, tokens) = members
            .filter_map(|member| self.planner.view().heartbeat(&member.worker.node)?.tokens_seen)
            .find(|(reported, _)| *reported == step && step > Step(0))?;
        // Steps are ordered by time, and this one replaces all that have been heard of.
        let heard = cx.time.clock.last_step().map_or(cx.job.incidents.until(), |last| last.at);
        Some(LastStep::new(Timestamp(heard.0.saturating_add(1)), step, Some(tokens)))
    }

    fn on_failed_assembly(&mut self, cx: &mut Context, step: Step, why: String) -> Option<Command> {
        if step == cx.job.spec.total_steps {
            let why = format!("the last checkpoint, of step {step}, was not completed: {why}");
            let kind = Some(FailureKind::Other);
            return Some(Command::Fail { why, final_: false, at: cx.at.clock, kind });
        }
        cx.on_save_error(step, format!("checkpoint of step {step} was not completed: {why}"));
        // A stop or a handover may be waiting for it.
        if !cx.job.checkpoints.contains_key(&step) {
            self.planner.verified(step, Err(why));
        }
        None
    }

    /// Inputs that queued up while this process was not running come before its `late` tick.
    pub(super) fn decide(&mut self, cx: &mut Context, late: bool, entropy: [u8; 32]) {
        if late {
            self.planner.ticked(true);
        }
        self.verifications.discard_stale(cx, &mut self.planner);
        let limits = Limits::from(&cx.stretched());
        if let Some(backlog) = &cx.backlog {
            self.planner.retain_checkpoints(backlog.retained(&cx.job));
        }
        let decision = self.planner.decide(&cx.job, &limits, cx.at, entropy);
        let Some(mut decision) = decision else {
            return cx.effects.extend(self.planner.take_search().map(Effect::Search));
        };
        self.decisions += 1;
        if let Some(at) = decision.commands.iter().position(|of| matches!(of, Command::Seal(_)))
            && !cx.may_seal()
        {
            decision.commands.truncate(at);
            if at == 0 {
                self.planner.proposal_ended();
            }
        }
        self.await_ledger(cx, &mut decision.commands);
        self.record_checksums(&mut decision.commands);
        let last = self.final_step(cx, &decision.commands);
        decision.commands.splice(..0, last.map(Command::RecordLastStep));
        cx.date_plans(&mut decision.commands);
        if decision.commands.iter().any(|command| matches!(command, Command::Distrust { .. })) {
            decision.commands.extend(self.fallback.clone());
        }
        if decision.commands.is_empty() {
            self.planner.notes(&cx.job).iter().for_each(|note| cx.warn(format!("note: {note}")));
        } else {
            cx.emit(Effect::Raft(RaftCall::Decide(cx.job.pack(decision.commands))));
        }
        for effect in decision.effects {
            self.perform(cx, effect);
        }
        if decision.waiting != self.waiting {
            let notice = decision.waiting.clone().map_or(Notice::WaitEnded, Notice::Waiting);
            cx.emit(Effect::Notice(notice));
            self.waiting = decision.waiting;
        }
    }

    fn perform(&mut self, cx: &mut Context, effect: planner::Effect) {
        match effect {
            planner::Effect::Verify(step) => {
                // CKPT-1: in another folder, every checkpoint would seem to be gone.
                let others_write = self.planner.view().has_writer_besides(&cx.me.node);
                if others_write && !cx.prober.works() {
                    self.planner.unread(step);
                } else {
                    let taint = self.planner.taint(&cx.job, step);
                    self.verifications.start(cx, step, taint, others_write);
                }
            }
            planner::Effect::Discard { era, generation, step } => {
                cx.write(Write::Discard { era, generation, step })
            }
            planner::Effect::Assemble { era, generation, step, mut shards } => {
                self.planner.attach_indexes(&mut shards);
                self.commits.on_assembling(cx, (step, generation));
                cx.emit(Effect::Storage(Task::Assemble {
                    era,
                    generation,
                    step,
                    shards,
                    at: cx.at.clock,
                }));
            }
        }
    }
}

/// A node that cannot write although the newest plan gives it a rank, and why it cannot.
fn non_writer_with_rank(cx: &Context) -> Option<(&NodeId, &String)> {
    cx.job.non_writers().iter().find(|(name, _)| !stands_by_as_non_writer(cx, name))
}

fn stands_by_as_non_writer(cx: &Context, name: &NodeId) -> bool {
    let mut members = cx.job.plan.iter().flat_map(|plan| &plan.members);
    cx.job.non_writers().contains_key(name) && members.all(|member| member.worker.node != *name)
}
