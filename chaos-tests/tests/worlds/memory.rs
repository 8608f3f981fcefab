//! MEM-1: a rank that runs out of memory costs a pause. If that cannot be helped, no step is lost.

use job::{activity::Phase, failure::FailureKind, vocabulary::Event};
use layouts::Sharding;
use world::{MemoryFault, Random, Settings};

use crate::{
    layout,
    scripted::{SECOND, Script, endless},
    seeds,
};

pub(crate) const HOPELESS: MemoryFault = MemoryFault {
    phase: Phase::Computing,
    retreats: 0,
    is_hopeless: true,
    fits: None,
    is_late: false,
    kind: FailureKind::Other,
};

/// A job of four nodes that has trained, and some of its nodes.
fn job(seed: u64, random: &mut Random, save_every: u64) -> (Script, Vec<usize>) {
    let (sharding, parallel) = layout(random);
    let min_nodes = random.pick(&[parallel.team(), 4]).expect("two choices");
    let settings = Settings { min_nodes, parallel, save_every, ..endless(4, sharding) };
    let mut job = Script::new(seed, settings);
    job.world.peer_copies = random.percent(50);
    job.until(|job| job.mesh().len() == 4);
    job.train(3);
    job.events.clear();
    let set = random.range(1, 15);
    (job, (0..4).filter(|node| set >> node & 1 == 1).collect())
}

#[test]
fn mem_1_a_retreat_blames_no_node() {
    for seed in seeds(0..60) {
        let mut random = Random::new(seed);
        let (mut job, nodes) = job(seed, &mut random, 4);
        let phases = [Phase::Computing, Phase::Applying, Phase::Saving, Phase::Resharding];
        let phase = phases[seed as usize % phases.len()];
        let fault = MemoryFault {
            phase,
            retreats: random.range(1, 6) as u32,
            is_hopeless: false,
            ..HOPELESS
        };
        nodes.iter().for_each(|node| job.world.set_memory_fault(*node, fault));
        if phase == Phase::Resharding || random.percent(30) {
            let other = (0..4).find(|node| !nodes.contains(node));
            let once = MemoryFault { phase: Phase::Computing, retreats: 1, ..fault };
            other.into_iter().for_each(|node| job.world.set_memory_fault(node, once));
        }
        let mut applied = job.applied;
        let (target, mut retreats) = (applied + 40, 0);
        job.until(|job| {
            for event in std::mem::take(&mut job.events) {
                match event {
                    Event::Planned { failure, reason, .. } => {
                        assert!(!failure && reason.contains("memory"), "seed={seed}: {reason}");
                        (applied, retreats) = (job.applied, retreats + 1);
                    }
                    Event::Sealed { restore, .. } if phase != Phase::Applying => {
                        assert!(restore.0 >= applied, "seed={seed}: back to step {restore}");
                    }
                    Event::NodeEvicted { .. } | Event::NodeExcluded { .. } => {
                        panic!("seed={seed}: {event:?}")
                    }
                    _ => {}
                }
            }
            job.applied >= target
        });
        assert!(retreats > 0 || nodes.len() == 4 && phase == Phase::Resharding, "seed={seed}");
    }
}

#[test]
fn mem_1_a_node_without_a_smaller_layout_fails_only_after_a_save() {
    for seed in seeds(0..60) {
        let mut random = Random::new(seed);
        let (mut job, nodes) = job(seed, &mut random, 1_000_000);
        let retreats = random.range(0, 2) as u32;
        let fault = MemoryFault { retreats, ..HOPELESS };
        nodes.iter().for_each(|node| job.world.set_memory_fault(*node, fault));
        let (mut saved, mut has_failed) = (0, false);
        let limit = job.world.now() + 60 * SECOND;
        job.until(|job| {
            for event in std::mem::take(&mut job.events) {
                match event {
                    Event::CheckpointCommitted { step, .. } => saved = step.0,
                    Event::NodeEvicted { cause, .. } => {
                        assert!(cause.contains(MemoryFault::TEXT), "seed={seed}: {cause}");
                        assert_eq!(saved, job.applied, "seed={seed}");
                        has_failed = true;
                    }
                    _ => {}
                }
            }
            assert!(job.world.now() < limit, "seed={seed}: {nodes:?} stay");
            has_failed
        });
        // A node is restarted with enough memory.
        job.train(3);
    }
}

#[test]
fn mem_1_a_retreat_repeats_the_save_that_it_interrupts() {
    for seed in seeds(0..20) {
        let (mut job, nodes) = job(seed, &mut Random::new(seed), 30);
        let fault =
            MemoryFault { phase: Phase::Saving, retreats: 1, is_hopeless: false, ..HOPELESS };
        job.world.set_memory_fault(nodes[0], fault);
        let saved = job.checkpoint();
        assert!((31..40).contains(&saved), "seed={seed}: step {saved}");
    }
}

#[test]
fn mem_1_the_replicas_of_a_rank_whose_update_fails_save_first() {
    for seed in seeds(0..20) {
        let mut job = Script::new(seed, endless(3, Sharding::Replicated));
        job.until(|job| job.mesh().len() == 3);
        job.train(3);
        let fault = MemoryFault { phase: Phase::Applying, ..HOPELESS };
        job.world.set_memory_fault(seed as usize % 3, fault);
        let (applied, saved) = (job.applied, job.checkpoint());
        let has_failed = job.event(|event| match event {
            Event::NodeEvicted { cause, .. } => Some(cause.contains(MemoryFault::TEXT)),
            _ => None,
        });
        assert!(has_failed && saved >= applied, "seed={seed}: step {saved} of {applied}");
    }
}

/// Three training nodes, whose next resharding runs out of memory.
fn job_that_cannot_reshard(seed: u64) -> Script {
    let sharding = [Sharding::Zero3, Sharding::Replicated][seed as usize % 2];
    let mut job = Script::new(seed, Settings { max_nodes: 4, ..endless(3, sharding) });
    job.until(|job| job.mesh().len() == 3);
    job.train(3);
    let fault = MemoryFault { phase: Phase::Resharding, ..HOPELESS };
    (0..3).for_each(|node| job.world.set_memory_fault(node, fault));
    job
}

/// The step of the next checkpoint, or 0 if a node is evicted first.
fn saved_before_eviction(job: &mut Script) -> u64 {
    job.event(|event| match event {
        Event::CheckpointCommitted { step, .. } => Some(step.0),
        Event::NodeEvicted { .. } => Some(0),
        _ => None,
    })
}

#[test]
fn mem_1_ranks_that_cannot_reshard_save_their_old_shards() {
    for seed in seeds(0..20) {
        let mut job = job_that_cannot_reshard(seed);
        job.world.add_node();
        assert_eq!(saved_before_eviction(&mut job), job.applied, "seed={seed}");
    }
}

#[test]
fn mem_1_a_job_that_is_stopped_during_a_failed_resharding_saves_its_old_shards() {
    for seed in seeds(0..10) {
        let mut job = job_that_cannot_reshard(seed);
        job.world.set_exact_length(Phase::Resharding, 5 * SECOND);
        job.world.add_node();
        job.seal();
        job.world.stop_job(0);
        assert_eq!(saved_before_eviction(&mut job), job.applied, "seed={seed}");
    }
}

#[test]
fn mem_1_a_job_trains_on_if_its_leader_dies_while_ranks_run_out_of_memory() {
    for seed in seeds(0..40) {
        let mut random = Random::new(seed);
        let (mut job, nodes) = job(seed, &mut random, 4);
        let phases = [Phase::Computing, Phase::Applying, Phase::Saving, Phase::Resharding];
        let (phase, retreats) = (phases[seed as usize % phases.len()], random.range(1, 3) as u32);
        let fault = MemoryFault { phase, retreats, is_hopeless: random.percent(50), ..HOPELESS };
        job.world.set_memory_fault(nodes[0], fault);
        job.wait(random.range(0, SECOND));
        for leader in job.world.leaders() {
            job.world.kill_agent(leader, /* loses_disk */ false);
        }
        job.train(20);
    }
}

/// Three training nodes, each with the only copy of its shard.
fn job_without_copies(seed: u64) -> Script {
    let mut job = Script::new(seed, endless(3, Sharding::Zero3));
    job.world.peer_copies = false;
    job.until(|job| job.mesh().len() == 3);
    job.train(3);
    job
}

#[test]
fn mem_3_a_worker_with_the_last_copy_of_a_shard_is_restarted_only_after_a_save() {
    for seed in seeds(0..10) {
        let mut job = job_without_copies(seed);
        let fault = MemoryFault { kind: FailureKind::Crashed, ..HOPELESS };
        job.world.set_memory_fault(seed as usize % 3, fault);
        job.events.clear();
        job.train(5);
        let mut restored = job.events.iter().filter_map(|event| match event {
            Event::Sealed { restore, .. } => Some(restore.0),
            Event::NodeEvicted { .. } => panic!("seed={seed}: {event:?}"),
            _ => None,
        });
        assert!(restored.clone().count() > 1 && restored.all(|step| step >= 3), "seed={seed}");
    }
}

#[test]
fn obs_4_a_state_that_was_lost_is_not_called_saved() {
    for seed in seeds(0..10) {
        let mut job = job_without_copies(seed);
        job.world.set_memory_fault(0, MemoryFault { phase: Phase::Applying, ..HOPELESS });
        assert_eq!(job.seal(), 0, "seed={seed}");
        let reason = job.event(|event| match event {
            Event::Planned { reason, .. } => Some(reason),
            _ => None,
        });
        assert_eq!(reason, "no rank has a newer state to save", "seed={seed}");
    }
}
