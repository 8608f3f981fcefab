//! MEM-2: a mesh changes, and the new one runs out of memory before its first step.

use job::{activity::Phase, vocabulary::Event};
use layouts::{Sharding, mesh::Parallel};
use world::{MemoryFault, Random, Settings};

use crate::{
    layout,
    memory::HOPELESS,
    scripted::{SECOND, Script, endless},
    seeds,
};

/// NCCL's start, the transfer, the new shard's move to the GPU, and the first step.
const POINTS: [(Phase, bool); 4] = [
    (Phase::Connecting, false),
    (Phase::Resharding, false),
    (Phase::Resharding, true),
    (Phase::Computing, false),
];

struct Draw {
    seed: u64,
    job: Script,
    random: Random,
    fault: MemoryFault,
    /// The step of the newest checkpoint.
    saved: u64,
}

impl Draw {
    /// A job of four nodes that has unsaved steps.
    fn new(seed: u64, has_copies: bool) -> Self {
        Self::with_layout(seed, layout(&mut Random::new(!seed)), has_copies)
    }

    fn with_layout(
        seed: u64,
        (sharding, parallel): (Sharding, Parallel),
        has_copies: bool,
    ) -> Self {
        let mut random = Random::new(seed);
        let settings = Settings { max_nodes: 8, parallel, ..endless(4, sharding) };
        let mut job = Script::new(seed, settings);
        job.world.peer_copies = has_copies || random.percent(50);
        job.until(|job| job.world.state().is_some_and(|state| state.sealed_members.len() == 4));
        job.train(3);
        job.events.clear();
        let (phase, is_late) = POINTS[seed as usize % POINTS.len()];
        let retreats = random.pick(&[0, 0, 2]).expect("a choice");
        let fault = MemoryFault { phase, is_late, retreats, fits: Some(4), ..HOPELESS };
        Self { seed, job, random, fault, saved: 0 }
    }

    /// Gives the fault to at least one of the `nodes`.
    fn limit(&mut self, nodes: &[usize]) {
        let set = self.random.range(1, (1 << nodes.len()) - 1);
        for (_, node) in nodes.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1) {
            self.job.world.set_memory_fault(*node, self.fault);
        }
    }

    /// Runs until an event that `is_last` accepts. No step may be lost, or be said to be saved early.
    #[track_caller]
    fn until(&mut self, mut is_last: impl FnMut(&Event) -> bool) {
        let Self { seed, job, saved, .. } = self;
        let mut is_done = false;
        let mut planned_at = 0;
        job.until(|job| {
            for event in std::mem::take(&mut job.events) {
                match &event {
                    Event::CheckpointCommitted { step, .. } => *saved = step.0,
                    Event::Planned { reason, .. } => {
                        planned_at = job.applied;
                        let is_true = *saved == job.applied || !reason.contains("is saved");
                        assert!(is_true, "seed={seed}: {reason}");
                    }
                    Event::Sealed { restore, .. } => {
                        assert!(restore.0 >= planned_at, "seed={seed}: back to step {restore}");
                    }
                    _ => {}
                }
                is_done |= is_last(&event);
            }
            is_done
        });
    }

    /// The job must save its step before a node fails, unless the new mesh happens to fit.
    #[track_caller]
    fn expect_save(&mut self) {
        let mut has_failed = false;
        self.until(|event| {
            has_failed |= is_fatal(event);
            has_failed || matches!(event, Event::Resumed { .. })
        });
        assert!(!has_failed || self.saved == self.job.applied, "seed={}", self.seed);
    }
}

fn is_fatal(event: &Event) -> bool {
    match event {
        Event::NodeEvicted { cause, .. } => cause.contains(MemoryFault::TEXT),
        event => matches!(event, Event::JobFailed { .. }),
    }
}

/// Adds nodes, and waits for a plan that has them all. Returns the last mesh, which fits, and may
/// have the quickest of them.
fn join(draw: &mut Draw, nodes: usize) -> Vec<usize> {
    let total = draw.job.world.nodes() + nodes;
    (0..nodes).for_each(|_| draw.job.world.add_node());
    let mut last = Vec::new();
    draw.job.until(|job| {
        let is_planned = job.world.state().is_some_and(|state| planned_ranks(state) == total);
        if !is_planned {
            last = job.mesh();
        }
        is_planned
    });
    draw.job.events.clear();
    draw.fault.fits = Some(last.len());
    last
}

fn planned_ranks(state: &job::state::JobState) -> usize {
    state.plan.as_ref().map_or(0, |plan| plan.members.len())
}

#[test]
fn mem_2_joiners_that_do_not_fit_stand_by() {
    for seed in seeds(0..60) {
        let mut draw = Draw::new(seed, false);
        let last = join(&mut draw, 4);
        draw.limit(&[0, 1, 2, 3]);
        let mut lines = 0;
        draw.until(|event| {
            assert!(!matches!(event, Event::NodeEvicted { .. }), "seed={seed}: {event:?}");
            lines += usize::from(format!("{event:?}").contains("has too little memory"));
            matches!(event, Event::Resumed { .. })
        });
        draw.job.wait(30 * SECOND);
        assert_eq!((draw.job.mesh(), lines > 0), (last, true), "seed={seed}");
        let is_plan = |event: &&Event| matches!(event, Event::Planned { .. });
        assert_eq!(draw.job.events.iter().find(is_plan), None, "seed={seed}");
        // While the ranks have their old shards, going back needs no checkpoint.
        let has_old_shards = !draw.fault.is_late && draw.fault.phase != Phase::Computing;
        assert!(draw.saved == 0 || !has_old_shards, "seed={seed}");
    }
}

/// A sharded job of four nodes, whose fifth node did not fit on the node `short`.
fn after_failed_join(seed: u64, short: usize) -> Draw {
    let mut draw = Draw::with_layout(seed, (Sharding::Zero3, Parallel::default()), true);
    join(&mut draw, 1);
    draw.job.world.set_memory_fault(short, MemoryFault { retreats: 0, ..draw.fault });
    draw.until(|event| matches!(event, Event::Resumed { .. }));
    assert!(!draw.job.mesh().contains(&4), "seed={seed}");
    draw
}

#[test]
fn mem_2_a_joiner_that_did_not_fit_still_replaces_a_lost_node() {
    for seed in seeds(0..8) {
        let mut draw = after_failed_join(seed, 0);
        draw.job.world.vanish(1);
        draw.until(|event| matches!(event, Event::Resumed { .. }));
        assert!(draw.job.mesh().contains(&4), "seed={seed}");
    }
}

#[test]
fn mem_2_a_larger_mesh_gets_a_try_and_a_small_joiner_keeps_no_other_out() {
    for seed in seeds(0..8) {
        let mut draw = after_failed_join(seed, 4);
        (0..3).for_each(|_| draw.job.world.add_node());
        draw.job.until(|job| job.mesh().len() == 7 && !job.mesh().contains(&4));
        draw.job.train(3);
    }
}

#[test]
fn mem_2_the_step_is_saved_if_the_mesh_without_the_leavers_does_not_fit() {
    for seed in seeds(0..60) {
        let mut draw = Draw::new(seed, false);
        let leavers = draw.random.range(1, 2) as usize;
        draw.limit(&Vec::from_iter(leavers..4));
        (0..leavers).for_each(|node| draw.job.world.preempt(node, 30 * SECOND));
        draw.expect_save();
        let has_left = |job: &mut Script, node| job.exits.contains(&(node, "Left".into()));
        draw.job.until(|job| (0..leavers).all(|node| has_left(job, node)));
    }
}

#[test]
fn mem_2_the_survivors_of_a_loss_save_what_they_hold() {
    for seed in seeds(0..60) {
        let mut draw = Draw::new(seed, true);
        draw.limit(&[1, 2, 3]);
        draw.job.world.vanish(0);
        draw.expect_save();
    }
}

#[test]
fn mem_2_joiners_that_did_not_fit_stay_out_after_a_rollback() {
    for seed in seeds(0..8) {
        let mut draw = Draw::with_layout(seed, (Sharding::Zero3, Parallel::default()), true);
        let last = join(&mut draw, 4);
        draw.limit(&[2]);
        draw.until(|event| matches!(event, Event::Resumed { .. }));
        draw.job.world.peer_copies = false;
        draw.job.world.vanish(0);
        draw.job.seal();
        draw.job.train(3);
        draw.job.world.vanish(1);
        draw.job.seal();
        draw.job.train(3);
        assert!(!draw.job.events.iter().any(is_fatal), "seed={seed}");
        assert!(draw.job.mesh().len() <= last.len(), "seed={seed}");
    }
}

#[test]
fn mem_2_a_job_that_has_shrunk_grows_to_the_size_that_did_fit() {
    for seed in seeds(0..8) {
        let mut draw = after_failed_join(seed, 0);
        draw.job.world.vanish(4);
        draw.job.wait(10 * SECOND);
        draw.job.world.set_memory_fault(0, MemoryFault { is_hopeless: false, ..HOPELESS });
        draw.job.world.vanish(1);
        draw.until(|event| matches!(event, Event::Resumed { .. }));
        draw.job.world.add_node();
        draw.job.until(|job| job.mesh().len() == 4 && job.mesh().contains(&5));
    }
}
