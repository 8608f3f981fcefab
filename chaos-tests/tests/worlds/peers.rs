//! PEER-1: lost nodes cost no rollback while a replica or a peer copy of each shard survives.

use std::collections::BTreeSet;

use job::{
    activity::Phase,
    peers::{Host, Partners},
};
use world::{Random, Settings};

use crate::{
    layout,
    scripted::{SECOND, Script, endless},
};

/// A job with any layout and no checkpoint, so that a rollback returns to step 0.
fn start(seed: u64, random: &mut Random) -> Script {
    let (sharding, parallel) = layout(random);
    let settings =
        Settings { parallel, max_nodes: 16, ..endless(random.range(4, 9) as usize, sharding) };
    let mut job = Script::new(seed, settings);
    job.world.peer_copies = true;
    job.world.set_phase_length(Phase::Resharding, SECOND / 2);
    job.train(20);
    job
}

/// Destroys nodes, and returns whether the job went on with at most one step redone.
fn survives(job: &mut Script, victims: &[usize]) -> bool {
    let step = job.applied;
    victims.iter().for_each(|node| job.world.destroy(*node));
    job.train(3);
    job.world
        .truth()
        .is_some_and(|state| state.chain.last().is_some_and(|link| link.restore.0 + 1 >= step))
}

#[test]
fn peer_1_no_single_loss_rolls_back_even_during_a_resharding() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut job = start(seed, &mut random);
        for _ in 0..3 {
            job.world.add_node();
            job.wait(random.range(0, 2 * SECOND));
            let victim = random.pick(&job.mesh()).unwrap();
            assert!(survives(&mut job, &[victim]), "seed={seed}");
        }
    }
}

#[test]
fn peer_1_a_double_loss_rolls_back_only_if_it_takes_every_copy_of_a_shard() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut job = start(seed, &mut random);
        let (nodes, mesh) = (job.mesh(), job.world.truth().unwrap().mesh());
        let host = |node: &usize| Host {
            node: job.world.name(*node).clone(),
            domain: None,
            machine: String::new(),
            capacity: u32::MAX,
        };
        let partners = Partners::assign(mesh, &Vec::from_iter(nodes.iter().map(host)));
        let first = random.range(0, nodes.len() as u64 - 2);
        let lost = [first, random.range(first + 1, nodes.len() as u64 - 1)].map(|rank| rank as u32);
        let left = (0..mesh.ranks()).filter(|rank| !lost.contains(rank));
        let shards: BTreeSet<_> = left.flat_map(|rank| partners.shards(mesh, rank)).collect();
        let is_complete = shards.len() == mesh.shard(0).of as usize;
        assert_eq!(
            survives(&mut job, &lost.map(|rank| nodes[rank as usize])),
            is_complete,
            "seed={seed}"
        );
        outcomes.insert(is_complete);
    }
    assert_eq!(outcomes.len(), 2);
}
