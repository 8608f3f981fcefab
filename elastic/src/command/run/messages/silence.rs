//! Tells the console, the webhook and the dashboard what a job is doing while it takes no steps.
//!
//! The agent detects stalls, and sends its status as `Vitals`. This file only detects a hang while
//! the node enters the job, when no vitals arrive. Only one node `speaks` (reports) for the job.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actors::agent::core::{
    stall::{Alert, Change, MAX_TICK},
    status::Vitals,
};
use common::{console, print::bytes};
use job::deadlines::Deadline;
use job_types::Step;
use settings::timeouts::Timeouts;

use super::progress::clock;
use crate::command::{heartbeat, run::watch::Watch};

/// The longest time between two calls of [`Silence::tick`].
pub(crate) const TICK: Duration = Duration::from_millis(500);
/// A retried request counts as one byte, so this many in a tick are no progress.
const RETRY_BYTES: u64 = 8;

pub(crate) struct Silence {
    /// The latest vitals. `None` until the node has entered the job.
    vitals: Option<Box<Vitals>>,
    quiet: Quiet,
    hang_limit: Duration,
    creates_job: bool,
    print_interval: Duration,
    /// Whether this node's latest alert was `stalled`.
    is_stalled: bool,
    /// The step and the time of that alert, if it was about a hang detected here.
    hang: Option<(Option<Step>, Instant)>,
    heartbeat: heartbeat::Writer,
    started: Instant,
    ticked: Instant,
    printed: Instant,
}

impl Silence {
    pub(crate) fn new(timeouts: Timeouts, dump_folder: &Path, creates_job: bool) -> Self {
        let now = Instant::now();
        let heartbeat = heartbeat::Writer::start(dump_folder);
        Self {
            vitals: None,
            quiet: Quiet::default(),
            hang_limit: timeouts.long_phase(),
            creates_job,
            print_interval: Deadline::Stall.of(&timeouts),
            is_stalled: false,
            hang: None,
            heartbeat,
            started: now,
            ticked: now,
            printed: now,
        }
    }

    pub(crate) fn on_vitals(&mut self, vitals: Box<Vitals>, watch: &Watch) {
        self.vitals = Some(vitals);
        self.quiet.time = Duration::ZERO;
        if let Some((_, since)) = self.hang.filter(|(step, _)| *step != self.step()) {
            let message =
                format!("training has resumed after {}", clock(self.hang_limit + since.elapsed()));
            self.on_alert(Alert { change: Change::Resumed, step: self.step(), message }, watch);
        }
    }

    /// Sends an alert. A hang and a stall that overlap get only one.
    pub(crate) fn on_alert(&mut self, alert: Alert, watch: &Watch) {
        let is_stalled = alert.change == Change::Stalled;
        self.hang.take_if(|_| !is_stalled);
        let was_stalled = std::mem::replace(&mut self.is_stalled, is_stalled);
        if !(was_stalled && is_stalled) {
            watch.on_stall(alert, self.vitals.as_deref());
        }
    }

    pub(crate) fn vitals(&self) -> Option<&Vitals> {
        self.vitals.as_deref()
    }

    fn step(&self) -> Option<Step> {
        Some(self.vitals.as_ref()?.last_step?.step)
    }

    pub(crate) fn tick(&mut self, watch: &Watch) {
        let elapsed = std::mem::replace(&mut self.ticked, Instant::now()).elapsed();
        let quiet = self.quiet.tick(dcp::storage::bytes_transferred(), elapsed);
        // A joining node sends no alert: it cannot tell whether the first node hangs or is busy.
        let speaks = self.creates_job || self.vitals.as_deref().is_some_and(Vitals::speaks);
        if quiet > self.hang_limit && speaks && !self.is_stalled {
            let message = format!("a node has hung for {} while entering the job", clock(quiet));
            self.hang = Some((self.step(), Instant::now()));
            self.on_alert(Alert { change: Change::Stalled, step: self.step(), message }, watch);
        }
        let line = if let Some(vitals) = &self.vitals {
            if !vitals.speaks() {
                return;
            }
            vitals.line.clone()
        } else {
            let (time, done) = (clock(self.started.elapsed()), dcp::storage::bytes_transferred());
            Some(format!(
                "a node has been entering the job for {time}; {} read or written",
                bytes(done)
            ))
        };
        self.heartbeat.beat(line.as_deref());
        if let Some(line) = line.filter(|_| self.printed.elapsed() >= self.print_interval) {
            self.printed = Instant::now();
            console::out(&format!("- {line}"));
        }
    }
}

/// The time without fresh vitals or storage traffic. A pause of this process counts as `MAX_TICK`.
#[derive(Default)]
struct Quiet {
    time: Duration,
    transferred: u64,
}

impl Quiet {
    fn tick(&mut self, transferred: u64, elapsed: Duration) -> Duration {
        let has_progressed =
            transferred > std::mem::replace(&mut self.transferred, transferred) + RETRY_BYTES;
        self.time = if has_progressed { Duration::ZERO } else { self.time + elapsed.min(MAX_TICK) };
        self.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_progress_and_retries_are_not() {
        let mut quiet = Quiet::default();
        let times = [0, 1, 100, 100].map(|total| quiet.tick(total, TICK));
        assert_eq!(times, [TICK, TICK * 2, Duration::ZERO, TICK]);
    }
}
