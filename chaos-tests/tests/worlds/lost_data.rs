//! Nodes that can no longer read their samples leave without losing a step (STOP-1).

use job::vocabulary::Event;
use world::{Random, Settings};

use crate::{
    layout,
    scripted::{SECOND, Script, endless},
};

#[test]
fn stop_1_any_set_of_nodes_may_lose_the_dataset() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let (sharding, parallel) = layout(&mut random);
        let min_nodes = random.pick(&[parallel.team(), 4]).expect("two choices");
        let mut job = Script::new(seed, Settings { min_nodes, parallel, ..endless(4, sharding) });
        job.until(|job| job.mesh().len() == 4);
        job.train(3);
        job.events.clear();
        let set = random.range(1, 15);
        let mut broken: Vec<usize> = (0..4).filter(|node| set >> node & 1 == 1).collect();
        broken.iter().for_each(|node| job.world.break_dataset(*node));

        // A node is restarted with its data back.
        let limit = job.world.now() + 60 * SECOND;
        // A node that first misses its data after a load has nothing to hand over, and just fails.
        let mut has_loaded = false;
        job.until(|job| {
            for event in std::mem::take(&mut job.events) {
                match event {
                    Event::Sealed { restore, tier, .. } => {
                        has_loaded |= tier == "checkpoint";
                        assert!(restore.0 >= job.applied, "seed={seed}: back to step {restore}");
                    }
                    Event::Planned { failure: true, reason, .. } => {
                        assert!(has_loaded && reason.contains("dataset"), "seed={seed}: {reason}");
                    }
                    _ => {}
                }
            }
            assert!(job.world.now() < limit, "seed={seed}: {broken:?} stay");
            broken.retain(|node| job.world.runs(*node));
            broken.is_empty()
        });
        let reached = job.applied;
        assert!(job.seal() >= reached, "seed={seed}");
        job.train(2);
    }
}
