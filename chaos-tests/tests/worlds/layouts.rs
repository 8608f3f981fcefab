//! Worlds under `sharding = "auto"`. Their steps take a random time, whatever the cost model
//! predicts, so the leader keeps finding other layouts faster.

use std::{collections::BTreeSet, sync::Arc};

use job::{
    activity::Phase,
    estimate::{GpuOptions, Run},
    mesh::Parallel,
    model::{Footprint, find},
    spec::Sharding,
    unstable::{
        Event,
        cost::{Costs, Machine, Model, Speeds},
    },
};
use world::{Random, Settings, World, unstable::Hardware};

use crate::{
    Scenario, check,
    scripted::{SECOND, Script, endless},
    seeds, settings, storm, timeouts,
};

fn hardware(random: &mut Random, ranks: u32) -> Arc<Hardware> {
    let outline = find("llama3", "8B").expect("a flavor").outline().expect("a model");
    let (schedule, deal, recompute) = Default::default();
    let run = Run {
        model: Footprint::of(&outline),
        seq_len: 16,
        local_batch: 1,
        micro_batches: 1,
        compute_bytes: 2,
        sharding: Sharding::Zero3,
        schedule,
        chunks: 1,
        deal,
        recompute,
        reshards: true,
        node: ranks,
    };
    let speeds = Speeds { turn: 0.001, link: 1e10 };
    let model = Model {
        run,
        frozen: None,
        gpu: Some(GpuOptions::default()),
        auto: true,
        is_script: false,
        always_reshards: false,
        max_round: 1 << random.range(0, 5),
        max_copies: 2,
        checkpoints: true,
        turn: Some(random.range(1, 50) as f64 * speeds.turn),
    };
    let machine =
        Machine { ranks, gpu_bytes: Some(random.range(40, 400) << 30), host_bytes: 1 << 42 };
    Arc::new(Hardware { costs: Costs::new(model, machine, Parallel::default(), None), speeds })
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
    check(scenario, seeds(0..200).step_by(8));
}

#[test]
fn peer_1_no_change_of_layout_makes_a_single_loss_roll_back() {
    let (mut degrees, mut voluntary) = (BTreeSet::new(), 0);
    for seed in seeds(0..200).step_by(8) {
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
            let victim = random.pick(&job.mesh()).unwrap();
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
