//! STORE-3: a group that trains is not replaced by one with older state, once both can reach the
//! storage.

use job_types::Era;
use world::{Micros, Seen, World};

use super::Invariant;
use crate::{WATCH, chronicle::Chronicle, scripted::SECOND};

pub(super) struct NoOlderGroupTakesOver {
    /// The time in which a group that can write shows that it lives.
    bound: Micros,
    /// Each node's latest step, and the latest time at which it could not write.
    nodes: Vec<(u64, Micros)>,
    /// The latest step of any node, its era and its time.
    latest: (u64, Era, Micros),
    /// The latest time at which there was no quorum.
    without_quorum: Micros,
    /// The latest time at which no node with a quorum could write.
    without_writer: Micros,
}

impl NoOlderGroupTakesOver {
    pub(super) fn new(bound: Micros) -> Self {
        let latest = (0, Era(0), 0);
        Self { bound, nodes: Vec::new(), latest, without_quorum: 0, without_writer: 0 }
    }
}

impl Invariant for NoOlderGroupTakesOver {
    fn label(&self) -> &'static str {
        "STORE-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let now = world.now();
        self.nodes.resize(world.nodes(), (0, now));
        match seen {
            Seen::Applied { worker, at, state, .. } => {
                self.nodes[world.worker(*worker).node].0 = state.steps();
                self.latest = (state.steps(), at.era, now);
            }
            Seen::EraBegun { era, node } => {
                self.watch(world)?;
                let (own, unable) = self.nodes[*node];
                let (step, latest_era, stepped) = self.latest;
                let trains = latest_era < *era
                    && now < stepped + self.bound
                    && now > self.without_quorum + 2 * self.bound;
                let could_write = self.without_writer <= unable + WATCH
                    || now > self.without_writer + self.bound + SECOND;
                if trains && could_write && own + 1 < step {
                    let name = world.name(*node);
                    return Err(format!("{name} at step {own} replaces a group at step {step}"));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        self.nodes.resize(world.nodes(), (0, now));
        for (node, (_, unable)) in self.nodes.iter_mut().enumerate() {
            if !world.can_write(node) {
                *unable = now;
            }
        }
        let with_quorum = world.with_quorum();
        if !with_quorum.contains(&true) {
            self.without_quorum = now;
        }
        if !(0..world.nodes()).any(|node| with_quorum[node] && world.can_write(node)) {
            self.without_writer = now;
        }
        Ok(())
    }
}
