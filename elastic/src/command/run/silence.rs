//! Reports on the time between steps: to the console, the webhook and the dashboard.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actors::unstable::Vitals;
use common::print::bytes;
use job::timeouts::Timeouts;

use super::{progress::clock, stall::Detector, watch::Watch};
use crate::{command::heartbeat, console};

/// The longest time between two calls of [`Silence::tick`].
pub(super) const TICK: Duration = Duration::from_millis(500);

pub(super) struct Silence {
    /// The latest. There are none until the node has entered the job.
    pub(super) vitals: Option<Box<Vitals>>,
    detector: Detector,
    heartbeat: heartbeat::Writer,
    started: Instant,
    ticked: Instant,
    printed: Instant,
}

impl Silence {
    pub(super) fn new(timeouts: Timeouts, dump_folder: &Path) -> Self {
        let (detector, now) = (Detector::new(timeouts), Instant::now());
        let heartbeat = heartbeat::Writer::start(dump_folder);
        Self { vitals: None, detector, heartbeat, started: now, ticked: now, printed: now }
    }

    pub(super) fn tick(&mut self, watch: &Watch) {
        let elapsed = std::mem::replace(&mut self.ticked, Instant::now()).elapsed();
        let line = if let Some(vitals) = &self.vitals {
            if let Some(change) = self.detector.tick(vitals, elapsed) {
                watch.on_stall(change, vitals);
            }
            if !vitals.speaks() {
                return;
            }
            self.detector.line(vitals)
        } else {
            let (time, done) = (clock(self.started.elapsed()), dcp::storage::bytes_transferred());
            Some(format!(
                "a node has been entering the job for {time}; {} read or written",
                bytes(done)
            ))
        };
        self.heartbeat.beat(line.as_deref());
        if let Some(line) = line.filter(|_| self.printed.elapsed() >= self.detector.patience()) {
            self.printed = Instant::now();
            console::out(&format!("- {line}"));
        }
    }
}
