//! What the elected agent does in addition: it passes heartbeats to the planner, proposes the
//! planner's decisions to Raft, and completes checkpoints. Start reading at `decide`.
//!
//! None of this state is replicated. A new leader rebuilds it from heartbeats.

pub(super) mod announcements;
mod assembly;
mod commits;

use std::time::Duration;

use job::{
    deadlines::Deadline,
    hosts::HostChange,
    incident::LastStep,
    leader::{Arrival, Leader, Members, Receipt},
    plan::Timestamp,
    planner::{self, Limits},
    state::Node,
    storage::StorageError,
    vocabulary::{AgentMessage, Command, Event, Heartbeat},
};
use job_types::{NodeId, Step, StoreId};

use super::{
    Context,
    io::{Effect, RaftCall, RaftResult},
    leaving::Deadlines,
    notice::Notice,
    verification::Verifications,
};
use crate::agent::folder::storage::{LeaderResult, Task, Write};
use announcements::Announcements;
use assembly::FailedSave;
use commits::Commits;

#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) planner: Leader,
    verifications: Verifications,
    commits: Commits,
    /// The earliest retry of a failed write to the ledger.
    republish_at: Duration,
    /// Since when the end of the job has been waiting for the ledger.
    ending_since: Option<Duration>,
    /// The newest save whose index could not be written.
    unwritten_index: Option<FailedSave>,
    /// The newest save of which the folder lacks a shard.
    missing_shard: Option<FailedSave>,
    announcements: Announcements,
    /// The oldest storage error in the heartbeats, apart from nodes that stand by as non-writers.
    storage_error: Option<StorageError>,
    /// The command that commits a damaged checkpoint's predecessor again. The job may have retired
    /// the predecessor, but the folder keeps it if the damage is found before the deletion.
    fallback: Option<Command>,
    /// When a rank was last reported to be at work (LIVE-3).
    pub(super) last_work: Duration,
    next_lease_round: Duration,
    deadlines: Deadlines,
    pub(super) waiting: Option<String>,
    pub(super) decisions: u64,
}

impl Leadership {
    /// Starts to lead, and records in the ledger what the previous leader may have left out.
    pub(super) fn take_over(cx: &mut Context) -> Self {
        cx.publish();
        Self {
            planner: Leader::new(cx.me.node.clone(), cx.settings.clone(), cx.at),
            verifications: Verifications::new(cx.raft.term),
            commits: Commits::default(),
            republish_at: cx.now(),
            ending_since: None,
            unwritten_index: None,
            missing_shard: None,
            announcements: Announcements::default(),
            storage_error: None,
            fallback: None,
            last_work: cx.now(),
            next_lease_round: cx.now(),
            deadlines: Deadlines::new(cx.now()),
            waiting: None,
            decisions: 0,
        }
    }

    pub(super) fn awaits_ledger(&self) -> bool {
        self.ending_since.is_some()
    }

    /// `late` means that this process was paused, so the others' silence proves nothing (LS-2).
    pub(super) fn tick(&mut self, cx: &mut Context, late: bool) {
        self.planner.ticked(late);
        self.planner.set_declared_dead(cx.declared_dead.nodes().cloned().collect());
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
        for (node, save) in self.planner.doomed_uploads(&cx.job) {
            if let Some(&Node { store, .. }) = cx.job.nodes.get(node) {
                cx.send(store, AgentMessage::CancelSave(save));
            }
        }
        if cx.writes.unrecorded.is_some() && cx.now() >= self.republish_at {
            self.republish_at = cx.now() + cx.timeouts.budget;
            cx.publish();
        }
        self.retry_failed_saves(cx);
        self.announcements.tick(cx);
        self.update_storage_error(cx);
        let members =
            Members { voters: &cx.raft.voters, learners: &cx.raft.learners, leader: cx.raft.id };
        if let Some((change, reason)) = self.planner.change(&cx.job, members) {
            tracing::debug!(?change, ?reason, "changing the control group");
            cx.emit(Effect::Raft(RaftCall::Change(change)));
        }
    }

    fn update_storage_error(&mut self, cx: &Context) {
        let errors = self.planner.view().heartbeats().filter_map(|(name, beat)| {
            let error = beat.storage_error.as_ref()?;
            if stands_by_as_non_writer(cx, name) { None } else { Some(error) }
        });
        self.storage_error = errors.min_by_key(|error| error.since).cloned();
        // The oldest error may only say that shards are missing. The non-writer is the cause.
        if let Some(error) = &mut self.storage_error
            && let Some((name, why)) = non_writer_with_rank(cx)
        {
            error.why =
                format!("node {name}: {why}; no checkpoint is complete while that node has a rank");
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
            AgentMessage::Heartbeat(beat) if beat.store == from => {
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
            | AgentMessage::CancelSave(_)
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
        let Heartbeat { store, boot, .. } = heartbeat;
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
                    cx.on_false_alarm();
                }
                if let Some((era, step)) = reached_before {
                    self.announcements.on_reached(cx, era, step);
                }
                if let Some(error) = self.storage_error.clone() {
                    cx.send(store, AgentMessage::StorageError(error));
                }
                if lacks_indexes {
                    cx.send(store, AgentMessage::ResendIndexes);
                }
                self.begin_lease_round(cx);
                is_news
            }
        }
    }

    /// LS-1: heartbeats are answered after a quorum round that began after they arrived. A round
    /// goes to every node, so a round for each heartbeat would make the traffic quadratic.
    fn begin_lease_round(&mut self, cx: &mut Context) {
        if cx.now() >= self.next_lease_round
            && let Some(beats) = self.planner.begin_round(cx.now())
        {
            self.next_lease_round = cx.now() + Deadline::LeaseRound.of(&cx.timeouts);
            cx.emit(Effect::Raft(RaftCall::ReadBarrier(beats)));
        }
    }

    pub(super) fn on_raft(&mut self, cx: &mut Context, result: &RaftResult) {
        match result {
            RaftResult::ReadBarrier { .. } => {
                self.planner.round_ended();
                self.begin_lease_round(cx);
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
            Event::Planned { .. } => self.deadlines = Deadlines::new(cx.now()),
            Event::CheckpointCommitted { step, .. } => {
                self.commits.on_committed(cx, *step);
                cx.publish();
            }
            // CKPT-3: older checkpoints remain, and `Write::Retire` would delete those too.
            Event::CheckpointRetired { step }
                if cx.job.checkpoints.range(..step).next().is_some() =>
            {
                cx.publish()
            }
            Event::CheckpointRetired { step } => {
                let verified = self.planner.intact_checkpoints().collect();
                cx.write(Write::Retire { era: cx.job.era, through: *step, verified });
            }
            Event::JobFailed { .. } => self.commits = Commits::default(),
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
            LeaderResult::Assembled(step, generation, result) => {
                self.on_assembled(cx, (step, generation), result)
            }
            LeaderResult::Published(step, files) => {
                self.verifications.on_published(cx, &mut self.planner, step, files)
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

    /// Removes the job's end from `commands` until the ledger has every checkpoint, or the storage
    /// timeout has passed. After the end, no node would be left to retry the write (STORE-1).
    fn await_ledger(&mut self, cx: &Context, commands: &mut Vec<Command>) {
        let ends =
            |command: &Command| matches!(command, Command::Finish { .. } | Command::Stopped { .. });
        // CKPT-4: a checkpoint that is being examined may be about to leave the ledger.
        let is_recorded =
            cx.writes.is_recorded() && !self.verifications.suspects_damage(cx.newest_checkpoint());
        if is_recorded || !commands.iter().any(ends) {
            self.ending_since = None;
            return;
        }
        let since = *self.ending_since.get_or_insert(cx.now());
        if cx.since(since) < cx.settings.storage_timeout() {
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
        // Steps are ordered by time, and the final step must replace every step reported so far.
        let heard = cx.time.clock.last_step().map_or(cx.job.incidents.until(), |last| last.at);
        Some(LastStep::new(Timestamp(heard.0.saturating_add(1)), step, Some(tokens)))
    }

    /// Asks the planner what to do, proposes its commands to Raft, and performs its effects.
    pub(super) fn decide(&mut self, cx: &mut Context, late: bool, entropy: [u8; 32]) {
        if late {
            // Inputs that queued up while this process was paused arrive before the late tick.
            self.planner.ticked(true);
        }
        self.verifications.discard_stale(cx, &mut self.planner);
        let limits = Limits::from(&cx.stretched());
        let awaited = cx.backlog.iter().flat_map(|backlog| backlog.retained(&cx.job));
        self.planner.retain_checkpoints(awaited.chain(cx.best_checkpoints()).collect());
        // The planner decides nothing during a search for a layout, or until `proposal_ended`.
        let Some(mut decision) = self.planner.decide(&cx.job, &limits, cx.at, entropy) else {
            return cx.effects.extend(self.planner.take_search().map(Effect::Search));
        };
        self.decisions += 1;
        // A seal that must wait for a storage heartbeat (see `write_ahead`) is decided again later.
        let seal = decision.commands.iter().position(|command| matches!(command, Command::Seal(_)));
        if let Some(index) = seal
            && !cx.may_seal()
        {
            decision.commands.truncate(index);
            if decision.commands.is_empty() {
                self.planner.proposal_ended();
            }
        }
        self.await_ledger(cx, &mut decision.commands);
        self.record_checksums(&mut decision.commands);
        let final_step = self.final_step(cx, &decision.commands);
        decision.commands.splice(..0, final_step.map(Command::RecordLastStep));
        cx.timestamp_plans(&mut decision.commands);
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
                // CKPT-1: if this node sees the wrong folder, every checkpoint seems to be gone.
                // `unread` makes the planner ask again.
                let others_write = self.planner.view().has_writer_besides(&cx.me.node);
                if others_write && !cx.prober.works() {
                    self.planner.unread(step);
                } else {
                    let corruption = self.planner.taint(&cx.job, step);
                    self.verifications.start(cx, step, corruption, others_write);
                }
            }
            planner::Effect::Discard { era, generation, step } => {
                cx.write(Write::Discard { era, generation, step })
            }
            planner::Effect::Assemble { era, generation, step, mut shards } => {
                self.planner.attach_indexes(&mut shards);
                self.commits.on_assembling(cx, (step, generation));
                let task = Task::Assemble { era, generation, step, shards, at: cx.at.clock };
                cx.emit(Effect::Storage(task));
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
