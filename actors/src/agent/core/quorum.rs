//! The lease that a quorum grants (LS-1), and recovery when there is no quorum (LG-3).
//!
//! A node that gets no answer and sees no storage heartbeat tells the peers that it reaches.
//! Enough of them begin a new era in the ledger. A node that finds a newer era there stops at
//! once and enters it. Its workers keep their state.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use job::{
    NodeId, StoreId,
    leader::Beat,
    reforming::Pulse,
    state::Node,
    unstable::{AgentMessage, ToWorker},
    witness::{Alone, Sight, Witness},
};

use super::{Context, NewEra, Shutdown, io::Effect};
use crate::{
    agent::{Outcome, storage::Task},
    clock::micros,
};

/// Process starts that are certainly dead.
type Dead = BTreeSet<(StoreId, u64)>;

#[derive(Debug)]
pub(super) struct Quorum {
    monitor: Witness,
    lease_until: Duration,
    /// One write at a time, or a stalled folder would collect a thread for each.
    writing_pulse: bool,
    /// The most nodes that this one has lately heard without a quorum, and how late the last came.
    gathered: (usize, Duration),
}

impl Quorum {
    pub(super) fn new(now: Duration) -> Self {
        let (monitor, gathered) = (Witness::new(now), Default::default());
        Self { monitor, lease_until: Duration::ZERO, writing_pulse: false, gathered }
    }

    /// Whether the ledger has a newer era. Nothing is trained, answered or decided then.
    pub(super) fn is_overtaken(&self) -> bool {
        self.monitor.is_overtaken()
    }

    pub(super) fn shares_folder(&self) -> Option<bool> {
        self.monitor.shared()
    }

    pub(super) fn lease_until(&self) -> Duration {
        self.lease_until
    }

    pub(super) fn lease(&self) -> ToWorker {
        ToWorker::Lease { until_micros: micros(self.lease_until) }
    }

    pub(super) fn unanswered_for(&self, cx: &Context) -> Duration {
        self.monitor.unheard_for(self.answered(cx), cx.now())
    }

    /// Whether neither the network nor the checkpoint folder shows a leader with a quorum.
    pub(super) fn is_missing(&self, cx: &Context) -> bool {
        self.monitor.alone_for(self.answered(cx), cx.now()) > cx.timeouts.reform
    }

    /// When the newest answered heartbeat was sent.
    fn answered(&self, cx: &Context) -> Duration {
        self.lease_until.saturating_sub(cx.timeouts.lease)
    }

    /// As the leader, after a quorum round that began after these heartbeats arrived.
    pub(super) fn grant_leases(&mut self, cx: &mut Context, beats: &[Beat]) {
        if self.is_overtaken() {
            return;
        }
        let (era, boot) = (cx.job.era, cx.me.boot);
        if !self.writing_pulse
            && let Some(count) = self.monitor.pulse(&cx.timeouts, cx.now())
        {
            self.writing_pulse = true;
            cx.emit(Effect::Storage(Task::Pulse(Pulse { era, boot, count })));
        }
        let pulse = self.monitor.own_pulse(era, boot);
        for &Beat { from, sent_micros } in beats {
            cx.send(from.unwrap_or(cx.me.store), AgentMessage::Answer { sent_micros, pulse });
        }
    }

    pub(super) fn on_pulse_written(&mut self, cx: &mut Context, pulse: Result<Pulse, String>) {
        self.writing_pulse = false;
        cx.on_folder(pulse.map(|pulse| self.monitor.pulsed(pulse)).err());
    }

    pub(super) fn on_answer(&mut self, cx: &Context, sent_micros: u64, pulse: Option<Pulse>) {
        pulse.into_iter().for_each(|pulse| self.monitor.told(pulse));
        if !self.is_overtaken() {
            // LS-1: the lease runs from when the heartbeat was sent.
            let sent = Duration::from_micros(sent_micros);
            self.lease_until = self.lease_until.max(sent + cx.timeouts.lease);
        }
    }

    pub(super) fn on_orphan(&mut self, cx: &Context, from: StoreId, reaches: Vec<NodeId>) {
        if let Some(node) = cx.links.get(&from) {
            self.monitor.orphan(node.clone(), reaches, cx.now());
        }
    }

    pub(super) fn woke(&mut self, cx: &Context) {
        self.monitor.woke(cx.now());
    }

    pub(super) fn attempt_ended(&mut self, cx: &Context) {
        self.monitor.moved(&cx.timeouts, cx.now());
    }

    /// Returns an outcome if the agent should exit without a quorum's word.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        shutdown: &Shutdown,
        dead: &Dead,
    ) -> Option<Outcome> {
        let unanswered = self.unanswered_for(cx) > cx.timeouts.reform;
        if unanswered && self.monitor.is_finished() {
            cx.warn("the ledger says that the job is finished");
            return Some(Outcome::Finished);
        }
        if shutdown.leaves_without_quorum(cx, self.unanswered_for(cx)) {
            cx.warn("no quorum is reachable: this node is leaving without handing over its state");
            return Some(Outcome::Left);
        }
        if let Some(from) = self.monitor.look(&cx.timeouts, cx.now()) {
            let alone = self.monitor.alone_for(self.answered(cx), cx.now()) > cx.timeouts.lease;
            cx.emit(Effect::Storage(Task::Look {
                from,
                peers_of: alone.then(|| cx.me.node.clone()),
            }));
        }
        if !shutdown.is_leaving() {
            self.seek_orphans(cx, dead);
            self.enter_newer_era(cx);
        }
        None
    }

    /// Returns whether a newer era was found just now.
    pub(super) fn on_look(
        &mut self,
        cx: &mut Context,
        sight: Result<Sight, String>,
        stays: bool,
    ) -> bool {
        let sight = sight.map_err(|why| cx.warn_rarely(why)).ok();
        let newer = self.monitor.looked(cx.job.era, sight, &cx.timeouts, cx.now());
        if let Some(era) = newer.as_ref().map(|newer| newer.era) {
            cx.warn(format!(
                "the job has moved on to era {era}: this node is leaving the previous era"
            ));
        }
        if stays {
            self.enter_newer_era(cx);
        }
        newer.is_some()
    }

    /// Whether the quorum may have gone on without this node, or may come back at any moment.
    fn may_be_behind(&self, cx: &Context, dead: &Dead) -> bool {
        let orphans = self.monitor.recent_orphans(&cx.stretched(), cx.now());
        let heard = cx.links.iter().filter(|(_, name)| orphans.contains(name));
        let alive = cx.job.live_nodes().filter(|(_, of)| !dead.contains(&(of.store, of.boot)));
        let stores = alive.map(|(_, of)| &of.store).chain(heard.map(|(store, _)| store));
        let ids: BTreeSet<_> = stores.chain([&cx.me.store]).map(|store| store.raft_id()).collect();
        let votes = cx.raft.voters.iter().filter(|voter| ids.contains(voter)).count();
        votes * 2 > cx.raft.voters.len()
            || self.is_overtaken()
            || !cx.myself().is_some_and(Node::is_live)
    }

    fn seek_orphans(&mut self, cx: &mut Context, dead: &Dead) {
        let (answered, timeouts) = (self.answered(cx), cx.stretched());
        let alone_for = self.monitor.alone_for(answered, cx.now());
        // GRAY-1: a new era would lack their steps.
        let waits = alone_for > timeouts.reform && self.may_be_behind(cx, dead);
        // When a network comes back, the nodes hear each other before they have elected a leader.
        let heard = self.monitor.recent_orphans(&timeouts, cx.now()).len();
        if heard > self.gathered.0 || alone_for <= timeouts.reform {
            self.gathered = (heard, alone_for.saturating_sub(timeouts.reform));
        }
        // An outage may have several contacts. A flapping link still leaves time to begin an era.
        if alone_for > self.gathered.1 + timeouts.reform * 5 {
            self.gathered.0 = heard;
        }
        let grace = self.gathered.1 + self.gathered.1.min(timeouts.reform);
        let delay = grace.max(cx.timeouts.step * u32::from(waits));
        if waits && alone_for > timeouts.reform * 2 && (cx.job.is_going() || cx.job.can_start()) {
            cx.warn_rarely(format!(
                "quorum lost: waiting up to {} s for nodes that may have gone on without this one",
                delay.as_secs()
            ));
        }
        let alone =
            self.monitor.alone_after(delay, &cx.me.node, &cx.job, &timeouts, answered, cx.now());
        let Some(Alone { reaches, begins }) = alone else { return };
        cx.broadcast(AgentMessage::Orphan { reaches });
        let Some((era, members)) = begins else { return };
        let names: Vec<&str> = members.iter().map(NodeId::as_str).collect();
        cx.warn(format!("quorum lost: starting era {era} with {}", names.join(", ")));
        let (last_pulse, mut previous) = (self.monitor.last_seen(), Arc::clone(&cx.job));
        // The new era need not wait for these.
        Arc::make_mut(&mut previous).sealed_members.retain(|worker| {
            let node = cx.job.nodes.get(&worker.node);
            node.is_none_or(|node| !dead.contains(&(node.store, node.boot)))
        });
        cx.emit(Effect::BeginEra(NewEra { era, members, last_pulse, previous }));
    }

    fn enter_newer_era(&mut self, cx: &mut Context) {
        if let Some(begun) = self.monitor.enter(cx.now()) {
            cx.emit(Effect::EnterEra(begun));
        }
    }
}
