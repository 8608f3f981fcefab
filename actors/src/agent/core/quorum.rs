//! The lease that a quorum grants (LS-1), and what the checkpoint folder shows of it (LG-3).
//!
//! A node that finds a newer era in the ledger stops at once and enters it. Its workers keep their
//! state.

use std::time::Duration;

use job::{
    Era,
    leader::Beat,
    reforming::{Begun, Pulse},
    unstable::{AgentMessage, ToWorker, era::EraChanges, storage_patience},
    witness::{Sight, Witness},
};

use super::{Context, io::Effect};
use crate::{
    agent::{
        ending::Outcome,
        folder::{pulse::BUCKET_INTERVAL, storage::Task},
    },
    clock::micros,
};

/// The nodes that write the storage heartbeat while the leader's writes fail or stall.
const DEPUTIES: usize = 4;
/// Storage heartbeats in flight, or a stalled folder would collect a thread for each.
const MAX_PULSES: u32 = 2;

#[derive(Debug)]
pub(super) struct Quorum {
    monitor: Witness,
    lease_until: Duration,
    pulses_in_flight: u32,
    /// The count of the latest storage heartbeat that this node has tried to write, and when it did.
    tried: u64,
    tried_at: Duration,
    /// The storage heartbeat that the leader names, and since when.
    named: Option<(Option<Pulse>, Duration)>,
    /// When the running look at the folder began, and the last one that succeeded.
    look_began: Duration,
    previous_look: Duration,
    /// The latest change of the storage heartbeat was written after this time, and seen at that one.
    written_after: Duration,
    seen_at: Duration,
    is_starting_era: bool,
}

impl Quorum {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            monitor: Witness::new(now),
            lease_until: Duration::ZERO,
            pulses_in_flight: 0,
            tried: 0,
            tried_at: now,
            named: None,
            look_began: now,
            previous_look: now,
            written_after: now,
            seen_at: now,
            is_starting_era: false,
        }
    }

    /// Whether the ledger has a newer era. Nothing is trained, answered or decided then.
    pub(super) fn is_overtaken(&self) -> bool {
        self.monitor.is_overtaken()
    }

    pub(super) fn shares_folder(&self) -> Option<bool> {
        self.monitor.shared()
    }

    /// Whether the folder is a copy of the job's. A network file system may cache a file for a minute.
    pub(super) fn has_copy_of_folder(&self, cx: &Context) -> bool {
        self.shares_folder() == Some(false)
            && cx.since(self.written_after) > storage_patience(cx.timeouts.step) * 3
    }

    /// Whether a group with a quorum has written a storage heartbeat recently, and long after it
    /// last answered this node. A late answer of the folder says nothing about the time of the write.
    pub(super) fn is_cut_off(&self, cx: &Context) -> bool {
        let delay = cx.prober.latency() * 2;
        self.silence(cx) < cx.timeouts.reform + delay
            && self.unanswered_for(cx)
                > cx.since(self.written_after) + cx.timeouts.lease * 4 + delay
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
        self.silence(cx) > cx.timeouts.reform
    }

    /// The time since the last sign of such a leader.
    pub(super) fn silence(&self, cx: &Context) -> Duration {
        self.monitor.alone_for(self.answered(cx), cx.now())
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
        // GRAY-1: a new seal is named at once, so that nodes that it left out know they are behind.
        if self.pulses_in_flight == 0
            && (self.monitor.pulse(&cx.timeouts, cx.now()).is_some()
                || self.tried < cx.next_count())
        {
            self.write_pulse(cx);
        }
        let pulse = self.monitor.own_pulse(era, boot);
        for &Beat { from, sent_micros } in beats {
            cx.send(from.unwrap_or(cx.me.store), AgentMessage::Answer { sent_micros, pulse });
        }
    }

    fn write_pulse(&mut self, cx: &mut Context) {
        self.tried = self.tried.saturating_add(1).max(cx.next_count());
        self.tried_at = cx.now();
        self.pulses_in_flight += 1;
        let pulse = Pulse { era: cx.job.era, boot: cx.me.boot, count: self.tried };
        cx.emit(Effect::Storage(Task::Pulse(pulse)));
    }

    /// STORE-3: a lease shows a quorum as well as the leader can, so a group does not fall silent with
    /// the storage of one node, or with one late request.
    fn deputize(&mut self, cx: &mut Context) {
        let least = BUCKET_INTERVAL * 2 * u32::from(cx.is_bucket());
        let overdue = (cx.timeouts.reform * 2 / 3).max(least);
        let is_unwritten = self.named.is_some_and(|(_, since)| cx.since(since) > overdue);
        // The leader may be writing into an empty mount point. A bucket is read too rarely to tell.
        let is_unseen = !cx.is_bucket()
            && self.shares_folder() == Some(true)
            && cx.since(self.seen_at) > overdue;
        let is_due = (is_unwritten || is_unseen)
            && cx.since(self.tried_at) > overdue
            && self.pulses_in_flight < MAX_PULSES;
        if !is_due || cx.now() >= self.lease_until || self.is_overtaken() || !cx.prober.has_worked()
        {
            return;
        }
        if is_deputy(cx) {
            self.write_pulse(cx);
        }
    }

    pub(super) fn on_pulse_written(
        &mut self,
        cx: &mut Context,
        pulse: Result<Pulse, String>,
        leads: bool,
    ) {
        self.pulses_in_flight = self.pulses_in_flight.saturating_sub(1);
        let count = pulse.as_ref().map_or(self.tried, |pulse| pulse.count);
        cx.write_ahead.written = cx.write_ahead.written.max(count);
        // A deputy's own heartbeat does not show that it shares the leader's folder.
        if leads {
            cx.on_folder(pulse.map(|pulse| self.monitor.pulsed(pulse)).err());
        }
    }

    pub(super) fn on_answer(&mut self, cx: &Context, sent_micros: u64, pulse: Option<Pulse>) {
        pulse.into_iter().for_each(|pulse| self.monitor.told(pulse));
        if self.named.is_none_or(|(named, _)| pulse.is_some() && named != pulse) {
            self.named = Some((pulse, cx.now()));
        }
        if !self.is_overtaken() {
            // LS-1: the lease runs from when the heartbeat was sent.
            let sent = Duration::from_micros(sent_micros);
            // A later time is from the clock of a machine that had this store before.
            if sent <= cx.now() {
                self.lease_until = self.lease_until.max(sent + cx.timeouts.lease);
            }
        }
    }

    pub(super) fn woke(&mut self, cx: &Context) {
        self.monitor.woke(cx.now());
    }

    /// The era to start and the last storage heartbeat, unless an attempt is under way.
    pub(super) fn begin_attempt(&mut self, cx: &Context) -> Option<(Era, Option<Pulse>)> {
        let era = self.monitor.begin(cx.job.era)?;
        self.is_starting_era = true;
        Some((era, self.monitor.last_seen()))
    }

    pub(super) fn is_starting_era(&self) -> bool {
        self.is_starting_era
    }

    pub(super) fn is_changing_era(&self) -> bool {
        self.is_starting_era || self.is_overtaken()
    }

    /// Returns whether the attempt was to start an era, and not to enter one.
    pub(super) fn attempt_ended(&mut self, cx: &Context) -> bool {
        self.monitor.moved(&cx.timeouts, cx.now());
        std::mem::take(&mut self.is_starting_era)
    }

    /// Returns an outcome if the agent should exit without a quorum's word.
    pub(super) fn tick(&mut self, cx: &mut Context) -> Option<Outcome> {
        let unanswered = self.unanswered_for(cx) > cx.timeouts.reform;
        if unanswered && self.monitor.is_finished() {
            cx.warn("the ledger says that the job is finished");
            return Some(Outcome::Finished);
        }
        if let Some(from) = self.monitor.look(&cx.timeouts, cx.now()) {
            self.look_began = cx.now();
            let alone = self.silence(cx) > cx.timeouts.lease || unanswered;
            cx.emit(Effect::Storage(Task::Look {
                from,
                peers_of: alone.then(|| cx.me.node.clone()),
            }));
        }
        self.deputize(cx);
        self.enter_newer_era(cx);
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
        let has_read = sight.is_some();
        let before = self.monitor.last_seen();
        let newer = self.monitor.looked(cx.job.era, sight, &cx.timeouts, cx.now());
        if self.monitor.last_seen() != before {
            self.written_after = self.previous_look;
            self.seen_at = cx.now();
        }
        if has_read {
            self.previous_look = self.look_began;
        }
        if let Some(begun) = &newer {
            report_newer_era(cx, begun);
        }
        if stays {
            self.enter_newer_era(cx);
        }
        newer.is_some()
    }

    /// Makes the next look read the whole ledger.
    pub(super) fn rewind(&mut self) {
        self.monitor.rewind();
    }

    /// Takes a peer's word about the ledger. Returns whether that era is a newer one, and news.
    pub(super) fn on_era_begun(&mut self, cx: &mut Context, begun: &Begun) -> bool {
        let is_news = self.monitor.hear_of(cx.job.era, begun.clone(), cx.now());
        if is_news {
            report_newer_era(cx, begun);
        }
        is_news
    }

    fn enter_newer_era(&mut self, cx: &mut Context) {
        if let Some(begun) = self.monitor.enter(cx.now()) {
            cx.emit(Effect::EnterEra(begun));
        }
    }
}

fn is_deputy(cx: &Context) -> bool {
    let names = cx.job.live_nodes().map(|(name, _)| name);
    let writers = names.filter(|name| !cx.job.non_writers().contains_key(*name));
    writers.take(DEPUTIES).any(|name| *name == cx.me.node)
}

fn report_newer_era(cx: &mut Context, begun: &Begun) {
    let era = begun.era;
    cx.warn(format!("the job has moved on to era {era}: this node is leaving the previous era"));
    // Another job's ledger says nothing about this one.
    if cx.prober.has_worked() && !cx.prober.is_other_folder() {
        tell_peers(cx, begun.clone());
    }
}

/// Tells the peers of an era that the ledger has. They need not read it then, and some may not be able to.
pub(super) fn tell_peers(cx: &mut Context, Begun { era, address, ca_pin }: Begun) {
    cx.broadcast(AgentMessage::EraBegun { era, address, ca_pin });
}
