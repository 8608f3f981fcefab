//! How the leader takes in a heartbeat: it rejects stale ones and those of removed ("fenced")
//! nodes, replaces its record of the node ([`Heard`]), and queues the renewal of the lease.

use std::time::Duration;

use job_types::{Generation, Step, WorkerId};

use super::{Beat, Leader, Moment, news::News};
use crate::{
    access::Probes,
    deadlines::PlannerDeadline,
    failure::FailureKind,
    planner::{
        Limits,
        view::{Heard, Indexes},
    },
    report::{ShardSaved, WorkerState},
    state::JobState,
    vocabulary::Heartbeat,
};

/// The circumstances in which a heartbeat arrives.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The time of arrival.
    pub at: Moment,
    /// It is the leader's own heartbeat.
    pub is_own: bool,
    /// The limits as configured, even while an overload stretches them.
    pub limits: Limits,
    /// How long a node may be without a lease before its workers are left out.
    pub lease_grace: Duration,
}

/// What the leader has done with a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// The leader already has a newer heartbeat of this process.
    Stale,
    /// The sender was evicted, refused or replaced. It gets no lease, and must be told.
    Fenced {
        /// The kind of the removal.
        kind: FailureKind,
        /// The reason, for the user.
        cause: String,
        /// Whether a restart is useless.
        refused: bool,
    },
    /// The heartbeat has replaced the leader's record of its node.
    Accepted {
        /// A decision may follow from it.
        is_news: bool,
        /// It is the first sign of life from a process that was evicted for its silence.
        ends_silence: bool,
        /// It reports saved shards whose indexes the leader lacks.
        lacks_indexes: bool,
    },
}

impl Leader {
    /// Takes a heartbeat. If it earns a lease, [`Self::begin_round`] returns it.
    pub fn hear(
        &mut self,
        state: &JobState,
        mut heartbeat: Heartbeat,
        arrival: Arrival,
    ) -> Receipt {
        let Heartbeat { store, boot, .. } = heartbeat;
        let name = heartbeat.node.clone();
        let known = self.view.heard.get(&name).filter(|known| known.heartbeat.boot == boot);
        if known.is_some_and(|known| known.heartbeat.sent_micros > heartbeat.sent_micros) {
            return Receipt::Stale;
        }
        let is_current = state.nodes.get(&name).is_some_and(|node| node.boot == boot);
        if arrival.is_own {
            self.lease_expired = heartbeat.lease_expired;
        } else if let Some((cause, refused)) = fenced(state, &heartbeat) {
            // A refusal may hold for the name. An eviction concerns one process.
            let kind = if refused || is_current { state.removal(&name) } else { None };
            return Receipt::Fenced { kind: kind.unwrap_or_default(), cause, refused };
        }
        let ends_silence =
            is_current && known.is_none() && state.removal(&name) == Some(FailureKind::Silent);
        let deaf_at = if is_current && state.may_return(&name) {
            Duration::ZERO // It was evicted on a suspicion, and so gets no lease.
        } else {
            self.deaf_at(known, &heartbeat, arrival)
        };
        if deaf_at <= arrival.at.now {
            leave_out_workers(&mut heartbeat);
        }
        let (indexes, lacks_indexes) = self.take_indexes(&mut heartbeat);
        let beat = Beat {
            from: if arrival.is_own { None } else { Some(store) },
            sent_micros: heartbeat.sent_micros,
        };
        let probes = self.follow_probes(&heartbeat, arrival);
        let failures = heartbeat.health.iter().filter_map(|(_, health)| health.corruption.as_ref());
        let failed = failures.map(|found| (found.token.era, found.token.generation)).max();
        self.view.failed_check = self.view.failed_check.max(failed);
        let mut heard = Heard::new(heartbeat, arrival.at.now);
        heard.indexes = indexes;
        heard.deaf_at = deaf_at;
        heard.probes = probes;
        let is_news = self.record(state, beat, heard, arrival.at);
        Receipt::Accepted { is_news, ends_silence, lacks_indexes }
    }

    /// Replaces the node's record, and returns whether a decision may follow from the change.
    pub(crate) fn record(
        &mut self,
        state: &JobState,
        beat: Beat,
        mut heard: Heard,
        at: Moment,
    ) -> bool {
        self.update_job_wide(&mut heard.heartbeat, at);
        let name = heard.heartbeat.node.clone();
        let before = self.view.heard.get(&name);
        let news =
            before.map_or(News::Other, |before| News::between(&before.heartbeat, &heard.heartbeat));
        if news == News::Other && changes_ready_workers(before, &heard) {
            self.view.quiet_since = at.now;
        }
        heard.first_heard = before.map_or(at.now, |before| before.first_heard);
        let starting_since = before.and_then(|before| before.starting_since);
        if heard.workers().iter().any(|worker| worker.state == WorkerState::Starting) {
            heard.starting_since = starting_since.or(Some(at.now));
        } else if let Some(since) = starting_since {
            self.view.absences.start_time = at.now.saturating_sub(since);
        }
        self.awaited.hear(&heard.heartbeat);
        // GEN-1: with a lease, its workers could go on in a generation that has been replaced.
        let is_behind = (Generation(1)..state.generation()).contains(&heard.heartbeat.generation);
        // An evicted node gets no lease until it is admitted again.
        if !is_behind && !state.may_return(&name) {
            self.rounds.enqueue(beat);
        }
        self.view.heard.insert(name, heard);
        match news {
            News::None => false,
            News::Answer => self.awaited.is_over(), // Only the last answer to a plan matters.
            News::Other => true,
        }
    }

    /// Records the facts about the whole job, which must outlast this heartbeat and its node.
    fn update_job_wide(&mut self, heartbeat: &mut Heartbeat, at: Moment) {
        let progress = heartbeat.workers.iter().filter_map(|worker| worker.progress);
        if let Some(step) = progress.map(|progress| progress.step).max()
            && step != self.newest_step
        {
            self.newest_step = step;
            self.view.last_step = at.clock;
        }
        self.view.stops_after_save = self.view.stops_after_save.max(heartbeat.stops_after_save);
        if let Some(diagnosis) = heartbeat.diagnosis.clone() {
            diagnosis.update(&mut self.view.diagnosis);
        }
        if let Some(measurements) = heartbeat.measurements.take() {
            self.view.pricing.nodes.insert(heartbeat.node.clone(), measurements);
        }
    }

    /// When the node counts as deaf: it is heard but gets no lease, which would hold up every step
    /// and every plan. `known` is the record of the same process start.
    fn deaf_at(&self, known: Option<&Heard>, heartbeat: &Heartbeat, arrival: Arrival) -> Duration {
        let now = arrival.at.now;
        if let Some(known) = known
            && heartbeat.lease_expired
        {
            let mut deaf_at = known.deaf_at;
            // A pause of either agent does not count: the node first needs time to renew its lease.
            if deaf_at > known.arrived {
                deaf_at += now.saturating_sub(known.arrived).saturating_sub(arrival.limits.suspect);
            }
            // While the leader has no lease either, the node's grace period starts anew.
            if deaf_at <= now || !self.lease_expired {
                return deaf_at;
            }
        }
        now + arrival.lease_grace
    }

    /// Takes the index of each saved shard's file out of the report, or the node's last record.
    /// A shard counts as saved once the leader has its index and those of the worker's earlier
    /// saves. Drops the other shards from the report, and returns whether there were any.
    fn take_indexes(&mut self, report: &mut Heartbeat) -> (Indexes, bool) {
        let mut known = match self.view.heard.get_mut(&report.node) {
            Some(known) if known.heartbeat.boot == report.boot => {
                std::mem::take(&mut known.indexes)
            }
            _ => Indexes::new(),
        };
        let mut indexes = Indexes::new();
        let mut lacks_indexes = false;
        for worker in &mut report.workers {
            let mut is_complete = true;
            worker.saved.retain_mut(|shard| {
                let key = index_key(shard);
                if !shard.index.is_empty() {
                    indexes.insert(key, std::mem::take(&mut shard.index));
                } else if let Some(index) = known.remove(&key) {
                    indexes.insert(key, index);
                }
                is_complete &= indexes.contains_key(&key);
                is_complete
            });
            lacks_indexes |= !is_complete;
        }
        (indexes, lacks_indexes)
    }

    /// The node's probes of the checkpoint folder, after this heartbeat.
    fn follow_probes(&mut self, heartbeat: &Heartbeat, arrival: Arrival) -> Option<Probes> {
        let ages = heartbeat.access.as_ref()?;
        let before = self.view.heard.get(&heartbeat.node);
        let before = before.and_then(|before| before.probes.as_ref());
        let margin = PlannerDeadline::ProbeReport.of(&arrival.limits);
        Some(Probes::new(ages, before, &mut self.view.latest_probe_success, margin, arrival.at.now))
    }
}

/// If the sender is no longer a member: the reason, and whether a restart is useless.
pub(crate) fn fenced(state: &JobState, report: &Heartbeat) -> Option<(String, bool)> {
    if report.machine.is_some_and(|machine| state.replaces_quarantined(report, machine)) {
        return None;
    }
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
    // A replaced process may never learn of its replacement from the log.
    let older = report.incarnation.is_some_and(|own| own < node.incarnation);
    older.then(|| ("another process joined with this node's id".into(), false))
}

/// Marks the ready workers of a deaf node as unresponsive.
fn leave_out_workers(heartbeat: &mut Heartbeat) {
    for worker in &mut heartbeat.workers {
        if worker.state == WorkerState::Ready {
            worker.state = WorkerState::Dying("its node does not hear the leader".into());
            heartbeat.unresponsive.push(worker.worker);
        }
    }
}

fn changes_ready_workers(before: Option<&Heard>, after: &Heard) -> bool {
    let were_ready = before.map(ready_workers).unwrap_or_default();
    let has_restarted = before.is_some_and(|before| before.heartbeat.boot != after.heartbeat.boot);
    were_ready != ready_workers(after) || (has_restarted && !were_ready.is_empty())
}

pub(super) fn ready_workers(heard: &Heard) -> Vec<WorkerId> {
    let ready = heard.workers().iter().filter(|worker| worker.state == WorkerState::Ready);
    ready.map(|worker| worker.worker).collect()
}

pub(super) fn index_key(shard: &ShardSaved) -> (Generation, Step, u32) {
    (shard.generation, shard.step, shard.rank)
}
