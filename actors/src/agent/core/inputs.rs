//! The entry point of the agent core: `on_input` passes each input to the part that it concerns,
//! and `tick` lists the periodic work in order.

use std::{sync::Arc, time::Duration};

use job::{
    leader::Moment,
    reforming::Begun,
    supervised::Urgency,
    vocabulary::{AgentMessage, Event, FromWorker, ToWorker},
};
use job_types::{StoreId, WorkerId};

use super::{
    AgentCore, Leadership,
    io::{Effect, Input, RaftCall, RaftResult, Record, WorkerEvent},
    notice::Notice,
};
use crate::{
    agent::{
        ending::{Outcome, Wish},
        folder::storage::TaskResult,
    },
    control_group::{Role, Status},
};

impl AgentCore {
    /// Returns the effects that the driver is to perform, in order.
    pub fn on_input(&mut self, input: Input, at: Moment) -> Vec<Effect> {
        if self.shutdown.has_exited {
            return Vec::new();
        }
        self.cx.set_time(at.now);
        self.dispatch(input);
        while let Some(message) = self.cx.loopback.pop_front() {
            self.on_message(self.cx.me.store, message);
        }
        self.poll_backlog();
        self.shutdown.poll(&mut self.cx, &self.workers, self.leadership.is_some());
        self.observe_effects();
        std::mem::take(&mut self.cx.effects)
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Flushed => {
                self.is_flush_pending = false;
                if std::mem::take(&mut self.heartbeat_after_flush) {
                    self.heartbeat();
                }
                self.decide();
            }
            Input::State(job) => self.cx.job = job,
            Input::Applied(index, events) => self.on_applied(index, events),
            Input::RaftStatus(status) => self.on_raft_status(status),
            Input::Raft(result) => self.on_raft(result),
            Input::Storage(result) => self.on_storage(result),
            Input::Command(result) => self.on_command(result),
            Input::LinkUp(store, node) => {
                self.cx.emit(Effect::Raft(RaftCall::Reachable(store)));
                for dead in self.cx.declared_dead.nodes().filter(|dead| **dead != node) {
                    self.cx.effects.push(Effect::Send(store, AgentMessage::Dead(dead.clone())));
                }
                self.cx.links.insert(store, node);
                self.dead_peers.retain(|(dead, _)| *dead != store);
                self.heartbeat();
            }
            Input::LinkDown(store) => {
                self.cx.links.remove(&store);
                self.cx.emit(Effect::Raft(RaftCall::Unreachable(store)));
            }
            Input::PeerDied(store, boot) => {
                if self.cx.raft.leader == Some(store.raft_id()) {
                    self.cx.emit(Effect::Raft(RaftCall::LeaderDied(store)));
                }
                self.dead_peers.insert((store, boot));
                // A whole rack may fail at once, so one heartbeat reports all queued deaths.
                self.heartbeat_after_flush = true;
                self.decide_soon();
            }
            Input::Peer(from, message) => self.on_message(from, message),
            Input::Worker(worker, event) => self.on_worker(worker, event),
            Input::Wish(request) => {
                match request {
                    Wish::EndNow => self.end(Some(Outcome::Interrupted)),
                    Wish::StopJob => self.shutdown.stops_job = true,
                    Wish::Leave => self.shutdown.leave(),
                    Wish::LeaveBy(deadline) => self.shutdown.on_preemption(&self.cx, deadline),
                }
                self.reconcile();
                self.heartbeat();
            }
            Input::Announced => self.quorum.on_announced(self.cx.now()),
            Input::Fate(status) => self.on_job_status(status),
            Input::Probed(result) => self.on_probed(result),
            Input::DeclareDead(nodes) => {
                for node in nodes {
                    self.cx.broadcast(AgentMessage::Dead(node.clone()));
                    self.cx.send(self.cx.me.store, AgentMessage::Dead(node));
                }
            }
            Input::Request(id, request) => self.requests.submit(&mut self.cx, id, request),
            Input::EraChanged(result) => {
                if let Err(why) = &result {
                    tracing::warn!(why, "this node is in no newer era yet");
                }
                self.with_quorum(|quorum, host| quorum.on_attempt_ended(result.is_ok(), host.now));
            }
            Input::EraClaimed(begun) => {
                self.with_quorum(|quorum, host| quorum.on_era_won(begun, host.now))
            }
            Input::EraRefused(why) => {
                tracing::warn!(why, "this node is in no newer era yet");
                self.with_quorum(|quorum, host| quorum.on_refused(&why, host.now));
            }
            Input::EraFound(begun) => {
                self.with_quorum(|quorum, host| quorum.on_era_begun(host, begun))
            }
            Input::Outage(why) => {
                self.cx.on_folder_result(Some(why.clone()));
                self.on_stalled_request(why, self.cx.timeouts.join);
            }
            Input::OtherRelease(why) => {
                self.cx.other_release = Some((self.cx.job.incarnations, why))
            }
            Input::Store(error) => self.on_raft_store(error),
        }
    }

    fn tick(&mut self) {
        let late = self.is_late();
        if late {
            self.cx.on_false_alarm();
        }
        self.cx.timeout_scale.tick(&self.cx.timeouts, self.cx.now());
        if self.cx.since(self.next_tick) > self.cx.timeouts.lease {
            self.quorum.folder_mut().on_wake_up(self.cx.now());
        }
        self.next_tick = self.cx.now() + self.cx.timeouts.beat;
        self.count_nodes();
        if self.is_exiting() {
            return;
        }
        if let Some(at) = self.shutdown.abandon_at(&self.cx, &self.workers) {
            self.cx.send_to_leader(AgentMessage::AbandonIn(at.saturating_sub(self.cx.now())));
        }
        if self.quorum.is_overtaken() {
            self.workers.suspend(&mut self.cx);
        }
        self.cx.clear_resolved_errors();
        self.workers.tick(&mut self.cx, late);
        self.reconcile();
        self.requests.retry(&mut self.cx);
        self.recover_quorum();
        self.probe_if_due();
        let seal = self.cx.next_seal();
        self.with_quorum(|quorum, host| quorum.tick(host, seal));
        self.heartbeat();
        if let Some(leadership) = &mut self.leadership {
            leadership.tick(&mut self.cx, late);
        }
        self.decide();
        self.check_stall();
    }

    /// Whether the tick is overdue. An agent that was paused must not blame others for silence.
    fn is_late(&self) -> bool {
        self.cx.timeouts.is_late(self.next_tick, self.cx.now())
    }

    fn on_applied(&mut self, index: u64, events: Vec<Event>) {
        self.cx.on_commit();
        // The state may be ahead of the events, so a leader waits for the event of its own
        // admission. A follower does not wait, because a snapshot may have replaced that event.
        self.has_replayed |= self.cx.myself().is_some_and(|me| {
            let admits_me = |event: &Event| match event {
                Event::NodeAdmitted { incarnation, .. } => *incarnation == me.incarnation,
                _ => false,
            };
            !self.leads() || events.iter().any(admits_me)
        });
        for event in events {
            self.cx.emit(Effect::Record(Record::Event(self.cx.job.era, index, event.clone())));
            if let Some(leadership) = &mut self.leadership {
                leadership.on_event(&mut self.cx, &event, self.has_replayed);
            }
            let state = Arc::clone(&self.cx.job);
            let leads = self.leads() && self.has_replayed;
            self.cx.emit(Effect::Notice(Notice::Event { event, state, leads }));
        }
        self.requests.answer(&mut self.cx);
        self.reconcile();
        self.decide();
    }

    fn on_raft_status(&mut self, status: Status) {
        self.cx.raft = status;
        if let Some(failure) = self.cx.raft.failure.clone() {
            return self.on_raft_failure(&failure);
        }
        let term = self.cx.raft.term;
        match (self.cx.raft.role == Role::Leader, self.leads()) {
            (true, false) => {
                tracing::info!(term, "this node leads the job");
                self.leadership = Some(Leadership::take_over(&mut self.cx));
                self.heartbeat();
            }
            (false, true) => {
                tracing::info!(term, "this node leads the job no more");
                self.leadership = None;
                // The next leader records the checkpoint.
                self.cx.writes.unrecorded = None;
            }
            _ => {}
        }
    }

    fn on_raft(&mut self, result: RaftResult) {
        if let RaftResult::ReadBarrier { beats, passed: true } = &result {
            self.grant_leases(beats);
        }
        if let Some(leadership) = &mut self.leadership {
            leadership.on_raft(&mut self.cx, &result);
        }
        // A rejected decision would be rejected again, so the retry waits for the next tick.
        if matches!(result, RaftResult::Decided { passed: true }) {
            self.decide();
        }
    }

    fn on_storage(&mut self, result: TaskResult) {
        match result {
            TaskResult::Written(kind, result) => {
                self.cx.on_written(kind, result);
                if !self.leads() && !self.is_exiting() {
                    self.cx.writes.unrecorded = None;
                }
                self.cx.clear_resolved_errors();
                if self.leadership.as_ref().is_some_and(Leadership::awaits_ledger) {
                    self.decide();
                }
            }
            TaskResult::Looked { sight, .. } => {
                let is_exiting = self.is_exiting();
                self.with_quorum(|quorum, host| quorum.on_read(host, sight, is_exiting));
            }
            TaskResult::Pulsed(result) => self.on_storage_heartbeat_written(result),
            TaskResult::FilesChecked { intact } => self.verifier.on_checked(&mut self.cx, intact),
            TaskResult::Leader(result) => {
                let is_retried = result.is_retried();
                if let Some(leadership) = &mut self.leadership {
                    leadership.on_storage(&mut self.cx, result);
                }
                if !is_retried {
                    self.decide();
                }
            }
        }
    }

    /// Handles a message from a peer, or from this agent itself.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn on_message(&mut self, from: StoreId, message: AgentMessage) {
        self.cx.observe_message(from, &message);
        match message {
            AgentMessage::Answer { sent_micros, pulse } => {
                self.quorum.on_answer(Duration::from_micros(sent_micros), pulse, self.cx.now());
                let lease = self.lease();
                self.workers.renew_leases(&mut self.cx, &lease);
            }
            AgentMessage::Survivor(peer) => {
                let Some(name) = self.cx.links.get(&from) else { return };
                let is_voter = self.cx.raft.voters.contains(&from.raft_id());
                self.quorum.on_peer(name.clone(), *peer, is_voter, self.cx.now());
            }
            AgentMessage::Dead(node) => self.cx.declared_dead.insert(node, self.cx.now()),
            AgentMessage::Fenced { boot, kind, cause, refused } => {
                if boot == self.cx.me.boot {
                    self.end_as(kind, Some(self.shutdown.evicted(kind, &cause, refused)));
                }
            }
            AgentMessage::StorageError(error) => self.cx.on_storage_error_elsewhere(error),
            AgentMessage::TimedOut(generation) => self.workers.time_out(&mut self.cx, generation),
            AgentMessage::Hurry(generation) => self.workers.hurry(&mut self.cx, generation),
            AgentMessage::CancelSave(save) => self.workers.cancel_save(&mut self.cx, save),
            AgentMessage::Unneeded { boot, worker } => {
                if boot == self.cx.me.boot {
                    self.workers.on_unneeded(&mut self.cx, worker);
                }
            }
            AgentMessage::Alerted(age) => self.on_alerted(age),
            AgentMessage::EraBegun { era, address, ca_pin } => {
                self.with_quorum(|quorum, host| {
                    quorum.on_era_begun(host, Begun { era, address, ca_pin })
                });
            }
            AgentMessage::ResendIndexes => self.workers.resend_indexes(),
            AgentMessage::Verify { id, step, record } => {
                let request = super::verification::Request { leader: from, id, step, record };
                self.verifier.on_request(&mut self.cx, request);
            }
            // `observe_message` has handled the clock.
            AgentMessage::Clock { .. } => {}
            AgentMessage::Heartbeat(_)
            | AgentMessage::Drain(..)
            | AgentMessage::Readmit(_)
            | AgentMessage::Tokens(_)
            | AgentMessage::Sealing(_)
            | AgentMessage::Working
            | AgentMessage::Stalled(_)
            | AgentMessage::Verified { .. }
            | AgentMessage::AbandonIn(_) => {
                let Some(leadership) = &mut self.leadership else { return };
                if leadership.on_message(&mut self.cx, from, message) {
                    self.decide_soon();
                }
            }
        }
    }

    fn on_worker(&mut self, worker: WorkerId, event: WorkerEvent) {
        if matches!(event, WorkerEvent::Spawned { .. }) {
            let first = if self.is_exiting() { ToWorker::End } else { self.lease() };
            self.cx.tell(worker, first);
        }
        if let WorkerEvent::Message(FromWorker::OutOfData(why)) = &event {
            self.shutdown.give_up(&mut self.cx, &format!("its worker cannot run: {why}"));
            self.heartbeat();
        }
        if self.workers.on_event(&mut self.cx, worker, event) == Urgency::Now {
            self.heartbeat();
        }
    }

    /// Schedules one decision for all queued inputs, because a decision looks at every node.
    fn decide_soon(&mut self) {
        if !std::mem::replace(&mut self.is_flush_pending, true) {
            self.cx.emit(Effect::Flush);
        }
    }

    fn decide(&mut self) {
        let late = self.is_late();
        let may_decide = !self.is_exiting() && !self.quorum.is_overtaken();
        if may_decide && let Some(leadership) = &mut self.leadership {
            leadership.decide(&mut self.cx, late, (self.entropy)());
        }
    }
}
