//! Worlds whose stall alerts are checked (ALERT-1).

use std::time::Duration;

use actors::agent::core::stall::Change;
use layouts::Sharding;
use settings::timeouts::Timeouts;
use world::{Random, Seen, Settings, World};

use crate::{
    BUDGET, END, Scenario, check, invariants,
    scripted::{SECOND, endless},
    seeds, storm,
};

fn with_alerts(mut scenario: Scenario) -> Scenario {
    scenario.invariants.push(invariants::alerts(&mut scenario.world));
    scenario
}

/// Some of four nodes are lost, with or without the quorum. All but one are replaced at once, by
/// nodes that have seen no step. The last replacement comes much later.
fn shortage(seed: u64) -> Scenario {
    // Every third world has the default step timeout.
    let (step, replaced) = if seed.is_multiple_of(3) { (60, 55) } else { (5, 35) };
    let timeouts =
        Timeouts::derive(BUDGET, Duration::from_secs(step)).expect("consistent timeouts");
    let sharding = if seed.is_multiple_of(2) { Sharding::Replicated } else { Sharding::Zero3 };
    let settings = Settings { min_nodes: 4, steps: 80, save_every: 20, ..endless(4, sharding) };
    let (mut random, mut times) = (Random::new(seed), vec![replaced * SECOND, 9 * SECOND]);
    let faults = move |world: &mut World| {
        times.pop_if(|at| world.now() >= *at)?;
        if times.is_empty() {
            world.add_node();
            return Some("the last replacement starts".into());
        }
        let (first, lost) = (random.range(0, 3) as usize, random.range(1, 3) as usize);
        (first..first + lost).for_each(|node| world.destroy(node % 4));
        (1..lost).for_each(|_| world.add_node());
        Some(format!("{lost} nodes are lost"))
    };
    with_alerts(Scenario {
        about: format!("{settings:?}"),
        world: World::new(seed, settings, timeouts),
        faults: Box::new(faults),
        invariants: invariants::safety(),
        end: END,
    })
}

#[test]
fn alert_1_a_job_that_lacks_nodes_or_a_quorum_alerts_on_time() {
    check(shortage, seeds(0..24));
}

#[test]
fn alert_1_one_node_reports_a_stall() {
    for seed in 0..8 {
        let Scenario { mut world, mut faults, .. } = shortage(seed);
        let mut stalls = 0;
        while !world.is_finished() && world.now() < END {
            world.step();
            faults(&mut world);
            let is_stall =
                |it: &&Seen| matches!(it, Seen::Alert(_, it) if it.change == Change::Stalled);
            stalls += world.observe().iter().filter(is_stall).count();
        }
        assert_eq!(stalls, 1, "seed={seed}");
    }
}

#[test]
fn alert_1_storms_cause_no_false_alerts() {
    check(|seed| with_alerts(storm(seed)), seeds(0..6));
    // The first step after a rollback has the number of the last one before it.
    check(|seed| with_alerts(storm(seed)), [685]);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_alert_1_more_storms_cause_no_false_alerts() {
    check(|seed| with_alerts(storm(seed)), 6..24);
}

#[test]
fn alert_1_gray_faults_cause_no_false_alerts() {
    check(|seed| with_alerts(crate::gray::with_kills(seed)), seeds(0..16));
}

#[test]
fn alert_1_long_phases_cause_no_false_alerts() {
    check(|seed| with_alerts(crate::long::scenario(seed)), seeds(0..6));
}

#[test]
fn alert_1_a_slow_save_under_a_notice_is_no_stall() {
    check(|seed| with_alerts(crate::long::scenario(seed)), [22, 254]);
}

/// Between two ticks, the job redoes all of its lost steps and gets a new plan.
#[test]
fn alert_1_redone_steps_end_a_stall_also_after_a_new_plan() {
    check(|seed| with_alerts(crate::long::scenario(seed)), [100, 340]);
}

/// The last mesh ends just before a tick, and ticks are nine seconds apart.
#[test]
fn alert_1_the_time_before_a_halt_does_not_count() {
    check(|seed| with_alerts(crate::long::scenario(seed)), [918]);
}
