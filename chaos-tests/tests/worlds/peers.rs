//! PEER-1: lost nodes cost no rollback while a replica or a peer copy of each shard survives.

use std::collections::BTreeSet;

use job::{activity::Phase, vocabulary::Event};
use layouts::{
    Sharding,
    peers::{Host, Partners, Policy},
};
use world::{Random, Settings};

use crate::{
    layout,
    scripted::{SECOND, Script, endless},
};

/// A job with any layout and no checkpoint, so that a rollback returns to step 0.
fn start(seed: u64, random: &mut Random, copies: u32) -> Script {
    let (sharding, parallel) = layout(random);
    let settings =
        Settings { parallel, max_nodes: 16, ..endless(random.range(4, 9) as usize, sharding) };
    let mut job = Script::new(seed, settings);
    (job.world.peer_copies, job.world.max_peer_copies) = (true, copies);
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
        .state()
        .is_some_and(|state| state.chain.last().is_some_and(|link| link.restore.0 + 1 >= step))
}

#[test]
fn peer_1_no_single_loss_rolls_back_even_during_a_resharding() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut job = start(seed, &mut random, 1 + seed as u32 % 2);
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
        let copies = 1 + seed as u32 % 2;
        let mut job = start(seed, &mut random, copies);
        let (nodes, mesh) = (job.mesh(), job.world.state().unwrap().mesh());
        let host = |node: &usize| Host {
            node: job.world.name(*node).clone(),
            domain: None,
            machine: String::new(),
            capacity: u32::MAX,
        };
        let hosts = Vec::from_iter(nodes.iter().map(host));
        let partners = Partners::place(mesh, &hosts, &Policy::new(copies, Vec::new()));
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

/// FULL_SHARD on six nodes. The groups are ranks 0, 2, 4 and 1, 3, 5.
fn six_nodes(seed: u64, step_micros: u64) -> Script {
    let mut job = Script::new(seed, Settings { step_micros, ..endless(6, Sharding::Zero3) });
    job.world.peer_copies = true;
    job.world.set_phase_length(Phase::Resharding, 2 * SECOND);
    job.until(|job| job.mesh().len() == 6);
    job.train(3);
    job.events.clear();
    job
}

/// All sets of so many of six nodes or ranks, each with a number.
fn sets(size: u32) -> impl Iterator<Item = (u64, Vec<usize>)> {
    let sets = (0..64_u64).filter(move |set| set.count_ones() == size);
    sets.map(|set| (set, (0..6).filter(|node| set >> node & 1 == 1).collect()))
}

/// Trains on, and checks that storage had no part in what happened. Returns the plans' reasons.
#[track_caller]
fn stayed_in_memory(job: &mut Script, what: &str) -> Vec<String> {
    job.train(2);
    let mut reasons = Vec::new();
    for event in job.events.drain(..) {
        match event {
            Event::Sealed { tier, .. } => assert_eq!(tier, "live", "{what}"),
            Event::CheckpointCommitted { .. } => panic!("{what}: a checkpoint was saved"),
            Event::Planned { reason, .. } => reasons.push(reason),
            _ => {}
        }
    }
    reasons
}

/// Runs until the nodes have exited, which they must within `seconds`.
#[track_caller]
fn leave_within(job: &mut Script, nodes: &[usize], seconds: u64) {
    let (deadline, mut nodes) = (job.world.now() + seconds * SECOND, nodes.to_vec());
    job.until(|job| {
        nodes.retain(|node| job.world.runs(*node));
        assert!(job.world.now() < deadline, "{nodes:?} have not left");
        nodes.is_empty()
    });
}

#[test]
fn peer_1_any_two_nodes_may_be_lost_together_and_then_two_more() {
    for (seed, victims) in sets(2) {
        let mut job = six_nodes(seed, SECOND);
        assert!(survives(&mut job, &victims), "{victims:?}");
        let victims = job.mesh();
        assert!(survives(&mut job, &victims[seed as usize % 3..][..2]), "seed={seed}");
        stayed_in_memory(&mut job, &format!("seed={seed}"));
    }
}

#[test]
fn stop_1_any_warned_nodes_hand_over_without_storage() {
    // Both groups, two sets across the groups, and two sets of five. Each pair gets both notices.
    let some = [0b01_0101, 0b10_1010, 0b00_0111, 0b11_1000, 0b11_1101, 0b01_1111];
    check_handovers(|set| some.contains(&set));
}

#[test]
#[ignore = "campaign: all sets of three and of five nodes"]
fn campaign_stop_1_every_set_of_warned_nodes_hands_over() {
    check_handovers(|_| true);
}

fn check_handovers(is_chosen: impl Fn(u64) -> bool) {
    for (seed, ranks) in sets(3).chain(sets(5)).filter(|(set, _)| is_chosen(*set)) {
        let mut job = six_nodes(seed, 10 * SECOND);
        job.world.set_phase_length(Phase::Saving, 800 * SECOND);
        let leavers: Vec<usize> = ranks.iter().map(|rank| job.mesh()[*rank]).collect();
        job.wait(Random::new(seed).range(0, 10 * SECOND));
        let notice = [15, 60][seed as usize / 2 % 2];
        for node in &leavers {
            job.world.preempt(*node, notice * SECOND);
            job.wait(seed % 3 * SECOND / 4);
        }
        leave_within(&mut job, &leavers, notice);
        let is_commit = |event: &Event| matches!(event, Event::CheckpointCommitted { .. });
        assert!(!job.events.iter().any(is_commit), "{leavers:?}");
        // The others repeat the leavers' save, which may hold up their steps.
        job.world.set_phase_length(Phase::Saving, SECOND);
        job.train(4);
        job.events.retain(|event| !is_commit(event));
        let reasons = stayed_in_memory(&mut job, &format!("{leavers:?}"));
        let has_group = (0..2).any(|group| ranks.iter().filter(|n| *n % 2 == group).count() == 3);
        let hands_over = reasons.iter().any(|reason| reason.starts_with("handing over"));
        assert!(hands_over || !has_group, "{leavers:?}: {reasons:?}");
    }
}

#[test]
fn stop_1_warned_nodes_train_on_while_the_notice_allows() {
    for (seed, ranks) in (0..).zip([&[0][..], &[5], &[1, 2, 3], &[0, 1, 2, 3]]) {
        let mut job = six_nodes(seed, 20 * SECOND);
        let leavers: Vec<usize> = ranks.iter().map(|rank| job.mesh()[*rank]).collect();
        let (step, deadline) = (job.applied, job.world.now() + 120 * SECOND);
        leavers.iter().for_each(|node| job.world.preempt(*node, 120 * SECOND));
        job.until(|job| job.mesh().len() < 6);
        assert!(job.applied >= step + 3, "{leavers:?}: {} steps", job.applied - step);
        let left = (deadline - job.world.now()) / SECOND;
        leave_within(&mut job, &leavers, left);
        stayed_in_memory(&mut job, &format!("{leavers:?}"));
    }
}

#[test]
fn stop_1_leavers_stay_until_the_next_mesh_has_its_copies() {
    for seed in 0..12 {
        let mut job = six_nodes(seed, SECOND);
        let group = [0, 2, 4].map(|rank| job.mesh()[rank]);
        group[..2].iter().for_each(|node| job.world.drain(*node));
        job.until(|job| {
            job.mesh().len() == 4 && job.world.state().is_some_and(|job| job.is_sealed())
        });
        // The last of their group is lost during the transfer.
        job.wait(seed * SECOND / 50);
        job.world.destroy(group[2]);
        leave_within(&mut job, &group[..2], 30);
        stayed_in_memory(&mut job, &format!("seed={seed}"));
    }
}

#[test]
fn stop_1_leavers_save_if_no_other_host_has_memory_for_their_shards() {
    for seed in 0..4 {
        let mut job = six_nodes(seed, SECOND);
        job.world.peer_capacity = 2;
        let group = [0, 1, 2, 3, 4].map(|rank| job.mesh()[rank]);
        group.iter().for_each(|node| job.world.drain(*node));
        assert_eq!(job.checkpoint(), job.applied, "seed={seed}");
        leave_within(&mut job, &group, 30);
        job.train(2);
    }
}
