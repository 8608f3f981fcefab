//! Communicators that simulated workers create in the background (GN-6).

use std::time::Duration;

use actors::unstable::worker::Input;
use job::{Era, Generation, activity::Phase};

use super::{Happening, Micros, World};
use crate::world::Event;

/// The percentage of [`Phase::Connecting`] that needs the device: freeing the old communicators,
/// and first contact with each peer. It is an assumption.
const FOREGROUND: Micros = 30;

pub(super) fn foreground(connect: Micros) -> Micros {
    connect * FOREGROUND / 100
}

/// A worker's attempt for a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Background((Era, Generation), Stage);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AwaitingPeers,
    Running,
    Ended(bool),
}

impl World {
    pub(super) fn connect_in_background(
        &mut self,
        w: usize,
        of: (Era, Generation),
        timeout: Duration,
    ) {
        let (waiting, running) =
            (Background(of, Stage::AwaitingPeers), Background(of, Stage::Running));
        if self.workers[w].device.background.replace(waiting).is_some() {
            return self.confused(w, "GN-6: it connects two generations in the background");
        }
        let ranks = self.workers_of(of);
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
            let after = connect - foreground(connect) + self.random.range(100, 2_000);
            // It may fail on one rank alone, when the others are done.
            let fails = self.random.percent(self.background_failures);
            self.end_later(after, peer, running, !fails);
        }
    }

    fn workers_of(&self, of: (Era, Generation)) -> Vec<usize> {
        self.meshes.get(&of).map(|mesh| mesh.workers.clone()).unwrap_or_default()
    }

    fn end_later(&mut self, after: Micros, w: usize, from: Background, succeeds: bool) {
        self.later(after, Event::Worker(w, Happening::Background(from, succeeds)));
    }

    pub(super) fn end_background(&mut self, w: usize, from: Background, succeeded: bool) {
        let (background, Background(of, _)) = (&mut self.workers[w].device.background, from);
        if *background == Some(from) {
            *background = Some(Background(of, Stage::Ended(succeeded)));
            self.drive(w, Input::Connected(of.0, of.1, succeeded));
        }
    }

    /// The ranks that are not done yet see the connections close.
    pub(super) fn cancel_background(&mut self, w: usize) {
        let Some(Background(of, _)) = self.workers[w].device.background.take() else { return };
        for peer in self.workers_of(of) {
            let after = self.random.range(100, 5_000);
            self.end_later(after, peer, Background(of, Stage::Running), false);
        }
    }

    /// Whether the backend starts from the communicators of an attempt. Ranks that differ in that
    /// would wait for each other for ever.
    pub(super) fn adopts_background(&mut self, w: usize) -> bool {
        let background = self.workers[w].device.background.take();
        let Some(of) = self.workers[w].at.map(|at| (at.era, at.generation)) else { return false };
        if background.is_some_and(|it| it != Background(of, Stage::Ended(true))) {
            self.confused(w, "GN-6: it takes communicators that are not ready, or not its mesh's");
        }
        let adopts = background.is_some();
        let first = self.meshes.get_mut(&of).map(|mesh| *mesh.adopts.get_or_insert(adopts));
        if first != Some(adopts) {
            self.confused(w, "GN-6: only some ranks take the communicators from the background");
        }
        adopts
    }

    /// Whether a generation has taken communicators from the background, once a rank knows.
    #[must_use]
    pub fn connected_in_background(&self, era: Era, generation: Generation) -> Option<bool> {
        self.meshes.get(&(era, generation))?.adopts
    }
}
