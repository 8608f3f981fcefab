//! What a *survivor*, a node without a quorum, does: it finds the other survivors, waits for as
//! long as [`era::decide`] says, and then claims a new era in the ledger (LG-3).
//!
//! The quorum is *lost* once this node's heartbeats go *unanswered* for too long. *Silence* is the
//! time in which the checkpoint folder has shown no leader either. The node is *cut off* if a
//! leader still writes there, and *overtaken* if the ledger has a newer era. Waits that suspect
//! other nodes use `host.stretched`: the timeouts, lengthened during an overload.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use job_types::{Era, NodeId};

use super::{Action, Exit, Host, Phase, Quorum};
use crate::{
    deadlines::Deadline,
    era::{self, Claim, SealId, Situation, Survivor, Verdict},
    failure::FailureKind,
    state::preemption::StopCause,
};

/// How many former members are asked for a newer era.
const MAX_ASKED: usize = 8;

/// A time during which no leader answers.
#[derive(Debug)]
pub(super) struct Outage {
    /// When this node noticed it.
    began: Duration,
    /// The start of the current run of storage probes that have succeeded without a stall.
    pub(super) writable_since: Option<Duration>,
    /// What the node waits for, and when that last changed.
    verdict: Option<(Verdict, Duration)>,
}

/// The agent's further input to [`Quorum::recover`].
#[derive(Default)]
pub struct Circumstances {
    /// The survivors that this node hears, and itself.
    pub survivors: BTreeMap<NodeId, Survivor>,
    /// Members whose connections were reset.
    pub reset: BTreeSet<NodeId>,
    /// Nodes that `elastic evict` has declared dead.
    pub declared_dead: BTreeSet<NodeId>,
    /// This process is an automatic restart that no leader has admitted (RES-1).
    pub is_restarted: bool,
    /// The node was told to leave, and has waited long enough for a leader.
    pub wants_to_exit: bool,
    pub storage_timeout: Duration,
}

impl Quorum {
    /// Begins or ends an outage, in each tick. Returns whether to call [`Self::recover`] next.
    pub fn check_contact(&mut self, host: &Host<'_>, leads: bool) -> bool {
        if let Phase::Won { at } = self.phase {
            if host.since(at) >= Deadline::SpreadNews.of(&self.timeouts) {
                self.actions.push(Action::Exit(Exit::NextEra));
            }
            return false;
        }
        self.peers.retain(|_, (at, _)| host.since(*at) < Deadline::ForgetPeer.of(&self.timeouts));
        if !self.is_lost(host.now) {
            self.outage = None;
            self.has_ended = false;
            // A new group that is too small to train still takes any replacement.
            let is_idle = host.job.plan.as_ref().is_some_and(|plan| plan.members.is_empty());
            if leads && is_idle && host.job.era.0 > 0 {
                self.announce(host);
            }
            if leads && host.prober.has_lost_folder(host.now) {
                self.find_era(host);
            }
            return false;
        }
        self.outage.get_or_insert(Outage { began: host.now, writable_since: None, verdict: None });
        // Skip this lookup while claiming an era: it would delay the ledger write.
        if !self.is_claiming() && self.look_up_at.take_if(|at| host.now >= *at).is_some() {
            self.actions.push(Action::LookUpStatus);
        }
        let Some(why) = self.why_lost_for_good(host) else { return true };
        self.take_verdict(); // The node no longer waits for anything.
        self.actions.push(Action::Exit(Exit::Lost(why)));
        false
    }

    /// Decides whether the node waits, exits or claims an era.
    pub fn recover(&mut self, host: &Host<'_>, known: &Circumstances) {
        let before = self.take_verdict();
        let silence = self.silence(host.now);
        if self.exits_for_stop(host, known) {
            if silence > host.stretched.reform {
                self.actions.push(Action::Exit(Exit::Stopped));
            }
            return;
        }
        let verdict = era::decide(&Situation {
            me: host.name,
            job: host.job,
            survivors: &known.survivors,
            dead: &self.dead_nodes(host, known),
            has_ended: self.has_ended,
        });
        let key = |verdict: &Verdict| (verdict.claim, verdict.turn, verdict.holds_unsaved);
        let unchanged = before.filter(|(before, _)| key(before) == key(&verdict));
        let changed_at = unchanged.map_or(host.now, |(_, at)| at);

        let first_holder = known.survivors.iter().find(|(_, peer)| !peer.shards.is_empty());
        if may_start_era(host)
            && first_holder.is_some_and(|(name, _)| name == host.name)
            && silence < Deadline::StopAnnouncing.of(&self.timeouts)
        {
            self.announce(host);
        }
        if known.wants_to_exit && !self.is_needed(host, known, &verdict, changed_at) {
            return self.actions.push(Action::Exit(Exit::Left));
        }
        self.claim_era_if_due(host, &verdict, changed_at);
        let waits_long = matches!(verdict.claim, None | Some(Claim::RollBack))
            && silence > Deadline::ExplainWait.of(&host.stretched);
        if let Some(outage) = &mut self.outage {
            outage.verdict = Some((verdict, changed_at));
        }
        if waits_long && let Some(line) = self.describe(host, known.survivors[host.name].stops) {
            self.actions.push(Action::WarnRarely(line));
        }
    }

    /// Takes the report of a peer that has no quorum either.
    pub fn on_peer(&mut self, name: NodeId, peer: Survivor, is_voter: bool, now: Duration) {
        self.newest_seal = self.newest_seal.max(peer.seal);
        if self.peers.insert(name, (now, peer)).is_none() && is_voter {
            self.met_voter_at = now;
        }
    }

    /// The prober has recorded the result of a probe that `began` then.
    pub fn on_probe(&mut self, host: &Host<'_>, began: Duration) {
        let Some(outage) = &mut self.outage else { return };
        let has_just_failed_or_stalled = host.prober.troubled_at() == Some(host.now);
        if has_just_failed_or_stalled {
            outage.writable_since = None;
        }
        if host.prober.works() && began >= outage.began {
            outage.writable_since.get_or_insert(host.now);
        }
    }

    pub fn on_announced(&mut self, now: Duration) {
        self.announce_at = Some(now + self.timeouts.budget);
    }

    /// Takes the result of [`Action::LookUpStatus`]. The seal timeout serves as the poll interval.
    pub fn on_status(&mut self, has_ended: bool, now: Duration) {
        self.look_up_at = Some(now + self.timeouts.seal);
        self.has_ended = has_ended;
    }

    /// The peers without a quorum that have reported recently.
    pub fn peers(&self, host: &Host<'_>) -> BTreeMap<NodeId, Survivor> {
        let recent =
            self.peers.iter().filter(|(_, (at, _))| host.since(*at) <= host.stretched.suspect);
        recent.map(|(name, (_, peer))| (name.clone(), peer.clone())).collect()
    }

    pub fn newest_seal(&self) -> SealId {
        self.newest_seal
    }

    pub fn verdict(&self) -> Option<&Verdict> {
        self.outage.as_ref()?.verdict.as_ref().map(|(verdict, _)| verdict)
    }

    /// Why this node does not train, if it has no quorum. `stops` says that a stop is pending.
    pub fn describe(&self, host: &Host<'_>, stops: bool) -> Option<String> {
        let verdict = self.verdict()?;
        let job = host.job;
        Some(if self.is_cut_off(host) {
            "this node cannot reach the leader, which still writes to the checkpoint folder".into()
        } else if may_start_era(host) {
            let stop = if stops { "; a stop is pending" } else { "" };
            format!("quorum lost: {}{stop}", verdict.describe(job, &self.timeouts))
        } else if job.is_going() && !job.reforming.automatic {
            format!("quorum lost: waiting for most voters to return, because {}", job.reforming.why)
        } else {
            return None;
        })
    }

    fn take_verdict(&mut self) -> Option<(Verdict, Duration)> {
        self.outage.as_mut()?.verdict.take()
    }

    fn is_claiming(&self) -> bool {
        matches!(self.phase, Phase::Claiming)
    }

    /// Writes this node's address to the folder, so that new nodes join it and restart nothing.
    fn announce(&mut self, host: &Host<'_>) {
        if self.announce_at.take_if(|at| host.now >= *at).is_some() {
            self.actions.push(Action::Announce);
        }
    }

    /// STORE-5: asks lost nodes whether they have begun an era, since the ledger cannot be read.
    fn find_era(&mut self, host: &Host<'_>) {
        if host.now < self.find_era_at || self.is_overtaken() {
            return;
        }
        self.find_era_at = host.now + self.timeouts.lease;
        let job = host.job;
        let lost = job.nodes.iter().filter(|(name, node)| {
            !node.is_live()
                && !job.is_preempted(name)
                && job.removal(name) != Some(FailureKind::Left)
        });
        let mut lost = Vec::from_iter(lost.map(|(_, node)| (node.incarnation, node.address)));
        lost.sort();
        let newest = lost.into_iter().rev().take(MAX_ASKED);
        self.actions.extend(newest.map(|(_, address)| Action::FindEra(address)));
    }

    /// The reason to exit, if the node lacks the job's folder and so can find no new group (RES-3).
    fn why_lost_for_good(&self, host: &Host<'_>) -> Option<String> {
        let is_non_writer = host.job.non_writers().contains_key(host.name);
        let cannot_write = is_non_writer || !host.prober.has_worked();
        if !host.job.spec.checkpoints || !host.prober.is_other_folder() || !cannot_write {
            return None;
        }
        let had_rank = host.job.sealed_members.iter().any(|worker| worker.node == *host.name);
        let timeout = Deadline::NoFolder { had_rank }.of(&self.timeouts);
        let why = host.prober.error().filter(|_| self.unanswered_for(host.now) > timeout)?;
        Some(format!("it has lost its leader, and cannot find another one, because {why}"))
    }

    /// RES-1: a member that was restarted during or after `elastic stop` stays only for survivors
    /// with something to save. Otherwise it would begin an era that trains, or stop a later resume.
    fn exits_for_stop(&self, host: &Host<'_>, known: &Circumstances) -> bool {
        known.is_restarted
            && host.job.stop_in_force() == Some(StopCause::Request)
            && known.survivors.values().all(|survivor| survivor.shards.is_empty())
            && !self.is_overtaken()
            && !self.is_cut_off(host)
            && !known.survivors[host.name].leaves
    }

    fn dead_nodes(&self, host: &Host<'_>, known: &Circumstances) -> BTreeSet<NodeId> {
        if self.has_ended {
            let others = host.job.nodes.keys().filter(|name| !known.survivors.contains_key(*name));
            return others.cloned().collect();
        }
        // A node that moves to a newer era resets its connections too.
        let reset = known.reset.iter().filter(|_| !self.is_overtaken());
        reset.chain(&known.declared_dead).cloned().collect()
    }

    /// STOP-2: whether a new era may need the state of this node, which wants to leave.
    fn is_needed(
        &self,
        host: &Host<'_>,
        known: &Circumstances,
        verdict: &Verdict,
        changed_at: Duration,
    ) -> bool {
        let can_save = verdict.holds_unsaved && verdict.claim.is_some() && !self.is_cut_off(host);
        // A peer that has just gone quiet may have started an era.
        let is_unsettled = host.since(changed_at) < self.timeouts.reform;
        // STORE-1: no era can start while the storage fails, so that time does not count.
        let unanswered = self.unanswered_for(host.now);
        let waited = match host.prober.troubled_at() {
            Some(at) if host.prober.has_worked() && unanswered < known.storage_timeout => {
                unanswered.min(host.since(at))
            }
            _ => unanswered,
        };
        !known.survivors[host.name].shards.is_empty()
            && may_start_era(host)
            && (can_save || is_unsettled || self.is_claiming() || self.is_overtaken())
            && waited < Deadline::StayForEra { latency: host.prober.latency() }.of(&self.timeouts)
    }

    /// Claims an era once no leader has shown for long enough, the voters have had time to elect
    /// one, and the `turn` survivors that precede this node have had their chance.
    fn claim_era_if_due(&mut self, host: &Host<'_>, verdict: &Verdict, changed_at: Duration) {
        let Verdict { claim: Some(claim), turn, unsaved, .. } = *verdict else { return };
        let timeouts = &host.stretched;
        let wait = Deadline::Claim { claim, turn, unsaved }.of(timeouts);
        let latency = host.prober.latency();
        let min_silence = Deadline::ClaimOnStorage { wait, is_bucket: host.is_bucket, latency };
        let is_due = self.silence(host.now) > min_silence.of(timeouts)
            && host.since(self.met_voter_at) >= Deadline::Election.of(timeouts)
            && host.since(changed_at) >= Deadline::Turn { turn }.of(timeouts)
            && self.have_writes_worked(host);
        let is_idle = matches!(self.phase, Phase::Idle { .. });
        if !is_due || !is_idle || !may_start_era(host) || self.folder.is_finished() {
            return;
        }
        self.phase = Phase::Claiming;
        self.actions.push(Action::ClaimEra {
            era: Era(self.folder.newest_era(host.job.era).0 + 1),
            verdict: verdict.clone(),
            waited: wait,
            last_pulse: self.folder.pulse,
        });
    }

    /// STORE-3: whether this node's writes have worked for so long that a live group would have
    /// written a storage heartbeat.
    fn have_writes_worked(&self, host: &Host<'_>) -> bool {
        let Some(Outage { began, writable_since: Some(since), .. }) = self.outage else {
            return false;
        };
        let troubled_at = host.prober.troubled_at();
        // After storage trouble, a live group gets up to the join timeout to retry its requests.
        let had_outage = troubled_at.is_some_and(|at| at + self.timeouts.join > began);
        let latency = host.prober.latency();
        let window = Deadline::WritesWork { had_outage, is_bucket: host.is_bucket, latency };
        host.since(since) >= window.of(&self.timeouts) && !host.prober.is_stalled(host.now)
    }
}

/// A node that joined without a quorum has no log, but may start an era if it can write the folder.
fn may_start_era(host: &Host<'_>) -> bool {
    let job = host.job;
    let is_newcomer = job.nodes.is_empty() && job.spec.checkpoints && host.prober.works();
    (job.reforming.automatic || is_newcomer) && (job.is_going() || job.can_start())
}
