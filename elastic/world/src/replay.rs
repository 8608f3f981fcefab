//! Simulates a job over hours of a spot trace, with given times for steps, saves and transfers.
//!
//! Nearly all of that time, devices work and agents only exchange heartbeats. Such periods are
//! skipped: all agents pause together, which they tolerate (LS-2), while the devices work on. So
//! every clock that the shipped code reads shows the true time.

use std::{collections::BTreeMap, sync::Arc};

use job::{activity::Phase, state, vocabulary::Event as Fact};
use job_types::NodeId;
use layouts::cost::goodput;
use settings::timeouts::Timeouts;

use crate::{
    Micros, Nodes, Settings, World,
    gray::Process,
    hardware::{Hardware, Held},
    worker::Happening,
    world::{Event, Seen},
};

/// The most nodes at once.
pub const MAX_NODES: usize = Nodes::BITS as usize;

/// The longest skip while a node has a preemption notice, whose deadline only its agent tracks.
const SKIP_WHILE_WARNED: Micros = 1_000_000;

/// What happens to a node.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// A new machine takes its place.
    Add,
    /// The node gets a preemption notice of this length.
    Warn(Micros),
    /// Its machine is gone.
    Remove,
}

/// A job and its trace.
#[derive(Clone, Debug)]
pub struct Replay {
    /// The job. `step_micros` is the time of a step on `max_nodes`. On fewer nodes, that time grows
    /// with the number of micro-batches of the busiest rank.
    pub settings: Settings,
    /// Its timeouts.
    pub timeouts: Timeouts,
    /// `elastic.max_failures`.
    pub max_failures: u32,
    /// `elastic.peer_copies`.
    pub peer_copies: bool,
    /// Whether training continues during a save.
    pub async_saves: bool,
    /// Time to write a checkpoint, and to read one.
    pub save: Micros,
    /// Time to move state between ranks.
    pub transfer: Micros,
    /// Time to start a worker.
    pub startup: Micros,
    /// Time, node and change, in order of time.
    pub changes: Vec<(Micros, usize, Change)>,
    /// Length of the trace.
    pub length: Micros,
    /// Decides message delays.
    pub seed: u64,
}

/// Further settings of a [`Replay`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Time to create the communicators of a new mesh.
    pub connect: Micros,
    /// `checkpoint.recovery`.
    pub recovery_checkpoints: bool,
    /// `elastic.background_connect`. It hides 35% of `connect` at best.
    pub background_connect: bool,
    /// `elastic.max_peer_copies`, unless it has its default.
    pub max_peer_copies: Option<u32>,
}

/// What a job achieved.
#[derive(Clone, Debug, Default)]
pub struct Replayed {
    /// Useful over available node time.
    pub goodput: f64,
    /// Steps at the end.
    pub steps: u64,
    /// Steps that were rolled back.
    pub steps_redone: u64,
    /// Restores after the first start, counted by the source of the state, such as `checkpoint`.
    pub recoveries: BTreeMap<String, usize>,
}

struct Player<'a> {
    replay: &'a Replay,
    /// The pauses that have not begun yet.
    pauses: &'a [Pause],
    world: World,
    result: Replayed,
    /// Nothing is skipped until then, because the control plane has work.
    busy_until: Micros,
    /// After the loss of a node, nothing is skipped until then, or until a generation is sealed.
    recovering_until: Micros,
    /// The nodes with a preemption notice. Skips are short while one of them runs.
    warned: Vec<usize>,
    lost_machines: usize,
    held: Held,
}

/// SIGSTOP to a rank that the seed chooses, and later SIGCONT.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// When it begins.
    pub at: Micros,
    /// How long it lasts.
    pub length: Micros,
    /// Whether its agent and the other workers of its node pause too.
    pub whole_node: bool,
}

impl Replay {
    /// Runs the job to the end of the trace. Fails if the job fails.
    pub fn run(&self) -> Result<Replayed, String> {
        self.run_with(Options::default())
    }

    /// [`Self::run`] with further settings. Fails if the job fails.
    pub fn run_with(&self, options: Options) -> Result<Replayed, String> {
        self.play(None, options, &[], /* skips_idle */ true)
    }

    /// Like [`Self::run_with`], but also injects `pauses`, which must be sorted by time. If given,
    /// `hardware` determines the durations of steps, saves and transfers.
    pub fn run_on(
        &self,
        hardware: Option<Arc<Hardware>>,
        options: Options,
        pauses: &[Pause],
    ) -> Result<Replayed, String> {
        self.play(hardware, options, pauses, /* skips_idle */ true)
    }

    fn play(
        &self,
        hardware: Option<Arc<Hardware>>,
        options: Options,
        pauses: &[Pause],
        skips_idle: bool,
    ) -> Result<Replayed, String> {
        let mut player = Player::new(self, options, pauses);
        if let Some(hardware) = hardware {
            player.world.turn = Some((hardware.speeds.turn * 1e6) as Micros);
            player.world.set_hardware(hardware);
        }
        for &(at, node, change) in &self.changes {
            player.run_until(at, skips_idle)?;
            player.apply(node, change);
        }
        player.run_until(self.length, skips_idle)?;
        let goodput = self.goodput(player.result.steps, self.settings.step_micros as f64 / 1e6);
        Ok(Replayed { goodput, ..player.result })
    }

    /// The goodput of completing `steps`, where a step takes `seconds` on `max_nodes`.
    /// The goodput of completing `steps` in the trace, where a step takes `seconds` on `max_nodes`.
    #[must_use]
    pub fn goodput(&self, steps: u64, seconds: f64) -> f64 {
        let mut available = self.settings.nodes as f64 * self.length as f64;
        for &(at, _, change) in &self.changes {
            let rest = self.length.saturating_sub(at) as f64;
            match change {
                Change::Add => available += rest,
                Change::Warn(_) => {}
                Change::Remove => available -= rest,
            }
        }
        goodput(steps, seconds * f64::from(self.settings.max_nodes), available / 1e6)
    }

    fn micro_batches(&self) -> u32 {
        self.settings.micro_batches.unwrap_or(self.settings.max_nodes).max(1)
    }

    fn step_time(&self, ranks: u32) -> Micros {
        let turns = |ranks: u32| Micros::from(self.micro_batches().div_ceil(ranks.max(1)));
        self.settings.step_micros * turns(ranks) / turns(self.settings.max_nodes)
    }
}

impl<'a> Player<'a> {
    fn new(replay: &'a Replay, options: Options, pauses: &'a [Pause]) -> Self {
        // Agents must not take a skip for CPU starvation and stretch their timeouts (GRAY-2).
        let timeouts = Timeouts { fence: replay.timeouts.suspect, ..replay.timeouts };
        let mut world = World::new(replay.seed, replay.settings.clone(), timeouts);
        let turn = replay.step_time(1) / Micros::from(replay.micro_batches());
        (world.turn, world.saves_for_recovery) = (Some(turn), options.recovery_checkpoints);
        (world.peer_copies, world.saves_in_background) = (replay.peer_copies, replay.async_saves);
        // An estimate for NVLink nodes, where the first contacts take about half of the time.
        world.foreground_percent = 65;
        (world.connects_in_background, world.background_failures) = (options.background_connect, 0);
        world.max_peer_copies = options.max_peer_copies.unwrap_or(world.max_peer_copies);
        world.set_max_failures(replay.max_failures);
        // These phases take exactly this long, instead of a random time. A turn is one micro-batch.
        world.exact.extend([
            (Phase::Starting, replay.startup),
            (Phase::Saving, replay.save),
            (Phase::Loading, replay.save),
            (Phase::Resharding, replay.transfer),
            (Phase::Connecting, options.connect),
            (Phase::Validating, turn),
            (Phase::Applying, 0),
        ]);
        let mut player = Self {
            replay,
            pauses,
            world,
            result: Replayed::default(),
            busy_until: 0,
            recovering_until: 0,
            warned: Vec::new(),
            lost_machines: 0,
            held: Held::new(),
        };
        player.stay_busy_for_budgets(3);
        player
    }

    fn run_until(&mut self, end: Micros, skips_idle: bool) -> Result<(), String> {
        while let Some((pause, later)) = self.pauses.split_first()
            && pause.at < end
        {
            self.advance(pause.at, skips_idle)?;
            self.pause(*pause);
            self.pauses = later;
        }
        self.advance(end, skips_idle)
    }

    fn advance(&mut self, end: Micros, skips_idle: bool) -> Result<(), String> {
        while self.world.now < end {
            if self.world.queue.is_empty() {
                self.world.now = end;
            } else if skips_idle && self.world.now >= self.busy_until.max(self.recovering_until) {
                self.skip(end);
            } else {
                self.world.step();
                self.world.observe().into_iter().try_for_each(|seen| self.observe(seen))?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, node: usize, change: Change) {
        match change {
            Change::Add if node >= self.world.nodes() => self.world.add_node(),
            Change::Add => self.world.bring_back(node),
            Change::Warn(notice) => {
                self.warned.push(node);
                self.world.preempt(node, notice);
            }
            Change::Remove => {
                if self.world.runs(node) {
                    // Long enough for a recovery from quorum loss.
                    self.recovering_until = self.recovering_until.max(self.after_budgets(20));
                    // The job may wait for the silent rank (GRAY-1), not counting skipped time.
                    let mut ranks =
                        self.world.state().into_iter().flat_map(|job| &job.sealed_members);
                    if ranks.any(|rank| rank.node == *self.world.name(node)) {
                        let wait = self.replay.timeouts.long_phase().as_micros() as Micros;
                        self.recovering_until = self.after_budgets(20) + wait;
                    }
                }
                self.warned.retain(|other| *other != node);
                self.world.vanish(node);
                self.lost_machines += 1;
                // Rename the node, or the job would blame its replacement for this loss.
                let name =
                    format!("n{:02}-m{}", self.world.random.range(0, 99), self.lost_machines);
                self.world.nodes[node].name = NodeId::new(name).expect("a valid name");
            }
        }
        self.stay_busy_for_budgets(2);
    }

    fn pause(&mut self, pause: Pause) {
        let world = &mut self.world;
        let mut ranks = Vec::from_iter(0..world.workers.len());
        ranks.retain(|w| world.workers[*w].alive && world.workers[*w].at.is_some());
        let Some(victim) = world.random.pick(&ranks) else { return };
        let node = world.workers[victim].node;
        let until = world.now + pause.length;
        let mut workers = vec![victim];
        if pause.whole_node {
            workers = world.workers_on(node);
            world.pause(Process::Agent(node), until);
        }
        // Delay the work of the paused workers, so that the step takes that much longer.
        let events: Vec<_> = std::iter::from_fn(|| world.queue.pop()).collect();
        for (at, event) in events {
            let is_held =
                matches!(&event, Event::Worker(w, Happening::Wake(_)) if workers.contains(w));
            world.queue.push(if is_held { at + pause.length } else { at }, event);
        }
        for worker in workers {
            world.pause(Process::Worker(worker), until);
        }
        // An evicted node needs time to find the leader again.
        self.busy_until = self.busy_until.max(self.after_budgets(5) + pause.length);
    }

    fn observe(&mut self, seen: Seen) -> Result<(), String> {
        match seen {
            Seen::Applied { state, .. } => self.result.steps = state.steps(),
            Seen::Broken(what) => return Err(what),
            Seen::Fact { event, state, .. } => {
                match event {
                    // These events start no timer, so a few heartbeats are enough.
                    Fact::Sealed { .. }
                    | Fact::Resumed { .. }
                    | Fact::CheckpointCommitted { .. }
                    | Fact::CheckpointRetired { .. } => {
                        let beat = self.replay.timeouts.beat.as_micros() as Micros;
                        self.busy_until = self.busy_until.max(self.world.now + 3 * beat);
                    }
                    _ => self.stay_busy_for_budgets(1),
                }
                if let state::Phase::Failed { why, .. } = &state.phase {
                    return Err(format!("the job failed: {why}"));
                }
                if let Fact::Sealed { restore, tier, era, generation, .. } = event {
                    if let Some(hardware) = self.world.hardware.clone() {
                        hardware.apply_costs(&mut self.world, &state, &mut self.held);
                    } else {
                        let step = self.replay.step_time(state.mesh().ranks());
                        self.world.exact.insert(Phase::Computing, step);
                    }
                    self.recovering_until = 0;
                    let reached = std::mem::replace(&mut self.result.steps, restore.0);
                    self.result.steps_redone += reached.saturating_sub(restore.0);
                    if era.0 != 0 || generation.0 != 1 {
                        *self.result.recoveries.entry(tier).or_default() += 1;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Advances the clock to just before the next device or disk work completes, or towards `end`.
    /// All other events are delayed by the skipped time.
    fn skip(&mut self, end: Micros) {
        let now = self.world.now;
        let beat = self.replay.timeouts.beat.as_micros() as Micros;
        let events: Vec<_> = std::iter::from_fn(|| self.world.queue.pop()).collect();
        let is_work = |world: &World, at: Micros, event: &Event| match event {
            Event::Worker(w, what) => world.ends_work(*w, what),
            // Short tasks, such as the storage heartbeat, belong to the control plane.
            Event::Work { .. } => at > now + beat,
            _ => false,
        };
        // Without any work, the job waits for nodes or for a timer.
        let next = events.iter().find(|(at, event)| is_work(&self.world, *at, event));
        let until = next.map_or(now, |(at, _)| end.min(*at));
        // Leave three heartbeats to renew leases before the work ends, and two to report it.
        let mut jump = until.saturating_sub(now + 3 * beat);
        self.busy_until = until.max(now) + 2 * beat;
        if jump > SKIP_WHILE_WARNED && self.warned.iter().any(|node| self.world.runs(*node)) {
            jump = SKIP_WHILE_WARNED;
            self.busy_until = now + SKIP_WHILE_WARNED + 2 * beat;
        }
        let computes = |(at, event): &(Micros, Event)| {
            matches!(event, Event::Worker(_, Happening::Wake(_)))
                && is_work(&self.world, *at, event)
        };
        // The ranks have stopped for a plan. Its seal must not wait for a save or a worker start.
        if self.awaits_seal() && !events.iter().any(computes) {
            jump = 0;
            self.busy_until = now + beat;
        }
        let worker_gets_ready =
            matches!(next, Some((at, Event::Worker(_, Happening::Built))) if *at < self.busy_until);
        for (at, event) in events {
            let delay = if is_work(&self.world, at, &event) { 0 } else { jump };
            self.world.queue.push(at + delay, event);
        }
        let raft_timers = self.world.nodes.iter_mut().flat_map(|node| &mut node.turn_at);
        raft_timers.for_each(|at| *at += jump);
        self.world.now += jump;
        if worker_gets_ready {
            self.stay_busy_for_budgets(3);
        }
    }

    fn awaits_seal(&self) -> bool {
        let plan =
            self.world.state().filter(|job| !job.is_sealed()).and_then(|job| job.plan.as_ref());
        plan.is_some_and(|plan| !plan.members.is_empty())
    }

    /// The time after this many failure budgets, the unit from which the job's timeouts derive.
    fn after_budgets(&self, failure_budgets: u32) -> Micros {
        self.world.now + (self.replay.timeouts.budget * failure_budgets).as_micros() as Micros
    }

    fn stay_busy_for_budgets(&mut self, failure_budgets: u32) {
        self.busy_until = self.busy_until.max(self.after_budgets(failure_budgets));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use layouts::Sharding;

    use super::*;

    const S: Micros = 1_000_000;

    /// Four nodes for ten minutes. One is lost in step 10, and replaced later.
    fn replay(peer_copies: bool) -> Replay {
        let settings = Settings {
            nodes: 4,
            min_nodes: 1,
            max_nodes: 4,
            micro_batches: Some(12),
            steps: 1000,
            save_every: 5,
            keep_latest_k: 2,
            sharding: Sharding::Zero3,
            parallel: layouts::mesh::Parallel::default(),
            step_micros: 20 * S,
        };
        Replay {
            settings,
            timeouts: Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60))
                .unwrap(),
            max_failures: 10,
            peer_copies,
            async_saves: true,
            save: 30 * S,
            transfer: 4 * S,
            startup: 10 * S,
            changes: vec![(200 * S, 1, Change::Remove), (400 * S, 1, Change::Add)],
            length: 600 * S,
            seed: 1,
        }
    }

    #[test]
    fn twelve_nodes_that_are_lost_within_a_step_do_not_end_the_job() {
        let mut replay = replay(false);
        (replay.settings.nodes, replay.settings.max_nodes) = (20, 20);
        (replay.settings.micro_batches, replay.settings.sharding) =
            (Some(20), Sharding::Replicated);
        let removal = |node| ((100 + 2 * node as Micros) * S, node, Change::Remove);
        replay.changes = (0..12).map(removal).collect();
        let result = replay.run().unwrap();
        assert!(result.steps > 10 && result.steps_redone == 0, "{result:?}");
    }

    #[test]
    fn a_step_takes_whole_turns_and_a_new_mesh_takes_time() {
        let mut replay = replay(true);
        (replay.settings.micro_batches, replay.settings.save_every) = (Some(4), 1000);
        (replay.changes, replay.length) = (vec![(120 * S, 1, Change::Remove)], 550 * S);
        let steps =
            |connect| replay.run_with(Options { connect, ..Options::default() }).unwrap().steps;
        // Three ranks need two turns of 20 s.
        assert_eq!([steps(0), steps(50 * S)], [5 + 10, 2 + 9]);
    }

    #[test]
    fn a_join_hides_a_part_of_its_connect_time_behind_the_steps() {
        let mut replay = replay(true);
        (replay.settings.nodes, replay.settings.save_every) = (3, 1000);
        replay.changes = vec![(200 * S, 3, Change::Add)];
        let steps = |background_connect| {
            let options = Options { connect: 200 * S, background_connect, ..Options::default() };
            replay.run_with(options).unwrap().steps
        };
        // Three ranks take steps of 27 s during the hidden 70 s, and four ranks steps of 20 s.
        assert!((2..=3).contains(&(steps(true) - steps(false))));
    }

    #[test]
    fn gray_3_short_pauses_cost_only_their_own_length() {
        let replay = Replay { changes: Vec::new(), ..replay(true) };
        let pause = |number: u64| Pause {
            at: number * 53 * S,
            length: 2 * S,
            whole_node: number.is_multiple_of(2),
        };
        let pauses = Vec::from_iter((1..=10).map(pause));
        let paused = replay.run_on(None, Options::default(), &pauses).unwrap();
        assert_eq!(paused.recoveries, BTreeMap::new());
        assert_eq!(paused.steps + 1, replay.run().unwrap().steps);
    }

    #[test]
    fn skipping_idle_time_changes_the_result_by_at_most_a_step() {
        for (peer_copies, redone) in [(false, 4), (true, 0)] {
            // Rarely, no reset proves the death, and the job first waits for the node.
            let plays = |skips| {
                (1..=2).map(move |seed| {
                    let replay = Replay { seed, ..replay(peer_copies) };
                    replay.play(None, Options::default(), &[], skips).unwrap()
                })
            };
            let fast = plays(true).max_by_key(|result| result.steps).unwrap();
            let full = plays(false).rfind(|full| full.steps + 1 >= fast.steps);
            let full = full.unwrap_or_else(|| panic!("no full replay keeps up with {fast:?}"));
            assert_eq!([full.steps_redone, fast.steps_redone], [redone; 2]);
            assert_eq!(full.recoveries, fast.recoveries);
            assert!(full.steps > 15 && full.steps.abs_diff(fast.steps) <= 1, "{full:?} {fast:?}");
            assert!((fast.goodput - fast.steps as f64 * 80.0 / 2200.0).abs() < 1e-9);
        }
    }
}
