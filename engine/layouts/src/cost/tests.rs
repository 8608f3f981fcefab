use job_types::shares::Shares;

use super::*;
use crate::{
    estimate::{Estimator, GpuOptions},
    model::{Footprint, find},
    recompute::Recompute,
};

/// A model in bfloat16 on GPUs under `auto`.
pub(super) fn on_gpus(name: &str, flavor: &str) -> Model {
    let outline = find(name, flavor).unwrap().outline().unwrap();
    let (schedule, deal) = Default::default();
    let run = Estimator {
        model: Footprint::of(&outline),
        seq_len: 2048,
        local_batch: 1,
        micro_batches: 1,
        compute_bytes: 2,
        sharding: Sharding::Zero3,
        schedule,
        chunks: 1,
        deal,
        recompute: Recompute::Every(1),
        reshards: true,
        node: 1,
        bfloat16_sums: false,
    };
    Model { gpu: Some(GpuOptions::default()), auto: true, turn: Some(1.0), ..Model::new(run) }
}

/// Llama 8B, whose weights are gathered for every pass.
fn llama() -> Model {
    Model { always_reshards: true, ..on_gpus("llama3", "8B") }
}

/// On nodes with 8 GPUs of so many GB.
fn costs(model: Model, gb: u64, micro_batches: u32) -> Costs {
    let machine = Machine::new(8, Some(gb << 30), 250 << 30);
    Costs::new(model, machine, Parallel::default(), Some(micro_batches))
}

fn at(gbit: f64) -> Conditions {
    Conditions::new(Speeds { turn: 1.0, link: gbit * PER_GBIT })
}

fn mesh(replicas: u32, shards: u32) -> Mesh {
    Mesh { replicas, shards, sharded: true, ..Mesh::SOLO }
}

#[test]
fn auto_leaves_no_node_idle_for_a_layout_that_survives_fewer_losses() {
    let mut idle = 0;
    for (gb, nodes, gbit) in
        [(45, 3, 1.0), (45, 6, 5.0), (28, 6, 25.0), (75, 5, 1.0), (75, 12, 1.0)]
    {
        let (costs, ranks) = (costs(llama(), gb, 128), 8 * nodes);
        let losses = |mesh| costs.price(mesh).tolerance.nodes.min(costs.model.max_copies);
        let [chosen, on_all] =
            [16, ranks].map(|least| costs.choose(least..=ranks, &at(gbit)).unwrap());
        assert!(losses(chosen) >= losses(on_all), "{nodes} nodes: {chosen} instead of {on_all}");
        idle += ranks - chosen.ranks();
    }
    assert!(idle > 0);
    let hints = costs(llama(), 45, 128).hints(mesh(1, 24), 16..=24, &at(1.0)).concat();
    assert!(hints.contains("with elastic.max_nodes = 2"), "{hints}");
}

#[test]
fn auto_shards_within_a_node_if_that_fits_and_saves_traffic() {
    let single = Model { max_round: 1, ..llama() };
    let roomy = costs(single.clone(), 75, 512);
    assert_eq!(roomy.choose(64..=64, &at(100.0)), Some(mesh(8, 8)));
    let sent = |mesh| (roomy.price(mesh).bytes_between_nodes() / 1e9).round();
    // One all-reduce of 32 GB, against two all-gathers and a reduce-scatter in each of 8 turns.
    assert_eq!([mesh(8, 8), mesh(1, 64)].map(sent), [56.0, 470.0]);
    assert_eq!(costs(single, 8, 512).choose(64..=64, &at(100.0)), Some(mesh(1, 64)));
}

#[test]
fn two_replicas_replace_two_peer_copies_only_if_they_are_clearly_faster() {
    let choice = |(max_copies, gbit)| {
        let model = Model { max_round: 1, max_copies, ..llama() };
        costs(model, 28, 256).choose(32..=32, &at(gbit)).unwrap().replicas
    };
    assert_eq!([(1, 3200.0), (2, 3200.0), (2, 25.0)].map(choice), [2, 1, 2]);
}

#[test]
fn a_script_stays_fully_sharded_until_its_memory_is_known() {
    let costs = costs(Model { is_script: true, max_round: 1, ..llama() }, 75, 512);
    let choice = |activations| costs.choose(64..=64, &Conditions { activations, ..at(100.0) });
    let choices = [None, Some(10e9), Some(60e9)].map(|bytes| choice(bytes).unwrap().shards);
    assert_eq!(choices, [64, 8, 64]);
}

/// Llama 8B as a script with bfloat16 sums, and eight micro-batches for each of 32 or 16 A10Gs.
fn script(max_round: u32, shards: u32) -> Costs {
    let mut model = Model { is_script: true, auto: false, max_round, ..llama() };
    model.run.bfloat16_sums = true;
    model.script = Some(ScriptMemory::like(&model.run));
    costs(model, 20, 8 * shards)
}

#[test]
fn a_script_s_round_follows_the_memory_that_its_shards_leave() {
    let [roomy, tight] = [32, 16].map(|shards| script(8, shards).price(mesh(1, shards)));
    assert_eq!(roomy.round, 8);
    assert!(tight.round < 8 && tight.peak.total() < 20e9, "{tight:?}");
    let alone = script(1, 32).price(mesh(1, 32));
    assert!(7.0 * roomy.traffic.total() < alone.traffic.total());
}

#[test]
fn a_script_on_a_slow_network_is_told_of_rounds_and_of_batches_that_fit() {
    let hints = |costs: &Costs, gbit| {
        costs.script_hints(mesh(1, 32), &Conditions { activations: Some(0.0), ..at(gbit) }).concat()
    };
    let slow = hints(&script(1, 32), 40.0);
    assert!(slow.contains("fsdp_max_micro_batches = 8, a step would take"), "{slow}");
    assert!(!slow.contains("local_batch_size"), "twice the logits leave no margin: {slow}");
    let roomy = hints(&costs(script(1, 32).model, 26, 256), 40.0);
    assert!(roomy.contains("with 2 times the local_batch_size"), "{roomy}");
    assert_eq!(hints(&script(1, 32), 3200.0), "");
    assert_eq!(hints(&script(8, 32), 40.0), "");
}

#[test]
fn auto_keeps_the_weights_gathered_if_they_fit() {
    let price = |gb| costs(on_gpus("llama3", "8B"), gb, 512).price(mesh(1, 64));
    let (roomy, tight) = (price(75), price(20));
    assert_eq!([roomy.reshards, tight.reshards], [false, true]);
    assert!(1.9 * roomy.traffic.gather <= tight.traffic.gather);
}

#[test]
fn a_replica_within_a_zone_sends_only_its_all_reduce_to_the_others() {
    let between = |zones| {
        let mut costs = costs(llama(), 75, 512);
        costs.machine.zones = zones;
        costs.price(mesh(4, 16)).bytes_between_zones() / (4.0 * llama().run.model.parameters as f64)
    };
    // Each of four replicas sends half of its gradient there, and half of the sum.
    assert_eq!([1, 2].map(between).map(f64::round), [0.0, 4.0]);
}

/// Llama 70B on four nodes has 26 GB of state on each rank, and stages as much for a checkpoint.
#[test]
fn a_ranks_own_memory_counts_once_beside_its_peer_copies() {
    let copies = |gb: u64| {
        let machine = Machine::new(8, Some(80 << 30), gb * 1_000_000_000);
        let costs = Costs::new(on_gpus("llama3", "70B"), machine, Parallel::default(), Some(64));
        costs.price(mesh(1, 32)).copies
    };
    assert_eq!([100, 150, 200].map(copies), [0, 1, 2]);
}

#[test]
fn bfloat16_sums_are_suggested_on_a_slow_network_only() {
    let hints = |gbit| costs(llama(), 75, 512).hints(mesh(1, 64), 64..=64, &at(gbit)).concat();
    assert!(hints(10.0).contains("mixed_precision_reduce"), "{}", hints(10.0));
    assert_eq!(hints(3200.0), "");
}

#[test]
fn aligned_shares_take_no_more_turns_and_have_fewer_pieces() {
    let pieces = |of: &Shares| (0..of.ranks()).map(|at| of.pieces(at).len()).max().unwrap();
    assert_eq!(
        [Shares::even(2048, 22), job_types::shares::aligned(2048, 22, 8)].each_ref().map(pieces),
        [10, 2]
    );
    for total in 0..200_u32 {
        for (groups, size) in (1..12).flat_map(|groups| [1, 2, 3, 8].map(|size| (groups, size))) {
            let shares = job_types::shares::aligned(total, groups, size);
            let most = (0..shares.ranks()).map(|at| shares.of(at).len() as u32).max().unwrap();
            assert_eq!(
                (shares.total(), most.div_ceil(size)),
                (total, total.div_ceil(groups * size))
            );
        }
    }
}

#[test]
fn measured_steps_correct_the_speeds_but_waiting_is_not_blamed_on_a_fast_link() {
    let (mesh, near) = (mesh(1, 64), |a: f64, b: f64| (a / b - 1.0).abs() < 0.01);
    let gpus = costs(llama(), 75, 512);
    // GPUs that are slower than estimated, and a link that is slower than its probe.
    for (turn, link, probed) in [(3.0, 40e9, 40e9), (1.0, 2e9, 2.4e9)] {
        let step = gpus.price(mesh).seconds(Speeds { turn, link });
        let found = gpus.calibrate(mesh, [step, 0.0], probed);
        assert!(near(found.turn, turn) && near(found.link, link), "{found:?}");
    }
    let cpus = costs(Model { gpu: None, ..llama() }, 75, 512);
    let found = cpus.calibrate(mesh, [10_000.0, 8.0], 40e9);
    assert!(near(found.turn, 1.0) && near(found.link, 20e9), "{found:?}");
}

#[test]
fn deferring_costs_evaluate_no_large_mesh_and_choose_the_same_after_one_search() {
    let given = at(25.0);
    let deferring = Costs { defers: true, ..costs(llama(), 75, 512) };
    let _ = deferring.choose(72..=248, &given);
    assert!(deferring.awaits_search());
    assert_eq!(deferring.prices.lock().len(), 0);

    let search = deferring.take_search().unwrap();
    assert!(deferring.take_search().is_none());
    deferring.poll_search();
    assert!(deferring.awaits_search());
    search.run();
    deferring.poll_search();
    let expected = costs(llama(), 75, 512).choose(72..=248, &given);
    assert_eq!(deferring.choose(72..=248, &given), expected);
    assert!(!deferring.awaits_search());
}

#[test]
fn retreats_end_at_the_smallest_layout_and_keep_no_node_out() {
    let model = Model { auto_recompute: true, ..on_gpus("llama3", "8B") };
    let capped = |cap| {
        let machine = Machine { cap, ..Machine::new(8, Some(140 << 30), 250 << 30) };
        Costs::new(model.clone(), machine, Parallel::default(), Some(96))
    };
    let (mut cap, mut peaks) = (None, Vec::new());
    let last = loop {
        let costs = capped(cap);
        let layout = costs.price(costs.choose(16..=16, &at(400.0)).unwrap());
        peaks.push(layout.peak.total());
        let retreat = costs.retreat(&layout);
        cap = retreat.cap;
        if retreat.from.is_none() {
            break layout;
        }
    };
    assert!(peaks.len() > 2 && peaks.is_sorted_by(|a, b| a > b), "{peaks:?}");
    assert_eq!(
        (last.mesh, last.recomputes, last.reshards, last.round),
        (mesh(1, 16), true, true, 1)
    );
    let given = Conditions { current: Some(last.mesh), ..at(3200.0) };
    assert_eq!(capped(Some(0)).choose(16..=24, &given), Some(mesh(1, 24)));
    // On a slow network a second node costs time, but it allows smaller shards. Peer copies would
    // keep it in any case.
    let given = Conditions { current: Some(mesh(1, 8)), ..at(0.1) };
    let ranks = [None, Some(0)].map(|cap| {
        let model = Model { max_copies: 0, ..model.clone() };
        let costs = Costs::new(model, capped(cap).machine, Parallel::default(), Some(96));
        costs.choose(8..=16, &given).unwrap().ranks()
    });
    assert_eq!(ranks, [8, 16]);
}

#[test]
fn short_sequences_keep_their_activations_until_a_rank_runs_out_of_memory() {
    let model =
        Model { auto_recompute: true, ..on_gpus("llama3", "debugmodel") }.with_seq_len(1 << 22);
    let costs = |model: &Model, cap| {
        let machine = Machine { cap, ..Machine::new(1, Some(80 << 30), 250 << 30) };
        Costs::new(model.clone(), machine, Parallel::default(), Some(1))
    };
    let short_length = |costs: Costs| costs.short_length(&costs.price(mesh(1, 1)));
    let length = short_length(costs(&model, None));
    let recomputes =
        |length| costs(&model.clone().with_seq_len(length), None).price(mesh(1, 1)).recomputes;
    assert!(length > 0 && !recomputes(length) && recomputes(length + (1 << 14)), "{length}");
    assert_eq!(short_length(costs(&model, Some(79 << 30))), 0);
    assert_eq!(short_length(costs(&Model { auto_recompute: false, ..model }, None)), 0);
}
