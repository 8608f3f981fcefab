//! Worlds under `sharding = "auto"`. Their steps take a random time, whatever the cost model
//! predicts, so the leader keeps finding other layouts faster.

use std::{collections::BTreeSet, sync::Arc};

use job::{activity::Phase, vocabulary::Event};
use layouts::{
    Sharding,
    cost::{Costs, Machine, Model, Speeds},
    estimate::{Estimator, GpuOptions},
    mesh::Parallel,
    model::{Footprint, find},
};
use world::{Hardware, Random, Settings, World};

use crate::{
    Scenario, check,
    scripted::{SECOND, Script, endless},
    seeds, settings, storm, timeouts,
};

/// On nodes with so many `ranks`.
pub(crate) fn llama_8b(sharding: Sharding, ranks: u32) -> Estimator {
    let outline = find("llama3", "8B").expect("a flavor").outline().expect("a model");
    let (schedule, deal, recompute) = Default::default();
    Estimator {
        model: Footprint::of(&outline),
        seq_len: 16,
        local_batch: 1,
        micro_batches: 1,
        compute_bytes: 2,
        sharding,
        schedule,
        chunks: 1,
        deal,
        recompute,
        reshards: true,
        node: ranks,
        bfloat16_sums: false,
    }
}

fn hardware(random: &mut Random, ranks: u32) -> Arc<Hardware> {
    hardware_of(random, ranks, None)
}

/// Under `auto`, unless a `fixed` sharding is given.
fn hardware_of(
    random: &mut Random,
    ranks: u32,
    fixed: Option<(Sharding, Parallel)>,
) -> Arc<Hardware> {
    let (sharding, parallel) = fixed.unwrap_or((Sharding::Zero3, Parallel::default()));
    let speeds = Speeds { turn: 0.001, link: 1e10 };
    let model = Model {
        gpu: Some(GpuOptions::default()),
        auto: fixed.is_none(),
        max_round: 1 << random.range(0, 5),
        turn: Some(random.range(1, 50) as f64 * speeds.turn),
        ..Model::new(llama_8b(sharding, ranks))
    };
    // Two ranks have room for one copy each, and three for two.
    let machine = Machine::new(ranks, Some(random.range(40, 400) << 30), 250 << 30);
    Arc::new(Hardware { costs: Costs::new(model, machine, parallel, None), speeds })
}

fn scenario(seed: u64) -> Scenario {
    let mut random = Random::new(seed);
    let mut settings = Settings { sharding: Sharding::Zero3, ..settings(&mut random) };
    (settings.parallel.shards, settings.step_micros) = (0, 3 * settings.step_micros);
    let mut world = World::new(seed, settings, timeouts());
    world.set_hardware(hardware(&mut random, 1));
    Scenario { world, ..storm(seed) }
}

#[test]
fn the_guarantees_hold_while_layouts_change() {
    check(scenario, seeds(0..24).step_by(8));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_the_guarantees_hold_while_more_layouts_change() {
    check(scenario, (24..200).step_by(8));
}

#[test]
fn peer_1_no_change_of_layout_makes_a_single_loss_roll_back() {
    check_single_losses(seeds(0..80));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_peer_1_more_single_losses_while_layouts_change() {
    check_single_losses(0..200);
}

fn check_single_losses(seeds: std::ops::Range<u64>) {
    let (mut degrees, mut voluntary) = (BTreeSet::new(), 0);
    for seed in seeds.step_by(8) {
        let mut random = Random::new(seed);
        let settings = endless(random.range(4, 9) as usize, Sharding::Zero3);
        let mut job =
            Script::new(seed, Settings { max_nodes: 16, step_micros: SECOND, ..settings });
        let ranks = random.range(1, 2) as u32;
        job.world.set_hardware(hardware(&mut random, ranks));
        job.world.peer_copies = true;
        job.world.set_phase_length(Phase::Resharding, SECOND / 2);
        for _ in 0..4 {
            job.train(random.range(2, 6));
            job.world.add_node();
            job.wait(random.range(0, 2 * SECOND));
            let victim = random.pick(&job.mesh()).expect("the mesh has nodes");
            if random.percent(70) {
                job.world.destroy(victim)
            } else {
                job.world.drain(victim)
            }
            job.train(2);
        }
        for event in job.events {
            match event {
                Event::Sealed { tier, generation, .. } => {
                    assert!(tier == "live" || generation.0 == 1, "seed={seed}: {tier}")
                }
                Event::LayoutChosen { layout, .. } => {
                    _ = degrees.insert((layout.replicas > 1, layout.shards > 1))
                }
                Event::Planned { reason, .. } => {
                    voluntary += u32::from(reason.starts_with("another layout"))
                }
                _ => {}
            }
        }
    }
    assert!(degrees.len() >= 3 && voluntary > 0, "{degrees:?}, {voluntary}");
}

#[test]
fn peer_1_no_sharding_rolls_back_when_one_of_two_zones_is_lost() {
    let groups = |stages, shards| Parallel { stages, shards, layers: 32, ..Parallel::default() };
    let layouts = [
        (Sharding::Zero3, groups(1, 0)),
        (Sharding::Zero3, groups(1, 2)),
        (Sharding::Zero2, groups(2, 2)),
        (Sharding::Zero1, groups(1, 0)),
        (Sharding::Replicated, groups(2, 0)),
    ];
    for (seed, (sharding, parallel)) in (0..).zip(layouts) {
        let settings = Settings {
            parallel,
            max_nodes: 8,
            micro_batches: Some(8),
            step_micros: SECOND,
            ..endless(8, sharding)
        };
        let mut job = Script::new(seed, settings);
        job.world.set_zones(2);
        job.world.set_hardware(hardware_of(&mut Random::new(seed), 1, Some((sharding, parallel))));
        job.world.peer_copies = true;
        job.train(6);
        assert_eq!(job.mesh().len(), 8);
        (1..8).step_by(2).for_each(|node| job.world.destroy(node));
        job.train(2);
        let tiers = job.events.iter().filter_map(|event| match event {
            Event::Sealed { tier, .. } => Some(tier.as_str()),
            _ => None,
        });
        assert!(
            tiers.clone().skip(1).all(|tier| tier == "live"),
            "{sharding:?} {parallel:?}: {:?}",
            Vec::from_iter(tiers)
        );
    }
}
