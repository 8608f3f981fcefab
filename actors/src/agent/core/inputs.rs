//! Passes each input to the part of the core that it concerns.

use std::{sync::Arc, time::Duration};

use job::{
    Era, Step, StoreId, WorkerId,
    failure::FailureKind,
    leader::Moment,
    reforming::Begun,
    report::NodeReport,
    state::{Phase, Standing},
    supervised::Urgency,
    unstable::{
        AgentMessage, Event, FromWorker, Heartbeat, Inheritance, Node, ToWorker, record::StopCause,
    },
};

use super::{
    AgentCore, Identity, Leadership, announcements,
    io::{Effect, Input, RaftCall, RaftResult, Record, WorkerEvent},
    notice::Notice,
};
use crate::{
    agent::{
        ending::{Outcome, Wish},
        folder::storage::TaskResult,
    },
    clock::micros,
    control_group::{Role, Status},
};

/// The heartbeats that tell the leader which step a node had reached in an earlier era.
const REACHED_REPORTS: u32 = 24;

impl AgentCore {
    /// Returns the effects that the driver is to perform, in order.
    pub fn on_input(&mut self, input: Input, at: Moment) -> Vec<Effect> {
        if self.shutdown.has_exited() {
            return Vec::new();
        }
        self.cx.set_time(at.now);
        self.dispatch(input);
        while let Some(message) = self.cx.loopback.pop_front() {
            self.on_message(self.cx.me.store, message);
        }
        self.poll_backlog();
        self.shutdown.poll(&mut self.cx, &self.workers, self.leadership.is_some());
        self.date_effects();
        std::mem::take(&mut self.cx.effects)
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Flushed => {
                if self.flush.take() == Some(true) {
                    self.heartbeat();
                }
                self.decide();
            }
            Input::State(job) => self.cx.job = job,
            Input::Applied(index, events) => self.on_applied(index, events),
            Input::RaftStatus(status) => self.on_status(status),
            Input::Raft(result) => self.on_raft(result),
            Input::Storage(result) => self.on_storage(result),
            Input::Command(result) => self.on_command(result),
            Input::LinkUp(store, node) => {
                self.cx.emit(Effect::Raft(RaftCall::Reachable(store)));
                let declared = self.cx.declared.nodes().filter(|dead| **dead != node).cloned();
                self.cx
                    .effects
                    .extend(declared.map(|dead| Effect::Send(store, AgentMessage::Dead(dead))));
                self.cx.links.insert(store, node);
                self.dead.retain(|(dead, _)| *dead != store);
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
                self.dead.insert((store, boot));
                // A whole rack may fail at once: one heartbeat reports all of it.
                self.decide_soon(true);
            }
            Input::Peer(from, message) => self.on_message(from, message),
            Input::Worker(worker, event) => self.on_worker(worker, event),
            Input::Wish(wish) => {
                match wish {
                    Wish::EndNow => self.end(Some(Outcome::Interrupted)),
                    Wish::StopJob => self.shutdown.stop_job(),
                    Wish::Leave => self.shutdown.leave(),
                    Wish::LeaveBy(deadline) => self.shutdown.on_preemption(&self.cx, deadline),
                }
                self.reconcile();
                self.heartbeat();
            }
            Input::Announced => self.quorum.on_announced(self.cx.now()),
            Input::Fate(fate) => self.on_fate(fate),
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
                self.feed(|quorum, host| quorum.on_attempt_ended(result.is_ok(), host.now));
            }
            Input::EraClaimed(begun) => {
                self.feed(|quorum, host| quorum.on_era_won(begun, host.now))
            }
            Input::EraRefused(why) => {
                tracing::warn!(why, "this node is in no newer era yet");
                self.feed(|quorum, host| quorum.on_refused(&why, host.now));
            }
            Input::EraFound(begun) => self.feed(|quorum, host| quorum.on_era_begun(host, begun)),
            Input::Outage(why) => {
                self.cx.on_folder(Some(why.clone()));
                self.on_stalled_request(why, self.cx.timeouts.join);
            }
            Input::Store(error) => self.on_store(error),
        }
    }

    fn tick(&mut self) {
        let late = self.is_late();
        if late {
            self.cx.doubt();
        }
        self.cx.patience.tick(&self.cx.timeouts, self.cx.now());
        if self.cx.since(self.next_tick) > self.cx.timeouts.lease {
            self.quorum.folder_mut().on_wake_up(self.cx.now());
        }
        self.next_tick = self.cx.now() + self.cx.timeouts.beat;
        self.count_nodes();
        if self.shutdown.has_begun() {
            return;
        }
        if let Some(at) = self.shutdown.abandon_at(&self.cx, &self.workers) {
            self.cx.send_to_leader(AgentMessage::AbandonIn(at.saturating_sub(self.cx.now())));
        }
        if self.quorum.is_overtaken() {
            self.workers.suspend(&mut self.cx);
        }
        self.cx.check_saved();
        self.workers.tick(&mut self.cx, late);
        self.reconcile();
        self.requests.retry(&mut self.cx);
        self.recover_quorum();
        self.probe_if_due();
        let seal = self.cx.next_seal();
        self.feed(|quorum, host| quorum.tick(host, seal));
        self.heartbeat();
        if let Some(leadership) = &mut self.leadership {
            leadership.tick(&mut self.cx, late);
        }
        self.decide();
        self.check_stall();
    }

    /// Whether this process was not running, so that it must not blame others for silence.
    fn is_late(&self) -> bool {
        self.cx.timeouts.is_late(self.next_tick, self.cx.now())
    }

    fn on_applied(&mut self, index: u64, events: Vec<Event>) {
        self.cx.on_commit();
        // The state may be ahead of the events, so a leader waits for the event of its admission.
        // A follower may get that in a snapshot instead.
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
            let (state, leads) = (Arc::clone(&self.cx.job), self.leads() && self.has_replayed);
            self.cx.emit(Effect::Notice(Notice::Event { event, state, leads }));
        }
        self.requests.answer(&mut self.cx);
        self.reconcile();
        self.decide();
    }

    fn on_status(&mut self, status: Status) {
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
                // The next leader records it.
                self.cx.writes.unrecorded = None;
            }
            _ => {}
        }
    }

    fn on_raft_failure(&mut self, failure: &str) {
        let why = format!("the Raft member on this node failed: {failure}");
        self.leadership = None;
        // This node's fault is not the job's while other nodes live.
        if self.cx.job.live_nodes().all(|(name, _)| *name == self.cx.me.node) {
            return self.end(Some(Outcome::Failed(why, false)));
        }
        self.cx.warn(why);
        self.end(Some(Outcome::Fenced("its Raft member failed".into())));
    }

    /// STORE-1: a node without a store leaves gracefully, unless the group cannot commit that.
    fn on_store(&mut self, error: Option<String>) {
        let Some(why) = self.cx.on_store(error).filter(|_| !self.shutdown.has_begun()) else {
            return;
        };
        self.shutdown.give_up(&mut self.cx, &why);
        let is_heard = self.cx.myself().is_some_and(|me| me.standing == Standing::Leaving);
        let patience = if is_heard { self.cx.timeouts.long_phase() } else { self.cx.timeouts.join };
        if self.cx.store_error_age() > Some(self.cx.settings.storage_timeout + patience) {
            self.on_raft_failure(&format!("{why} (elastic.storage_timeout_s has passed)"));
        }
    }

    fn on_raft(&mut self, result: RaftResult) {
        if let RaftResult::ReadBarrier { beats, passed: true } = &result {
            self.grant_leases(beats);
        }
        if let Some(leadership) = &mut self.leadership {
            leadership.on_raft(&mut self.cx, &result);
        }
        // A rejected proposal would be rejected again at once, so it waits for the next tick.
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
                self.cx.check_saved();
                if self.leadership.as_ref().is_some_and(Leadership::awaits_ledger) {
                    self.decide();
                }
            }
            TaskResult::Looked { sight, .. } => {
                let is_exiting = self.is_exiting();
                self.feed(|quorum, host| quorum.on_read(host, sight, is_exiting));
            }
            TaskResult::Pulsed(result) => self.on_pulse_written(result),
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

    #[deny(clippy::wildcard_enum_match_arm)]
    fn on_message(&mut self, from: StoreId, message: AgentMessage) {
        self.cx.hear_time(from, &message);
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
            AgentMessage::Dead(node) => self.cx.declared.insert(node, self.cx.now()),
            AgentMessage::Fenced { boot, kind, cause, refused } => {
                if boot == self.cx.me.boot {
                    self.end_as(kind, Some(self.shutdown.evicted(kind, &cause, refused)));
                }
            }
            AgentMessage::StorageError(error) => self.cx.on_storage_error_elsewhere(error),
            AgentMessage::TimedOut(generation) => self.workers.time_out(&mut self.cx, generation),
            AgentMessage::Hurry(generation) => self.workers.hurry(&mut self.cx, generation),
            AgentMessage::Unneeded { boot, worker } => {
                if boot == self.cx.me.boot {
                    self.workers.on_unneeded(&mut self.cx, worker);
                }
            }
            AgentMessage::Alerted(age) => self.on_alerted(age),
            AgentMessage::EraBegun { era, address, ca_pin } => {
                self.feed(|quorum, host| quorum.on_era_begun(host, Begun { era, address, ca_pin }));
            }
            AgentMessage::ResendIndexes => self.workers.resend_indexes(),
            AgentMessage::Verify { id, step, record } => {
                self.verifier.on_request(&mut self.cx, from, id, step, record);
            }
            // `hear_time` has taken it.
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
                    self.decide_soon(false);
                }
            }
        }
    }

    fn on_worker(&mut self, worker: WorkerId, event: WorkerEvent) {
        if matches!(event, WorkerEvent::Spawned { .. }) {
            let first = if self.shutdown.has_begun() { ToWorker::End } else { self.lease() };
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

    /// Acts once on this process's admission, and once on its drain.
    fn follow_membership(&mut self) {
        let Some(me) = self.cx.myself() else { return };
        let job = &self.cx.job;
        let is_drained = me.standing == Standing::Leaving && !self.shutdown.is_leaving();
        let has_undone_stop =
            job.is_restarted_by(me.incarnation) && job.stop_cause() == Some(StopCause::Request);
        if !std::mem::replace(&mut self.was_admitted, true) {
            // RES-1: the stop ended, or lost its last node, while this one was entering.
            if has_undone_stop && !self.may_resume {
                self.shutdown.stop_job();
                self.heartbeat();
            }
            self.cx.emit(Effect::Notice(Notice::Admitted));
        }
        if is_drained && !std::mem::replace(&mut self.was_drained, true) {
            self.cx.emit(Effect::Notice(Notice::Drained));
        }
    }

    fn reconcile(&mut self) {
        if self.shutdown.has_begun() {
            return;
        }
        if !self.quorum.is_overtaken() {
            self.workers.reconcile(&mut self.cx);
        }
        self.follow_membership();
        let (job, me) = (&self.cx.job, self.cx.myself());
        let ending = match (&job.phase, me) {
            (Phase::Finished(_), _) => Some((None, Outcome::Finished)),
            (Phase::Stopped, Some(_)) => Some((None, Outcome::Stopped)),
            (Phase::Failed { why, final_ }, _) if *final_ || me.is_some() => {
                Some((job.failure(), Outcome::Failed(why.clone(), *final_)))
            }
            // GRAY-1: its heartbeats get it admitted again.
            (_, Some(_)) if job.may_return(&self.cx.me.node) => None,
            (_, Some(me)) => {
                me.fenced().zip(job.removal(&self.cx.me.node)).map(|((cause, refused), kind)| {
                    (Some(kind), self.shutdown.evicted(kind, cause, refused))
                })
            }
            (_, None) if self.was_admitted => {
                let cause = "another process joined with this node's id";
                Some((None, self.shutdown.evicted(FailureKind::Other, cause, false)))
            }
            // A node that is not a member has nothing to hand over, except from an earlier era.
            (_, None) if self.shutdown.is_leaving() && self.workers.holdings().next().is_none() => {
                Some((None, Outcome::Left))
            }
            (_, None) => None,
        };
        let works = job.is_going() && me.is_some_and(Node::is_live);
        if let Some((kind, outcome)) = ending {
            self.end_as(kind.unwrap_or_default(), Some(outcome));
        } else if works && !self.shutdown.is_leaving() && !self.quorum.is_overtaken() {
            self.workers.fill(&mut self.cx);
        }
    }

    /// Reports to the leader, or to every peer while no leader is known.
    fn heartbeat(&mut self) {
        let Identity { node, store, boot, address, slots, pid } = self.cx.me.clone();
        // Once removed from the group, a member learns of no new leader.
        let is_stale =
            !self.leads() && self.quorum.unanswered_for(self.cx.now()) > self.cx.timeouts.reform;
        let leader = self.cx.leader().filter(|_| !is_stale);
        let report = NodeReport {
            node,
            store,
            boot,
            incarnation: self.cx.myself().map(|me| me.incarnation),
            address,
            slots,
            pid,
            leaving: self.shutdown.is_leaving(),
            stop_job: self.shutdown.stops_job(),
            recorded: self.workers.recorded(),
            shared: self.quorum.folder().is_shared(),
            dead_peers: self.cx.job.still_live(&mut self.dead),
            workers: self.workers.reports(leader.is_some()),
        };
        let generation = self.cx.job.generation();
        let beat = Heartbeat {
            sent_micros: micros(self.cx.now()),
            clock: Some(self.cx.time.clock.reading(self.cx.now())),
            machine: self.machine,
            health: self.workers.health(),
            failures: self.workers.failures(&report.workers),
            guessed_failures: Vec::new(),
            storage_error: self.cx.errors.own().cloned(),
            recovery_saves: self.workers.recovery_saves(),
            trains_on: self.shutdown.trains_on(&self.cx, &self.workers),
            preempted: self.shutdown.is_preempted(),
            validation: self.cx.time.validation,
            rises: self.workers.rises(),
            stops_after_save: self.workers.stops_after_save,
            diagnosis: self.workers.diagnosis.clone().filter(|of| of.generation == generation),
            checksums: self.workers.checksums.clone(),
            measurements: self.workers.meter.latest.clone(),
            tokens_seen: self.cx.time.latest_tokens_seen(),
            unresponsive: self.workers.unresponsive(&self.cx),
            domain: self.domain.clone(),
            access: self.cx.prober.report(self.cx.now()),
            probe_time: self.report_probe_time(),
            offer: self.report_offer(),
            reached_before: self.report_reached(),
            generation,
            lease_expired: self.cx.now() >= self.quorum.lease_until(),
            report,
        };
        match leader {
            Some(leader) if leader == store => self.on_message(store, beat.into()),
            Some(leader) => self.cx.send(leader, beat),
            None if is_stale || self.cx.raft.leader.is_none() => self.cx.broadcast(beat),
            None => {}
        }
    }

    /// An offer lapses once the job has its history, so that it cannot undo a later rollback.
    fn report_offer(&mut self) -> Option<Box<Inheritance>> {
        // Before its admission, this node may not have the whole log.
        self.cx.myself()?;
        self.offer.take_if(|offer| !self.cx.job.gives_way_to(offer));
        self.offer.clone()
    }

    /// Heartbeats may be lost, so many of them carry it.
    fn report_reached(&mut self) -> Option<(Era, Step)> {
        if self.offer.is_some() {
            return None;
        }
        let (era, _) = self.reached_before?;
        let is_heard = self.has_quorum() && announcements::restored_after(&self.cx, era).is_some();
        self.reached_reports += u32::from(is_heard);
        self.reached_before.take_if(|_| self.reached_reports > REACHED_REPORTS);
        self.reached_before
    }

    /// Decides once for all queued inputs: a decision looks at every node.
    fn decide_soon(&mut self, with_heartbeat: bool) {
        if self.flush.is_none() {
            self.cx.emit(Effect::Flush);
        }
        *self.flush.get_or_insert(false) |= with_heartbeat;
    }

    fn decide(&mut self) {
        let (late, retired) =
            (self.is_late(), self.shutdown.has_begun() || self.quorum.is_overtaken());
        if let Some(leadership) = self.leadership.as_mut().filter(|_| !retired) {
            leadership.decide(&mut self.cx, late, (self.entropy)());
        }
    }
}
