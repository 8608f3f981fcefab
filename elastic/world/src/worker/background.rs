//! Simulates workers that create the next generation's communicators while they train (GN-6). `w`
//! is a worker's index, and `confused` reports a violation of the protocol.

use std::time::Duration;

use actors::worker::protocol::io::Input;
use job::activity::Phase;
use job_types::{Era, Generation};

use super::{Happening, Micros, World};
use crate::world::Event;

/// A worker's attempt to connect a generation in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Background((Era, Generation), Stage);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AwaitingPeers,
    Running,
    Ended(/* succeeded */ bool),
}

impl World {
    pub(super) fn foreground(&self, connect: Micros) -> Micros {
        connect * self.foreground_percent / 100
    }

    /// Waits for the other ranks until `timeout`. The last to arrive starts the attempt for all.
    pub(super) fn connect_in_background(
        &mut self,
        w: usize,
        key: (Era, Generation),
        timeout: Duration,
    ) {
        let waiting = Background(key, Stage::AwaitingPeers);
        let running = Background(key, Stage::Running);
        if self.workers[w].device.background.replace(waiting).is_some() {
            return self.confused(w, "GN-6: it connects two generations in the background");
        }
        let ranks = self.workers_of(key);
        let takes_part = |peer: &usize| {
            self.workers[*peer].device.background == Some(waiting)
                && self.cut_from(*peer, &ranks).is_none()
        };
        if !ranks.iter().all(takes_part) {
            return self.end_later(timeout.as_micros() as Micros, w, waiting, false);
        }
        let connect = self.length(Phase::Connecting);
        for peer in ranks {
            self.workers[peer].device.background = Some(running);
            let after = connect - self.foreground(connect) + self.random.range(100, 2_000);
            // The attempt may fail on one rank and succeed on the others.
            let fails = self.random.percent(self.background_failures);
            self.end_later(after, peer, running, !fails);
        }
    }

    fn workers_of(&self, key: (Era, Generation)) -> Vec<usize> {
        self.meshes.get(&key).map(|mesh| mesh.workers.clone()).unwrap_or_default()
    }

    fn end_later(&mut self, after: Micros, w: usize, expected: Background, succeeds: bool) {
        self.later(after, Event::Worker(w, Happening::Background(expected, succeeds)));
    }

    pub(super) fn end_background(&mut self, w: usize, expected: Background, succeeded: bool) {
        let (background, Background(key, _)) = (&mut self.workers[w].device.background, expected);
        if *background == Some(expected) {
            *background = Some(Background(key, Stage::Ended(succeeded)));
            self.drive(w, Input::Connected(key.0, key.1, succeeded));
        }
    }

    /// Cancels the attempt. Peers that are still connecting see their connections close, and fail.
    pub(super) fn cancel_background(&mut self, w: usize) {
        let Some(Background(key, _)) = self.workers[w].device.background.take() else { return };
        for peer in self.workers_of(key) {
            let after = self.random.range(100, 5_000);
            self.end_later(after, peer, Background(key, Stage::Running), /* succeeds */ false);
        }
    }

    /// Whether the worker uses the communicators that it created in the background. All ranks must
    /// agree on this, or they would deadlock.
    pub(super) fn adopts_background(&mut self, w: usize) -> bool {
        let background = self.workers[w].device.background.take();
        let Some(key) = self.workers[w].at.map(|at| (at.era, at.generation)) else { return false };
        if background.is_some_and(|it| it != Background(key, Stage::Ended(true))) {
            self.confused(w, "GN-6: it takes communicators that are not ready, or not its mesh's");
        }
        let adopts = background.is_some();
        let first = self.meshes.get_mut(&key).map(|mesh| *mesh.adopts.get_or_insert(adopts));
        if first != Some(adopts) {
            self.confused(w, "GN-6: only some ranks take the communicators from the background");
        }
        adopts
    }

    /// Whether a generation uses background communicators. `None` until a rank starts its backend.
    #[must_use]
    pub fn connected_in_background(&self, era: Era, generation: Generation) -> Option<bool> {
        self.meshes.get(&(era, generation))?.adopts
    }
}
