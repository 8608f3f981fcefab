//! The history that a job reports is the one that happened (OBS-1).

use job::{reforming::LOST_QUORUM, vocabulary::Event};
use layouts::Sharding;
use world::Settings;

use crate::scripted::{SECOND, Script, endless};

const HOUR: i64 = 3_600_000_000;

fn resumed(job: &mut Script) {
    job.event(|event| matches!(event, Event::Resumed { .. }).then_some(()));
}

/// Every node is replaced, each time with a lost quorum, by one whose clock is wrong and steps.
#[test]
fn obs_1_wall_time_and_incidents_outlast_every_node_and_ignore_its_clock() {
    for seed in 0..6 {
        // With one rank, the survivor is a spare that has applied no step.
        let max_nodes = 1 + seed as u32 % 2;
        let settings = Settings { max_nodes, save_every: 10, ..endless(2, Sharding::Replicated) };
        let (mut job, mut pauses) = (Script::new(seed, settings), 0);
        for round in 0..4 {
            job.until(|job| job.world.state().is_some_and(|state| state.live_nodes().count() == 2));
            job.train(40);
            job.world.jump_clock(round + 1, if round % 2 == 0 { HOUR } else { -HOUR });
            job.train(5);
            let lost = job.world.now();
            job.world.destroy(round);
            resumed(&mut job);
            let (state, now) = (job.world.state().unwrap(), job.world.now());
            let (incident, time) =
                (state.incidents().last().unwrap(), state.incidents.accounting());
            assert_eq!(
                (&*incident.cause, state.incidents.counts().0),
                (LOST_QUORUM, round as u64 + 1)
            );
            let pause = incident.resumed.unwrap().0 - incident.noticed.0;
            assert!(pause.abs_diff(now - lost) < 2 * SECOND, "seed={seed}: {incident:?}");
            assert!(time.total().abs_diff(now) < 2 * SECOND, "seed={seed}: {time:?} at {now}");
            pauses += pause;
            assert!(time.productive + pauses < now + 2 * SECOND, "seed={seed}: {time:?} at {now}");
            job.world.add_node();
            job.world.jump_clock(round + 2, if seed % 3 == 0 { -5 * HOUR } else { 5 * HOUR });
        }
    }
}
