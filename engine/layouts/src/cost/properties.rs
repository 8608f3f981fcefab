//! Properties of the evaluation and of the search, over seeded jobs and clusters.

use std::collections::BTreeSet;

use super::{choice::MIN_GAIN, tests::on_gpus, *};
use crate::{
    peers::{Partners, Policy},
    recompute::Recompute,
};

/// `ELASTIC_LAYOUT_SEEDS` sets another number of seeds.
fn seeds(count: u64) -> impl Iterator<Item = Random> {
    let count = std::env::var("ELASTIC_LAYOUT_SEEDS").map_or(count, |text| text.parse().unwrap());
    (0..count).map(|seed| Random { seed, state: seed })
}

struct Random {
    seed: u64,
    state: u64,
}

impl Random {
    /// SplitMix64.
    fn below(&mut self, limit: u32) -> u32 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ self.state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % u64::from(limit)) as u32
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len() as u32) as usize]
    }
}

/// The GPUs that the seeds choose from. A new row in [`GPUS`] thus leaves each seed's job as it is.
const SAMPLED_GPUS: &str = "H100 H100-PCIe H200 B200 A100-80GB A100-40GB A100-80GB-PCIe \
    A100-40GB-PCIe L40S L4 A10G RTX-4090 V100 T4";

/// A job under `auto` on rentable machines.
fn job(random: &mut Random) -> (Costs, Conditions) {
    let (name, flavor) = random.pick(&[("qwen2", "3B"), ("llama3", "8B"), ("llama3", "70B")]);
    let mut model = on_gpus(name, flavor);
    let gpu = GpuModel::named(random.pick(&Vec::from_iter(SAMPLED_GPUS.split(' ')))).unwrap();
    let ranks = random.pick(&[1, 2, 4, 8]);
    let run = &mut model.run;
    run.bfloat16_sums = random.pick(&[false, true]);
    run.seq_len = random.pick(&[2048, 8192]);
    run.recompute = random.pick(&[Recompute::Every(1), Recompute::Every(1), Recompute::Cheap]);
    let footprint = run.model.clone();
    model.kernels = Some(Kernels {
        model: footprint,
        inactive: 0.0,
        float8: 0.0,
        frozen: false,
        fast: false,
        quantized: false,
        adapters: 0.0,
        fill: None,
    });
    let parallel = Parallel { tensor: random.pick(&[1, 1, 2]).min(ranks), ..Parallel::default() };
    let [usable, host] = [0.94 * gpu.memory, gpu.host_memory].map(|gb| (gb * 1e9) as u64);
    let machine = Machine {
        rates: gpu.rates(),
        zones: random.pick(&[1, 1, 2, 3]),
        ..Machine::new(ranks, Some(usable), host)
    };
    model.turn = model.turn_at(&parallel, &machine.rates);
    let costs = Costs::new(model, machine, parallel, Some(random.pick(&[64, 96, 256, 500])));
    let link = PER_GBIT * random.pick(&[10.0, 25.0, 100.0, 400.0, 3200.0]);
    let given = Conditions {
        lifetime: f64::INFINITY,
        ..Conditions::new(Speeds { link, ..costs.assumed_speeds() })
    };
    (costs, given)
}

/// The seconds of a step. Traffic between zones is billed, so there its penalty counts too.
fn time(costs: &Costs, mesh: Mesh, given: &Conditions) -> f64 {
    match costs.machine.zones {
        1 => costs.price(mesh).seconds(given.speeds),
        _ => costs.score(mesh, given),
    }
}

/// The same job with a fixed sharding.
fn fixed(costs: &Costs, sharding: Sharding, shards: u32) -> Costs {
    let mut model = Model { auto: false, ..costs.model.clone() };
    model.run.sharding = sharding;
    Costs::new(model, costs.machine, Parallel { shards, ..costs.parallel }, costs.micro_batches)
}

/// The search gives up 5 % of a step for a layout that survives more losses, and takes the larger
/// of two layouts within 2 %. `auto` gives up any time, if the faster layout leaves nodes idle.
#[test]
fn more_nodes_are_never_slower_unless_they_survive_more_losses() {
    let (mut compared, mut slower) = (0, Vec::new());
    for mut random in seeds(40) {
        let (auto, given) = job(&mut random);
        let (seed, node, mut earlier) = (random.seed, auto.machine.ranks, Vec::new());
        let costs = if random.below(3) == 0 { fixed(&auto, Sharding::Zero3, 0) } else { auto };
        for nodes in 4..=40 {
            let mesh = costs.choose(4 * node..=nodes * node, &given).unwrap();
            let seconds =
                if costs.fits(mesh, &given) { time(&costs, mesh, &given) } else { f64::INFINITY };
            let losses = costs.price(mesh).tolerance.nodes.min(costs.model.max_copies);
            let losses = if costs.model.auto { losses } else { 0 };
            earlier.push((seconds, mesh, losses));
            let as_safe = earlier.iter().filter(|it| it.2 >= losses);
            let (best, before, _) = as_safe.min_by(|a, b| a.0.total_cmp(&b.0)).unwrap();
            if seconds > 1.07 * best {
                let ratio = seconds / best;
                slower.push(format!("seed={seed}: {nodes} nodes, {mesh}: {ratio:.2} × {before}"));
            }
            compared += u32::from(seconds.is_finite());
        }
    }
    assert!(compared > 100 && slower.is_empty(), "of {compared}: {slower:#?}");
}

#[test]
fn auto_is_within_a_tenth_of_every_fixed_sharding() {
    let (mut compared, mut slower) = (0, Vec::new());
    for mut random in seeds(150) {
        let (auto, given) = job(&mut random);
        let (node, tensor) = (auto.machine.ranks, auto.parallel.team());
        let ranks = node * (2 + random.below(23));
        let seconds = |costs: &Costs, mesh| time(costs, mesh, &given);
        let best = seconds(&auto, auto.choose(2 * node..=ranks, &given).unwrap());
        let whole = [Sharding::Replicated, Sharding::Zero1].map(|sharding| (sharding, 0));
        let groups = [0, 1, 2, 4].map(|nodes| nodes * node / tensor);
        let cut = [Sharding::Zero2, Sharding::Zero3]
            .into_iter()
            .flat_map(|of| groups.map(|shards| (of, shards)));
        for (sharding, shards) in whole.into_iter().chain(cut) {
            let costs = fixed(&auto, sharding, shards);
            let mesh = costs.parallel.fit(sharding, ranks, costs.micro_batches).unwrap();
            if costs.fits(mesh, &given) {
                compared += 1;
                let ratio = (best - MIN_GAIN) / seconds(&costs, mesh);
                slower
                    .extend((ratio > 1.1).then(|| {
                        format!("seed={}: {ratio:.2} × {sharding:?} {mesh}", random.seed)
                    }));
            }
        }
    }
    assert!(compared > 200 && slower.is_empty(), "of {compared}: {slower:#?}");
}

/// All ways to choose so many of the numbers below `of`.
fn subsets(of: usize, size: u32) -> impl Iterator<Item = u32> {
    (0..1_u32 << of).filter(move |set| set.count_ones() == size)
}

#[test]
fn peer_1_the_evaluated_tolerance_is_the_real_one_under_every_sharding() {
    let mut with_zones = 0;
    for mut random in seeds(600) {
        let seed = random.seed;
        let mut model =
            Model { auto: false, max_copies: random.pick(&[1, 2, 2]), ..on_gpus("qwen2", "3B") };
        let sharding =
            random.pick(&[Sharding::Replicated, Sharding::Zero1, Sharding::Zero2, Sharding::Zero3]);
        model.run.sharding = sharding;
        let (node, zones, count) =
            (random.pick(&[1, 2, 4]), random.pick(&[1, 2, 2, 3]), 2 + random.below(8));
        let shards = if sharding.cuts_gradients() { random.pick(&[0, node, 2 * node]) } else { 0 };
        let parallel = Parallel { stages: random.pick(&[1, 1, 2]), shards, ..Parallel::default() };
        let (is_uneven, is_tight) = (random.below(3) == 0, random.below(4) == 0);
        let mut nodes = Machine::new(node, Some(80 << 30), 1 << 42).nodes(count * node);
        for of in &mut nodes {
            of.zone = Some(random.below(zones).to_string());
            of.ranks = if is_uneven { 1 + random.below(2 * node) } else { node };
            of.host_bytes =
                if is_tight { u64::from(of.ranks * random.below(100)) << 30 } else { 1 << 46 };
        }
        let ranks = nodes.iter().map(|of| of.ranks).sum();
        let mesh = parallel.fit(sharding, ranks, Some(64)).unwrap();
        if mesh.ranks() < ranks {
            continue;
        }
        let found = Costs::new(model.clone(), Machine::of(&nodes).unwrap(), parallel, Some(64))
            .evaluate(mesh, &nodes);
        assert_eq!(BTreeSet::from_iter(&found.order).len(), nodes.len(), "seed={seed}");

        // What the workers do with that order and these capacities.
        let ordered = found.order.iter().zip(&found.capacities);
        let ranks = ordered.flat_map(|(at, capacity)| {
            vec![(*at, nodes[*at].host(*capacity)); nodes[*at].ranks as usize]
        });
        let (node_of, hosts): (Vec<_>, Vec<_>) = ranks.unzip();
        let partners = Partners::place(mesh, &hosts, &Policy::new(model.max_copies, Vec::new()));
        let survives = |is_lost: &dyn Fn(usize) -> bool| {
            let left = (0..mesh.ranks()).filter(|rank| !is_lost(node_of[*rank as usize]));
            BTreeSet::from_iter(left.flat_map(|rank| partners.shards(mesh, rank))).len() as u32
                == mesh.shard(0).of
        };
        let any_nodes =
            |lost| subsets(nodes.len(), lost).all(|set| survives(&|node| set >> node & 1 == 1));
        let zone = |node: usize| nodes[node].zone.as_ref().unwrap().parse::<u32>().unwrap();
        let any_zones = |lost| {
            subsets(zones as usize, lost).all(|set| survives(&|node| set >> zone(node) & 1 == 1))
        };
        let (tolerated, domains) = (found.tolerance.nodes, found.tolerance.domains.unwrap());
        assert!(any_nodes(tolerated) && !any_nodes(tolerated + 1), "seed={seed}");
        assert!(any_zones(domains) && !any_zones(domains + 1), "seed={seed}");

        // With enough memory, any zone with at most half of the nodes may be lost.
        let size = |of| (0..nodes.len()).filter(|node| zone(*node) == of).count();
        if !is_tight && !is_uneven && (0..zones).all(|of| 2 * size(of) <= nodes.len()) {
            assert!(domains > 0, "seed={seed}: {mesh}, {sharding:?}");
            with_zones += 1;
        }
    }
    assert!(with_zones > 20, "{with_zones}");
}
