//! Machines that vanish more often than the job reaches a step, or its end (ST-4).

use job::activity::Phase;
use layouts::Sharding;
use world::{
    Inheritance, Random, Settings,
    replay::{Change, Options, Replay},
};

use crate::{
    scripted::{SECOND, Script, endless},
    spot::default_timeouts,
};

/// The steps of a job that needs 60 s to connect and 30 s for a step. Every minute, one of its last
/// `unsteady` machines is replaced, but never the newest, which is in no mesh yet.
fn steps_in_storm(nodes: usize, unsteady: usize, minutes: u64) -> u64 {
    let mut random = Random::new(1);
    let mut node = nodes;
    let changes = (1..minutes).flat_map(|minute| {
        let at = minute * 60 * SECOND;
        let victims = Vec::from_iter((nodes - unsteady..nodes).filter(|other| *other != node));
        node = random.pick(&victims).expect("a node");
        [(at, node, Change::Remove), (at + 5 * SECOND, node, Change::Add)]
    });
    let replay = Replay {
        settings: Settings {
            micro_batches: Some(16 * nodes as u32),
            step_micros: 30 * SECOND,
            ..endless(nodes, Sharding::Zero3)
        },
        timeouts: default_timeouts(),
        max_failures: 10,
        peer_copies: true,
        async_saves: true,
        save: 60 * SECOND,
        transfer: 5 * SECOND,
        startup: 30 * SECOND,
        changes: changes.collect(),
        length: minutes * 60 * SECOND,
        seed: 1,
    };
    let options = Options { connect: 60 * SECOND, ..Options::default() };
    let result = replay.run_with(options).expect("the job goes on");
    println!("{unsteady} of {nodes} nodes are unsteady: {result:?}");
    result.steps
}

#[test]
fn a_job_in_a_storm_trains_on_the_nodes_that_last() {
    assert!(steps_in_storm(8, 2, 20) >= 10);
}

#[test]
#[ignore = "campaign: hours of 64 nodes"]
fn campaign_sixty_losses_an_hour_do_not_end_a_job_of_64_nodes() {
    assert!(steps_in_storm(64, 64, 60) >= 3);
    assert!(steps_in_storm(64, 4, 60) >= 40);
}

/// A job whose last checkpoint is committed, and whose final digests take 20 s.
fn finishing() -> Script {
    let settings = Settings { steps: 3, min_nodes: 4, ..endless(4, Sharding::Zero3) };
    let mut job = Script::new(1, settings);
    job.world.peer_copies = true;
    job.world.set_max_failures(1);
    job.world.set_exact_length(Phase::Finishing, 20 * SECOND);
    assert_eq!(job.checkpoint(), 3);
    job
}

fn replace_rank_0(job: &mut Script) {
    let node = job.mesh()[0];
    job.world.vanish(node);
    job.world.replace(node, Inheritance::default());
    assert_eq!(job.seal(), 3);
}

#[test]
fn st_4_losses_during_the_final_digests_repeat_no_save() {
    let mut job = finishing();
    for _ in 0..6 {
        job.wait(5 * SECOND);
        replace_rank_0(&mut job);
    }
    job.until(|job| job.world.is_finished());
    let written = Vec::from_iter((0..10).map(|node| job.world.costs(node).shards_written));
    assert_eq!(written, [1, 1, 1, 1, 0, 0, 0, 0, 0, 0]);
}
