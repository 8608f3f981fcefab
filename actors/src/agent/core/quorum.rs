//! Connects the agent to [`Quorum`], the state machine of the lease and of quorum recovery (LG-3).
//!
//! Nodes that no leader answers are *survivors*. They tell each other what they hold, and one
//! claims a new era in the ledger. A node is *overtaken* once it knows of a newer era than its own.
//! A [`Pulse`] is the *storage heartbeat*, which a leader keeps writing to the checkpoint folder.

use std::sync::Arc;

use job::{
    era::Survivor,
    leader::Beat,
    quorum::{Action, Exit, Host, Quorum, outage::Circumstances},
    reforming::{Begun, Pulse},
    state::{Node, Phase, Standing},
    vocabulary::{AgentMessage, ToWorker},
};
use job_types::NodeId;

use super::{AgentCore, io::Effect};
use crate::{
    agent::{
        ending::Outcome,
        folder::{
            job_status::{Fate, STOPPED_MEANWHILE},
            new_era::NewEra,
            storage::Task,
        },
    },
    clock::micros,
};

impl AgentCore {
    /// Gives the state machine an input and performs its actions. An overtaken node stops training.
    pub(super) fn with_quorum<T>(&mut self, input: impl FnOnce(&mut Quorum, &Host<'_>) -> T) -> T {
        let was_overtaken = self.quorum.is_overtaken();
        let result = input(&mut self.quorum, &self.cx.host());
        for action in self.quorum.take_actions() {
            self.perform(action);
        }
        if self.quorum.is_overtaken() && !was_overtaken {
            self.workers.suspend(&mut self.cx);
        }
        result
    }

    /// Runs in each tick. Without a quorum, reports to the other survivors and tries to recover.
    pub(super) fn recover_quorum(&mut self) {
        let cx = &mut self.cx;
        let eviction_cutoff = self.quorum.lease_until().saturating_sub(cx.timeouts.fence);
        cx.declared_dead.prune(&cx.job, eviction_cutoff);
        let leads = self.leads();
        let must_recover = self.with_quorum(|quorum, host| quorum.check_contact(host, leads));
        if !must_recover {
            return;
        }
        let cx = &mut self.cx;
        let mut survivors = self.quorum.peers(&cx.host());
        // What the lost group has committed must hold in the next era.
        if let Some(member) = cx.myself() {
            let is_stopping = cx.job.phase == Phase::Stopping && !cx.job.stopped_by_departures();
            if is_stopping || survivors.values().any(|peer| peer.stops) {
                self.shutdown.stops_job = true;
            }
            if member.standing == Standing::Leaving {
                self.shutdown.is_leaving = true;
            }
        }
        let me = Survivor {
            reaches: survivors.keys().cloned().collect(),
            leaves: self.shutdown.is_leaving,
            stops: self.shutdown.stops_job,
            cannot_write: cx.prober.error().is_some(),
            ..Survivor::of(&cx.me.node, &cx.job, self.quorum.newest_seal(), self.workers.holdings())
        };
        cx.broadcast(AgentMessage::Survivor(Box::new(me.clone())));
        survivors.insert(cx.me.node.clone(), me);
        let has_died = |node: &Node| self.dead_peers.contains(&(node.store, node.boot));
        let dead_members = cx.job.nodes.iter().filter(|(_, node)| has_died(node));
        let unanswered = self.quorum.unanswered_for(cx.now());
        let known = Circumstances {
            survivors,
            reset: dead_members.map(|(name, _)| name.clone()).collect(),
            declared_dead: cx.declared_dead.nodes().cloned().collect(),
            is_restarted: !self.may_resume && !self.was_admitted,
            wants_to_exit: self.shutdown.leaves_without_quorum(cx, unanswered),
            storage_timeout: cx.settings.storage_timeout(),
        };
        self.with_quorum(|quorum, host| quorum.recover(host, &known));
    }

    /// Answers heartbeats, after a quorum round that began after their arrival (LS-1).
    pub(super) fn grant_leases(&mut self, beats: &[Beat]) {
        if self.quorum.is_overtaken() {
            return;
        }
        let seal = self.cx.next_seal();
        let pulse = self.with_quorum(|quorum, host| quorum.on_round(host, seal));
        for &Beat { from, sent_micros } in beats {
            let to = from.unwrap_or(self.cx.me.store);
            self.cx.send(to, AgentMessage::Answer { sent_micros, pulse });
        }
    }

    pub(super) fn lease(&self) -> ToWorker {
        ToWorker::Lease { until_micros: micros(self.quorum.lease_until()) }
    }

    pub(super) fn on_storage_heartbeat_written(&mut self, result: Result<Pulse, String>) {
        let leads = self.leads();
        let seal = self.quorum.on_heartbeat_written(result.as_ref().ok().copied(), leads);
        self.cx.write_ahead.written = self.cx.write_ahead.written.max(seal);
        if leads {
            self.cx.on_folder_result(result.err());
        }
    }

    pub(super) fn on_job_status(&mut self, status: Fate) {
        let has_ended = matches!(status, Fate::Ended | Fate::Stopped(_) | Fate::StoppedEarlier);
        self.quorum.on_status(has_ended, self.cx.now());
        let job = &self.cx.job;
        let reached = job.committed.max(self.workers.latest_step(job).unwrap_or_default());
        match status {
            _ if self.is_exiting() => {}
            // STORE-5: the stopped group had an older state, so this node's state is saved too. A
            // rank of the same mesh may be one step ahead (GN-3).
            Fate::Stopped(Some(step)) if reached > step.next() => {
                self.shutdown.stops_job = true;
            }
            // A node that was paused or cut off during a stop must not start the job again.
            Fate::Stopped(_) if self.cx.myself().is_some() => {
                self.cx.warn(
                    "the job was stopped while this node was unreachable; the same command \
                     resumes it",
                );
                self.end_outdated(Outcome::Stopped);
            }
            Fate::Stopped(_) | Fate::StoppedEarlier if !self.may_resume => {
                self.perform(Action::Exit(Exit::Stopped));
            }
            Fate::Replaced(why) => self.end_outdated(Outcome::Refused(why)),
            Fate::Unknown | Fate::Ended | Fate::Stopped(_) | Fate::StoppedEarlier => {}
        }
    }

    /// Whether this node has no quorum, and counts `node` among its fellow survivors.
    pub(in crate::agent) fn hears(&self, node: &NodeId) -> bool {
        self.quorum.verdict().is_some_and(|verdict| verdict.members.contains(node))
    }

    /// Whether a leader has written storage heartbeats long after it last answered this node.
    pub(in crate::agent) fn is_cut_off(&self) -> bool {
        self.quorum.is_cut_off(&self.cx.host())
    }

    fn perform(&mut self, action: Action) {
        let cx = &mut self.cx;
        match action {
            Action::Warn(line) => cx.warn(line),
            Action::WarnRarely(line) => cx.warn_rarely(line),
            Action::ReadFolder { from, finds_peers } => {
                let peers_of = finds_peers.then(|| cx.me.node.clone());
                cx.emit(Effect::Storage(Task::Look { from, peers_of }));
            }
            Action::WriteHeartbeat(beat) => cx.emit(Effect::Storage(Task::Pulse(beat.into()))),
            Action::Announce => cx.emit(Effect::AnnounceSurvivors),
            Action::FindEra(address) => cx.emit(Effect::FindEra(address)),
            Action::LookUpStatus => cx.emit(Effect::LookUpFate),
            Action::TellPeers(Begun { era, address, ca_pin }) => {
                cx.broadcast(AgentMessage::EraBegun { era, address, ca_pin });
            }
            Action::ClaimEra { era, verdict, waited, last_pulse } => {
                let names = Vec::from_iter(verdict.members.iter().map(NodeId::as_str)).join(", ");
                cx.warn(format!("quorum lost: starting era {era} with {names}"));
                let step = self.last_step().map(|last| last.step);
                let mut previous = self.job_at(self.last_step());
                job::era::prepare_inherited_state(&mut previous, &verdict, waited, step);
                let previous = Arc::new(previous);
                let members = verdict.members;
                self.cx.emit(Effect::BeginEra(NewEra { era, members, last_pulse, previous }));
            }
            Action::EnterEra(begun) => cx.emit(Effect::EnterEra(begun)),
            Action::Exit(Exit::NextEra) => self.end(None),
            Action::Exit(Exit::Finished) => self.end(Some(Outcome::Finished)),
            Action::Exit(Exit::Left) => {
                cx.warn(
                    "no quorum is reachable: this node is leaving without handing over its state",
                );
                self.end(Some(Outcome::Left));
            }
            Action::Exit(Exit::Stopped) => {
                cx.warn(STOPPED_MEANWHILE);
                self.end_outdated(Outcome::Stopped);
            }
            Action::Exit(Exit::Lost(why)) => self.end(Some(Outcome::Fenced(why))),
            Action::Exit(Exit::Refused(why)) => self.end_outdated(Outcome::Fenced(why)),
        }
    }

    /// Ends this agent, whose job has gone on without it.
    fn end_outdated(&mut self, outcome: Outcome) {
        self.shutdown.is_outdated = true;
        self.end(Some(outcome));
    }
}
