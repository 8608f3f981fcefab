//! A world that a test drives itself, under the safety invariants.

use job::vocabulary::Event;
use layouts::{Sharding, mesh::Parallel};
use world::{Micros, Seen, Settings, World};

use crate::{
    chronicle::Chronicle,
    invariants::{self, Invariant},
    timeouts,
};

pub(crate) const SECOND: Micros = 1_000_000;

/// A job that neither ends nor saves by itself.
pub(crate) fn endless(nodes: usize, sharding: Sharding) -> Settings {
    Settings {
        nodes,
        min_nodes: 1,
        max_nodes: nodes as u32,
        micro_batches: Some(64),
        steps: 1_000_000,
        save_every: 1_000_000,
        keep_latest_k: 2,
        sharding,
        parallel: Parallel::default(),
        step_micros: 200_000,
    }
}

pub(crate) struct Script {
    pub(crate) world: World,
    /// The highest step that any rank has applied.
    pub(crate) applied: u64,
    pub(crate) events: Vec<Event>,
    /// The messages of the alerts that are not about a stall.
    pub(crate) alerts: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// How agents have ended.
    pub(crate) exits: Vec<(usize, String)>,
    seed: u64,
    chronicle: Chronicle,
    invariants: Vec<Box<dyn Invariant>>,
}

impl Script {
    pub(crate) fn new(seed: u64, settings: Settings) -> Self {
        let (world, (events, chronicle)) =
            (World::new(seed, settings, timeouts()), Default::default());
        Self {
            world,
            applied: 0,
            seed,
            events,
            alerts: Vec::new(),
            warnings: Vec::new(),
            exits: Vec::new(),
            chronicle,
            invariants: invariants::safety(),
        }
    }

    /// Runs until `done`, for at most ten simulated minutes.
    #[track_caller]
    pub(crate) fn until(&mut self, mut done: impl FnMut(&mut Self) -> bool) {
        let (seed, limit) = (self.seed, self.world.now() + 600 * SECOND);
        while !done(self) {
            assert!(self.world.now() < limit, "seed={seed}\n{}", self.world.standing());
            self.world.step();
            for seen in self.world.observe() {
                self.chronicle.see(self.world.now(), &seen);
                for invariant in &mut self.invariants {
                    let held = invariant.see(&self.world, &self.chronicle, &seen);
                    assert_eq!(held, Ok(()), "seed={seed}: {}", invariant.label());
                }
                match seen {
                    Seen::Fact { event, .. } => {
                        println!("{seed} {:>7} {event:?}", self.world.now() / 1000);
                        self.events.push(event);
                    }
                    Seen::Applied { state, .. } => self.applied = self.applied.max(state.steps()),
                    Seen::Announced { message, .. } => self.alerts.push(message),
                    Seen::Warning(_, line) => self.warnings.push(line),
                    Seen::AgentExited { node, outcome } => {
                        self.exits.push((node, format!("{outcome:?}")))
                    }
                    Seen::Broken(what) => panic!("seed={seed}: {what}"),
                    _ => {}
                }
            }
        }
    }

    /// Runs until the next event that `select` accepts.
    #[track_caller]
    pub(crate) fn event<T>(&mut self, select: impl Fn(Event) -> Option<T>) -> T {
        let mut found = None;
        self.events.clear();
        self.until(|script| {
            found = script.events.drain(..).find_map(&select);
            found.is_some()
        });
        found.expect("an event")
    }

    /// Runs until the next seal, and returns the step that it restores.
    #[track_caller]
    pub(crate) fn seal(&mut self) -> u64 {
        self.event(|event| match event {
            Event::Sealed { restore, .. } => Some(restore.0),
            _ => None,
        })
    }

    /// Runs until the next checkpoint, and returns its step.
    #[track_caller]
    pub(crate) fn checkpoint(&mut self) -> u64 {
        self.event(|event| match event {
            Event::CheckpointCommitted { step, .. } => Some(step.0),
            _ => None,
        })
    }

    #[track_caller]
    pub(crate) fn train(&mut self, steps: u64) {
        let target = self.applied + steps;
        self.until(|script| script.applied >= target);
    }

    #[track_caller]
    pub(crate) fn wait(&mut self, time: Micros) {
        let end = self.world.now() + time;
        self.until(|script| script.world.now() >= end);
    }

    /// The node of each rank.
    pub(crate) fn mesh(&self) -> Vec<usize> {
        let job = self.world.state();
        let worker = |rank| self.world.rank(job?.era, job?.generation(), rank);
        (0..).map_while(worker).map(|worker| worker.node).collect()
    }
}
