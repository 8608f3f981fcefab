//! Jobs that continue on other nodes: spares (GN-4), the survivors of a lost quorum (LG-3), or
//! new hosts (RES-1) with new settings (RES-2).

use job::vocabulary::Event;
use layouts::{Sharding, mesh::Parallel};
use world::{Random, Settings};

use crate::{
    layout,
    scripted::{SECOND, Script, endless},
};

/// The workers of a killed agent may train on until their leases expire.
#[test]
fn gn_4_spares_wait_for_the_leases_of_orphaned_workers() {
    for seed in 0..20 {
        let mut job =
            Script::new(seed, Settings { max_nodes: 1, ..endless(5, Sharding::Replicated) });
        job.train(20);
        job.world.kill_agent(job.mesh()[0], false);
        assert_eq!(job.seal(), 0, "seed={seed}");
    }
}

#[test]
fn lg_3_the_survivor_of_two_nodes_keeps_its_state_era_after_era() {
    for seed in 0..20 {
        let mut job =
            Script::new(seed, Settings { save_every: 17, ..endless(2, Sharding::Replicated) });
        for era in 1..=3 {
            job.until(|job| job.mesh().len() == 2);
            job.train(20);
            job.world.destroy(job.world.leaders()[0]);
            assert_eq!(job.seal(), job.applied, "seed={seed}");
            assert_eq!(job.world.state().unwrap().era.0, era, "seed={seed}");
            job.world.add_node();
        }
    }
}

#[test]
fn lg_3_a_new_era_waits_for_the_survivors_that_complete_the_shards() {
    let mut new_eras = 0;
    for seed in 0..30 {
        let parallel = Parallel { shards: 2, ..Parallel::default() };
        let mut job = Script::new(seed, Settings { parallel, ..endless(6, Sharding::Zero3) });
        job.until(|job| job.mesh().len() == 6);
        job.train(30);
        // One replica is left.
        job.mesh()[2..].iter().for_each(|node| job.world.destroy(*node));
        assert_eq!(job.seal(), job.applied, "seed={seed}");
        new_eras += job.world.state().unwrap().era.0;
        job.train(2);
    }
    assert_eq!(new_eras, 30);
}

/// No collective breaks here, so the ranks wait for their leases, for longer than the fence timeout.
#[test]
fn lg_3_ranks_keep_their_state_through_a_long_wait_for_a_quorum() {
    for seed in 0..30 {
        let settings = Settings { min_nodes: 2, max_nodes: 2, ..endless(5, Sharding::Zero3) };
        let mut job = Script::new(seed, settings);
        job.world.peer_copies = false;
        job.train(30);
        let (mesh, until) = (job.mesh(), job.world.now() + 20 * SECOND);
        (0..5).filter(|node| !mesh.contains(node)).for_each(|node| job.world.destroy(node));
        job.wait(2 * crate::LEASE);
        job.world.split(world::nodes([mesh[0]]), until);
        assert_eq!(job.seal(), job.applied, "seed={seed}");
    }
}

#[test]
fn res_1_a_node_that_joined_without_a_quorum_outlives_all_members() {
    let mut job = Script::new(1, Settings { save_every: 20, ..endless(2, Sharding::Replicated) });
    job.train(30);
    let leader = job.world.leaders()[0];
    job.world.destroy(leader);
    job.world.add_node();
    job.until(|job| job.world.runs(2));
    job.world.destroy(1 - leader);
    assert_eq!(job.seal(), 20);
}

#[test]
fn res_2_new_hosts_resume_with_new_settings_after_a_stop_a_crash_or_the_end() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut draw = |steps| {
            let (sharding, parallel) = layout(&mut random);
            let (micro_batches, save_every) = (random.pick(&[16, 32, 64]), random.range(5, 9));
            let nodes = 4 * random.range(1, 2) as usize;
            Settings {
                steps,
                parallel,
                micro_batches,
                save_every,
                min_nodes: nodes as u32,
                ..endless(nodes, sharding)
            }
        };
        let (mut job, next) = (Script::new(seed, draw(30)), draw(60));
        job.train(20);
        let crashes = seed % 3 == 0;
        if seed % 3 == 1 {
            job.world.stop_job(0);
        }
        if !crashes {
            job.event(|event| {
                matches!(event, Event::JobStopped { .. } | Event::JobFinished { .. }).then_some(())
            });
            let leader = job.world.leaders()[0];
            job.until(|job| !job.world.runs(leader));
        }
        job.world.requeue(next.clone());
        let restored = job.seal();
        assert!(crashes || restored == job.applied, "seed={seed}: step {restored}");
        let state = job.world.state().unwrap();
        let mesh = next.parallel.fit(next.sharding, next.min_nodes, next.micro_batches);
        assert_eq!(
            (Some(state.mesh()), state.micro_batches),
            (mesh, next.micro_batches),
            "seed={seed}"
        );
        assert_eq!(job.checkpoint() % next.save_every, 0, "seed={seed}");
        job.until(|job| job.world.is_finished());
        assert_eq!(
            (job.applied, job.world.state().unwrap().incidents().len()),
            (60, 0),
            "seed={seed}"
        );
    }
}

#[test]
fn res_2_a_node_that_missed_a_restart_brings_back_neither_its_state_nor_its_settings() {
    for seed in 0..10 {
        let settings =
            Settings { min_nodes: 2, save_every: 20, ..endless(2, Sharding::Replicated) };
        let mut job = Script::new(seed, settings.clone());
        job.train(35);
        job.world.stop_agent(1, job.world.now() + 3 * SECOND);
        job.world.requeue(Settings { nodes: 1, steps: 30, ..settings });
        assert_eq!(job.seal(), 20, "seed={seed}");
        job.until(|job| job.world.is_finished());
    }
}
