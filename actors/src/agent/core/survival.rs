//! A node without a quorum: it finds the other survivors, and starts an era when [`job::era`] says
//! so (LG-3).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use job::{
    NodeId, StoreId,
    era::{self, Claim, SealId, Situation, Survivor, Verdict},
    reforming::Pulse,
    state::{Phase, Standing},
    unstable::AgentMessage,
};

use super::{Agent, Context, NewEra, io::Effect};
use crate::agent::Outcome;

/// A peer that was not heard for so many `reform` timeouts is a new contact. A link that flaps
/// faster delays an era only once.
const FORGET: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Survival {
    /// The latest report of each peer, and when it came.
    peers: BTreeMap<NodeId, (Duration, Survivor)>,
    /// The newest seal that a storage heartbeat or a peer has named.
    newest_seal: SealId,
    /// The first and the last of the latest reads of the storage heartbeat that had no gap.
    watched: Option<(Duration, Duration)>,
    /// When a voter became a new contact. The voters may then elect a leader.
    met_voter: Duration,
    /// When to write the survivors' heartbeat again. One write runs at a time.
    announce_at: Duration,
    /// The same for looking whether the job has been stopped.
    look_at: Duration,
    /// `None` while a quorum answers.
    verdict: Option<Verdict>,
    /// When its claim, its turn or what the survivors hold last changed.
    changed: Duration,
}

impl Survival {
    pub(super) fn on_peer(&mut self, cx: &Context, from: StoreId, peer: Survivor) {
        let Some(name) = cx.links.get(&from) else { return };
        self.newest_seal = self.newest_seal.max(peer.seal);
        let is_new = self.peers.insert(name.clone(), (cx.now(), peer)).is_none();
        if is_new && cx.raft.voters.contains(&from.raft_id()) {
            self.met_voter = cx.now();
        }
    }

    /// Takes the storage heartbeat, or `None` if the folder has failed. A leader may not have been
    /// able to write to it either.
    pub(super) fn on_folder(&mut self, cx: &Context, pulse: Option<Pulse>) {
        let unbroken = self.watched.filter(|(_, last)| cx.since(*last) <= cx.timeouts.reform);
        self.watched = pulse.map(|_| (unbroken.map_or(cx.now(), |(first, _)| first), cx.now()));
        if let Some(pulse) = pulse.filter(|pulse| pulse.era >= cx.job.era) {
            self.newest_seal = self.newest_seal.max(era::named_seal(pulse));
        }
    }

    pub(super) fn on_announced(&mut self, cx: &Context) {
        self.announce_at = cx.now() + cx.timeouts.budget;
    }

    fn announce(&mut self, cx: &mut Context) {
        if cx.now() >= self.announce_at {
            self.announce_at = Duration::MAX;
            cx.emit(Effect::AnnounceSurvivors);
        }
    }

    /// Whether the folder has worked for long enough that a live leader would have written to it.
    fn has_watched(&self, cx: &Context) -> bool {
        let reform = cx.timeouts.reform;
        self.watched.is_some_and(|(first, last)| last >= first + reform && cx.since(last) < reform)
    }
}

impl Agent {
    /// Runs in each tick.
    pub(super) fn survive(&mut self) {
        let is_answered = !self.has_lost_quorum();
        let (cx, survival) = (&mut self.cx, &mut self.survival);
        survival.peers.retain(|_, (at, _)| cx.since(*at) < cx.timeouts.reform * FORGET);
        let before = survival.verdict.take();
        cx.declared.prune(&cx.job, self.quorum.lease_until().saturating_sub(cx.timeouts.fence));
        if is_answered {
            // A group of survivors that is too small still takes any replacement.
            let is_idle = cx.job.plan.as_ref().is_some_and(|plan| plan.members.is_empty());
            if is_idle && cx.job.era.0 > 0 && self.leadership.is_some() {
                survival.announce(cx);
            }
            return;
        }
        if cx.myself().is_some() && cx.now() >= survival.look_at {
            survival.look_at = Duration::MAX;
            cx.emit(Effect::LookForStop);
        }
        let (survivors, dead) = (self.exchange_reports(), self.dead_nodes());
        let (me, job) = (&self.cx.me.node, &self.cx.job);
        let verdict = era::decide(&Situation { me, job, survivors: &survivors, dead: &dead });
        if before.is_none_or(|of| {
            of.claim != verdict.claim
                || (of.turn, of.holds_unsaved) != (verdict.turn, verdict.holds_unsaved)
        }) {
            self.survival.changed = self.cx.now();
        }
        let silence = self.quorum.silence(&self.cx);
        let mut holders = survivors.iter().filter(|(_, of)| !of.shards.is_empty());
        if self.may_start_era()
            && holders.next().is_some_and(|(first, _)| first == me)
            && silence < self.cx.timeouts.long_phase() + self.cx.timeouts.step
        {
            self.survival.announce(&mut self.cx);
        }
        if self.leaves_unheard(&verdict, !survivors[&self.cx.me.node].shards.is_empty()) {
            self.cx.warn(
                "no quorum is reachable: this node is leaving without handing over its state",
            );
            return self.end(Some(Outcome::Left));
        }
        self.start_era_if_due(&verdict, &dead);
        let waits = matches!(verdict.claim, None | Some(Claim::RollBack));
        self.survival.verdict = Some(verdict);
        if waits
            && silence > self.cx.stretched().reform * 2
            && let Some(line) = self.without_quorum()
        {
            self.cx.warn_rarely(line);
        }
    }

    /// A node that was paused or cut off during a stop must not start the job again.
    pub(super) fn on_stop_lookup(&mut self, is_stopped: bool) {
        self.survival.look_at = self.cx.now() + self.cx.timeouts.seal;
        if is_stopped && !self.is_exiting() {
            self.cx.warn(
                "the job was stopped while this node was unreachable; the same command resumes it",
            );
            self.shutdown.mark_outdated();
            self.end(Some(Outcome::Stopped));
        }
    }

    /// Whether a node without a quorum hears this other survivor.
    pub(in crate::agent) fn hears(&self, node: &NodeId) -> bool {
        self.survival.verdict.as_ref().is_some_and(|verdict| verdict.members.contains(node))
    }

    /// Why this node does not train, if it has no quorum.
    pub(super) fn without_quorum(&self) -> Option<String> {
        let (cx, verdict) = (&self.cx, self.survival.verdict.as_ref()?);
        Some(if self.is_cut_off() {
            "this node cannot reach the leader, which still writes to the checkpoint folder".into()
        } else if self.may_start_era() {
            let stop = if self.shutdown.stops_job() { "; a stop is pending" } else { "" };
            format!("quorum lost: {}{stop}", verdict.describe(&cx.job, &cx.timeouts))
        } else if cx.job.is_going() && !cx.job.reforming.automatic {
            format!(
                "quorum lost: waiting for most voters to return, because {}",
                cx.job.reforming.why
            )
        } else {
            return None;
        })
    }

    /// Whether a leader has written storage heartbeats long after it last answered this node.
    pub(in crate::agent) fn is_cut_off(&self) -> bool {
        let (cx, silence) = (&self.cx, self.quorum.silence(&self.cx));
        silence < cx.timeouts.reform
            && self.quorum.unanswered_for(cx) > silence + cx.timeouts.reform
    }

    /// A node that joined without a quorum never got the log. The storage heartbeat shows that it
    /// has the job's folder.
    fn may_start_era(&self) -> bool {
        let job = &self.cx.job;
        let is_newcomer =
            job.nodes.is_empty() && job.spec.checkpoints && self.survival.watched.is_some();
        (job.reforming.automatic || is_newcomer) && (job.is_going() || job.can_start())
    }

    /// Sends this node's report. Returns it and the recent ones of its peers.
    fn exchange_reports(&mut self) -> BTreeMap<NodeId, Survivor> {
        let (cx, survival) = (&mut self.cx, &self.survival);
        let recent =
            survival.peers.iter().filter(|(_, (at, _))| cx.since(*at) <= cx.stretched().suspect);
        let mut all = BTreeMap::from_iter(recent.map(|(name, (_, of))| (name.clone(), of.clone())));
        // What the lost group has committed must hold in the next one.
        if let Some(member) = cx.myself() {
            let is_stopping = cx.job.phase == Phase::Stopping && !cx.job.stopped_by_departures();
            if is_stopping || all.values().any(|of| of.stops) {
                self.shutdown.stop_job();
            }
            if member.standing == Standing::Leaving {
                self.shutdown.on_drained();
            }
        }
        let me = Survivor {
            reaches: all.keys().cloned().collect(),
            leaves: self.shutdown.is_leaving(),
            stops: self.shutdown.stops_job(),
            ..Survivor::of(&cx.me.node, &cx.job, survival.newest_seal, self.workers.holdings())
        };
        cx.broadcast(AgentMessage::Survivor(Box::new(me.clone())));
        all.insert(cx.me.node.clone(), me);
        all
    }

    /// A node that moves to a newer era resets its connections too, so resets count only before that.
    fn dead_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.cx.job.nodes.iter().filter(|_| !self.quorum.is_overtaken());
        let reset = nodes.filter(|(_, node)| self.dead.contains(&(node.store, node.boot)));
        reset.map(|(name, _)| name).chain(self.cx.declared.nodes()).cloned().collect()
    }

    /// STOP-2: a leaving node stays, up to the step timeout, while a new era may need its state.
    fn leaves_unheard(&self, verdict: &Verdict, holds_state: bool) -> bool {
        let (cx, unanswered) = (&self.cx, self.quorum.unanswered_for(&self.cx));
        let has_future = verdict.holds_unsaved && verdict.claim.is_some() && !self.is_cut_off();
        // A peer that has just gone quiet may have started an era.
        let is_unsettled = cx.since(self.survival.changed) < cx.timeouts.reform;
        let is_needed = holds_state
            && self.may_start_era()
            && (has_future || is_unsettled || self.quorum.is_changing_era())
            && unanswered < cx.timeouts.step + cx.timeouts.reform * 3;
        !is_needed && self.shutdown.leaves_without_quorum(cx, unanswered)
    }

    fn start_era_if_due(&mut self, verdict: &Verdict, dead: &BTreeSet<NodeId>) {
        let (cx, timeouts) = (&self.cx, self.cx.stretched());
        let Some(patience) = verdict.patience(&timeouts).filter(|_| self.may_start_era()) else {
            return;
        };
        let doubt = timeouts.step * u32::from(!self.survival.has_watched(cx));
        let may_elect = cx.since(self.survival.met_voter) < timeouts.suspect * 3;
        let defers = cx.since(self.survival.changed) < verdict.deference(&timeouts);
        if may_elect || defers || self.quorum.silence(cx) <= patience + doubt {
            return;
        }
        let Some((era, last_pulse)) = self.quorum.begin_attempt(cx) else { return };
        let names = Vec::from_iter(verdict.members.iter().map(NodeId::as_str)).join(", ");
        self.cx.warn(format!("quorum lost: starting era {era} with {names}"));
        let mut previous = self.job_at(self.last_step());
        era::bequeath(&mut previous, verdict, dead, patience);
        let (members, previous) = (verdict.members.clone(), Arc::new(previous));
        self.cx.emit(Effect::BeginEra(NewEra { era, members, last_pulse, previous }));
    }
}
