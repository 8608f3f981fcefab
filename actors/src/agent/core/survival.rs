//! A node without a quorum: it finds the other survivors, and starts an era when [`job::unstable::era`] says
//! so (LG-3).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use job::{
    NodeId, StoreId,
    reforming::{Begun, Pulse},
    state::{Phase, Standing},
    unstable::{
        AgentMessage,
        era::{self, Claim, SealId, Situation, Survivor, Verdict},
        record::StopCause,
    },
};

use super::{AgentCore, Context, io::Effect, quorum};
use crate::agent::{
    ending::Outcome,
    folder::{
        fate::{Fate, STOPPED_MEANWHILE},
        new_era::NewEra,
        pulse::BUCKET_DELAY,
    },
};

/// A peer that was not heard for so many `reform` timeouts is a new contact. A link that flaps
/// faster delays an era only once.
const FORGET: u32 = 5;
/// The founder of an era makes three more requests after its record, and then writes its heartbeat.
const WRITE_DELAY_REQUESTS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Survival {
    /// The latest report of each peer, and when it came.
    peers: BTreeMap<NodeId, (Duration, Survivor)>,
    /// The newest seal that a storage heartbeat or a peer has named.
    newest_seal: SealId,
    /// When this node noticed that it had lost the quorum.
    lost_at: Option<Duration>,
    /// Since then, from when on all its probes have succeeded without a stall.
    writable_since: Option<Duration>,
    /// The folder says that the job has ended, and that nobody has started it since.
    has_ended: bool,
    /// When this node won the next era.
    claimed_at: Option<Duration>,
    /// Since when the members of a newer era have refused it.
    refused_since: Option<Duration>,
    /// When a voter became a new contact. The voters may then elect a leader.
    met_voter: Duration,
    /// When to write the survivors' heartbeat again. One write runs at a time.
    announce_at: Duration,
    /// The same for looking up what has become of the job.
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

    /// Takes the storage heartbeat, if it could be read.
    pub(super) fn on_pulse(&mut self, cx: &Context, pulse: Option<Pulse>) {
        if let Some(pulse) = pulse.filter(|pulse| pulse.era >= cx.job.era) {
            self.newest_seal = self.newest_seal.max(era::named_seal(pulse));
        }
    }

    /// Takes the result of a probe that began at this time.
    pub(super) fn on_probe(&mut self, cx: &Context, began: Duration) {
        if cx.prober.troubled_at() == Some(cx.now()) {
            self.writable_since = None;
        }
        if cx.prober.works() && self.lost_at.is_some_and(|lost_at| began >= lost_at) {
            self.writable_since.get_or_insert(cx.now());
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

    /// STORE-3: whether the folder has taken writes for so long that a live group would have written a
    /// heartbeat. After an outage, its requests may still be waiting for a retry.
    fn has_watched(&self, cx: &Context) -> bool {
        let timeouts = &cx.timeouts;
        let Some((lost_at, writable_since)) = self.lost_at.zip(self.writable_since) else {
            return false;
        };
        let had_outage = cx.prober.troubled_at().is_some_and(|at| at + timeouts.join > lost_at);
        let retry = match had_outage {
            true if cx.is_bucket() => timeouts.join,
            true => timeouts.reform,
            false => Duration::ZERO,
        };
        let window = timeouts.reform - timeouts.lease * 2 + write_delay(cx) + retry;
        cx.since(writable_since) >= window && !cx.prober.is_stalled(cx.now())
    }
}

/// How much later another node's heartbeat may show on storage that is as slow as this node's.
fn write_delay(cx: &Context) -> Duration {
    cx.prober.latency() * WRITE_DELAY_REQUESTS
}

impl AgentCore {
    /// Runs in each tick.
    pub(super) fn survive(&mut self) {
        if let Some(claimed_at) = self.survival.claimed_at {
            // Closing the connections would drop the news.
            if self.cx.since(claimed_at) >= self.cx.timeouts.beat / 2 {
                self.end(None);
            }
            return;
        }
        let is_answered = !self.has_lost_quorum();
        let (cx, survival) = (&mut self.cx, &mut self.survival);
        survival.peers.retain(|_, (at, _)| cx.since(*at) < cx.timeouts.reform * FORGET);
        let before = survival.verdict.take();
        cx.declared.prune(&cx.job, self.quorum.lease_until().saturating_sub(cx.timeouts.fence));
        if is_answered {
            survival.lost_at = None;
            survival.writable_since = None;
            survival.has_ended = false;
            // A group of survivors that is too small still takes any replacement.
            let is_idle = cx.job.plan.as_ref().is_some_and(|plan| plan.members.is_empty());
            if is_idle && cx.job.era.0 > 0 && self.leadership.is_some() {
                survival.announce(cx);
            }
            return;
        }
        survival.lost_at.get_or_insert(cx.now());
        // It would hold up the requests of a claim.
        if cx.now() >= survival.look_at && !self.quorum.is_starting_era() {
            survival.look_at = Duration::MAX;
            cx.emit(Effect::LookUpFate);
        }
        if let Some(why) = self.why_lost_for_good() {
            return self.end(Some(Outcome::Fenced(why)));
        }
        let survivors = self.exchange_reports();
        if self.has_no_part_in_stop(&survivors) {
            if self.quorum.silence(&self.cx) > self.cx.stretched().reform {
                self.cx.warn(STOPPED_MEANWHILE);
                self.shutdown.mark_outdated();
                self.end(Some(Outcome::Stopped));
            }
            return;
        }
        let dead = self.dead_nodes(&survivors);
        let has_ended = self.survival.has_ended;
        let (me, job) = (&self.cx.me.node, &self.cx.job);
        let verdict =
            era::decide(&Situation { me, job, survivors: &survivors, dead: &dead, has_ended });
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

    pub(super) fn on_fate(&mut self, fate: Fate) {
        self.survival.look_at = self.cx.now() + self.cx.timeouts.seal;
        self.survival.has_ended =
            matches!(fate, Fate::Ended | Fate::Stopped | Fate::StoppedEarlier);
        let outcome = match fate {
            _ if self.is_exiting() => return,
            // A node that was paused or cut off during a stop must not start the job again.
            Fate::Stopped if self.cx.myself().is_some() => {
                self.cx.warn("the job was stopped while this node was unreachable; the same command resumes it");
                Outcome::Stopped
            }
            Fate::Stopped | Fate::StoppedEarlier if !self.may_resume => {
                self.cx.warn(STOPPED_MEANWHILE);
                Outcome::Stopped
            }
            Fate::Replaced(why) => Outcome::Refused(why),
            Fate::Unknown | Fate::Ended | Fate::Stopped | Fate::StoppedEarlier => return,
        };
        self.shutdown.mark_outdated();
        self.end(Some(outcome));
    }

    pub(super) fn on_era_claimed(&mut self, begun: Begun) {
        quorum::tell_peers(&mut self.cx, begun);
        self.survival.claimed_at = Some(self.cx.now());
    }

    /// An attempt to start or enter an era has ended.
    pub(super) fn on_era_changed(&mut self, result: Result<(), String>) {
        self.survival.refused_since = None;
        if self.quorum.attempt_ended(&self.cx) {
            self.survival.writable_since = None;
        }
        match result {
            Ok(()) => self.end(None),
            Err(why) => tracing::warn!(why, "this node is in no newer era yet"),
        }
    }

    /// RES-3: a refusal may pass, and an outage of UDP looks like one, so the node exits only late.
    pub(super) fn on_era_refused(&mut self, why: String) {
        let since = self.survival.refused_since.unwrap_or(self.cx.now());
        self.on_era_changed(Err(why.clone()));
        // That era has died, and its address may belong to another job by now.
        if self.quorum.silence(&self.cx) > self.cx.timeouts.join {
            return;
        }
        self.survival.refused_since = Some(since);
        let line = format!("cannot join the group that continues the job: {why}");
        if self.cx.since(since) > self.cx.timeouts.long_phase() {
            self.shutdown.mark_outdated();
            self.end(Some(Outcome::Fenced(line)));
        } else if self.cx.since(since) > self.cx.timeouts.reform {
            self.cx.warn_rarely(line);
        }
    }

    /// RES-1: a member that was restarted during or after `elastic stop` stays only for survivors who
    /// have something to save. Otherwise it would begin an era that trains, or stop a later resume.
    fn has_no_part_in_stop(&self, survivors: &BTreeMap<NodeId, Survivor>) -> bool {
        !self.may_resume
            && !self.was_admitted
            && self.cx.job.stop_in_force() == Some(StopCause::Request)
            && survivors.values().all(|survivor| survivor.shards.is_empty())
            && !self.quorum.is_overtaken()
            && !self.is_cut_off()
            && !self.shutdown.is_leaving()
    }

    /// RES-3: a node without the job's folder cannot find a new group. If it had a rank, it stays for
    /// as long as the job would wait for it (GRAY-1).
    fn why_lost_for_good(&self) -> Option<String> {
        let cx = &self.cx;
        let is_alone = cx.is_non_writer() || !cx.prober.has_worked();
        if !cx.job.spec.checkpoints || !cx.prober.is_other_folder() || !is_alone {
            return None;
        }
        let had_rank = cx.job.sealed_members.iter().any(|worker| worker.node == cx.me.node);
        let patience = cx.timeouts.step + cx.timeouts.long_phase() * u32::from(had_rank);
        let why = cx.prober.error().filter(|_| self.quorum.unanswered_for(cx) > patience)?;
        Some(format!("it has lost its leader, and cannot find another one, because {why}"))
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
        self.quorum.is_cut_off(&self.cx)
    }

    /// A node that joined without a quorum never got the log. Its probes show that it has the
    /// job's folder.
    fn may_start_era(&self) -> bool {
        let job = &self.cx.job;
        let is_newcomer = job.nodes.is_empty() && job.spec.checkpoints && self.cx.prober.works();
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
            cannot_write: cx.prober.error().is_some(),
            ..Survivor::of(&cx.me.node, &cx.job, survival.newest_seal, self.workers.holdings())
        };
        cx.broadcast(AgentMessage::Survivor(Box::new(me.clone())));
        all.insert(cx.me.node.clone(), me);
        all
    }

    /// A node that moves to a newer era resets its connections too, so resets count only before that.
    fn dead_nodes(&self, survivors: &BTreeMap<NodeId, Survivor>) -> BTreeSet<NodeId> {
        if self.survival.has_ended {
            let others = self.cx.job.nodes.keys().filter(|name| !survivors.contains_key(*name));
            return others.cloned().collect();
        }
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
        // STORE-1: no era can start during an outage.
        let waited = match cx.prober.troubled_at() {
            Some(at) if cx.prober.has_worked() && unanswered < cx.settings.storage_timeout => {
                unanswered.min(cx.since(at))
            }
            _ => unanswered,
        };
        let is_needed = holds_state
            && self.may_start_era()
            && (has_future || is_unsettled || self.quorum.is_changing_era())
            && waited < cx.timeouts.step + cx.timeouts.reform * 3 + write_delay(cx) * 4;
        !is_needed && self.shutdown.leaves_without_quorum(cx, unanswered)
    }

    fn start_era_if_due(&mut self, verdict: &Verdict, dead: &BTreeSet<NodeId>) {
        let (cx, timeouts) = (&self.cx, self.cx.stretched());
        let Some(patience) = verdict.patience(&timeouts).filter(|_| self.may_start_era()) else {
            return;
        };
        let least = BUCKET_DELAY * u32::from(cx.is_bucket());
        let is_silent = self.quorum.silence(cx) > patience.max(least) + write_delay(cx);
        let may_elect = cx.since(self.survival.met_voter) < timeouts.suspect * 3;
        let defers = cx.since(self.survival.changed) < verdict.deference(&timeouts);
        if may_elect || defers || !is_silent || !self.survival.has_watched(cx) {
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
