//! The lease that a quorum grants (LS-1), and what the checkpoint folder shows of it (LG-3).
//!
//! A node that finds a newer era in the ledger stops at once and enters it. Its workers keep their
//! state.

use std::time::Duration;

use job::{
    Era,
    leader::Beat,
    reforming::Pulse,
    unstable::{AgentMessage, ToWorker},
    witness::{Sight, Witness},
};

use super::{Context, io::Effect};
use crate::{
    agent::{Outcome, storage::Task},
    clock::micros,
};

#[derive(Debug)]
pub(super) struct Quorum {
    monitor: Witness,
    lease_until: Duration,
    /// One write at a time, or a stalled folder would collect a thread for each.
    writing_pulse: bool,
    /// The count of the latest storage heartbeat that this node has tried to write.
    tried: u64,
    is_starting_era: bool,
}

impl Quorum {
    pub(super) fn new(now: Duration) -> Self {
        let (lease_until, writing_pulse, tried, is_starting_era) = Default::default();
        Self { monitor: Witness::new(now), lease_until, writing_pulse, tried, is_starting_era }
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
        let first = cx.next_count();
        if !self.writing_pulse
            && (self.monitor.pulse(&cx.timeouts, cx.now()).is_some() || self.tried < first)
        {
            let count = self.tried.saturating_add(1).max(first);
            (self.writing_pulse, self.tried) = (true, count);
            cx.emit(Effect::Storage(Task::Pulse(Pulse { era, boot, count })));
        }
        let pulse = self.monitor.own_pulse(era, boot);
        for &Beat { from, sent_micros } in beats {
            cx.send(from.unwrap_or(cx.me.store), AgentMessage::Answer { sent_micros, pulse });
        }
    }

    pub(super) fn on_pulse_written(&mut self, cx: &mut Context, pulse: Result<Pulse, String>) {
        (self.writing_pulse, cx.write_ahead.written) = (false, self.tried);
        cx.on_folder(pulse.map(|pulse| self.monitor.pulsed(pulse)).err());
    }

    pub(super) fn on_answer(&mut self, cx: &Context, sent_micros: u64, pulse: Option<Pulse>) {
        pulse.into_iter().for_each(|pulse| self.monitor.told(pulse));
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
            let alone = self.silence(cx) > cx.timeouts.lease || unanswered;
            cx.emit(Effect::Storage(Task::Look {
                from,
                peers_of: alone.then(|| cx.me.node.clone()),
            }));
        }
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

    fn enter_newer_era(&mut self, cx: &mut Context) {
        if let Some(begun) = self.monitor.enter(cx.now()) {
            cx.emit(Effect::EnterEra(begun));
        }
    }
}
