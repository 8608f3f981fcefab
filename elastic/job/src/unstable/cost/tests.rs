use super::{measure::Timing, *};
use crate::{
    Generation, Step,
    model::{Footprint, find},
    recompute::Recompute,
    report::{Progress, Usage},
    shares::Shares,
};

/// Llama 8B in bfloat16 under `auto`.
pub(crate) fn llama() -> Model {
    let outline = find("llama3", "8B").unwrap().outline().unwrap();
    let (schedule, deal) = Default::default();
    let run = Run {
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
    };
    Model {
        run,
        frozen: None,
        gpu: Some(GpuOptions::default()),
        auto: true,
        is_script: false,
        always_reshards: false,
        max_round: u32::MAX,
        max_copies: 2,
        checkpoints: true,
        turn: Some(1.0),
    }
}

/// On nodes with 8 GPUs of so many GB.
fn costs(model: Model, gb: u64, micro_batches: u32) -> Costs {
    let machine = Machine { ranks: 8, gpu_bytes: Some(gb << 30), host_bytes: 250 << 30 };
    Costs::new(model, machine, Parallel::default(), Some(micro_batches))
}

fn at(gbit: f64) -> Conditions {
    Conditions::new(Speeds { turn: 1.0, link: gbit * PER_GBIT })
}

fn mesh(replicas: u32, shards: u32) -> Mesh {
    Mesh { replicas, shards, sharded: true, ..Mesh::SOLO }
}

#[test]
fn auto_shards_within_a_node_if_that_fits_and_saves_traffic() {
    let single = Model { max_round: 1, ..llama() };
    let roomy = costs(single.clone(), 75, 512);
    assert_eq!(roomy.choose(64..=64, &at(100.0)), Some(mesh(8, 8)));
    let sent = |mesh| (roomy.price(mesh).bytes_between_nodes() / 1e9).round();
    // One all-reduce of 32 GB, against two all-gathers and a reduce-scatter in each of 8 turns.
    assert_eq!([mesh(8, 8), mesh(1, 64)].map(sent), [56.0, 486.0]);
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

#[test]
fn more_nodes_never_make_a_step_slower() {
    for (auto, gbit, gb) in [(true, 25.0, 22), (true, 100.0, 75), (false, 25.0, 75)] {
        let (costs, given) = (costs(Model { auto, ..llama() }, gb, 2048), at(gbit));
        let mut fastest = f64::MAX;
        for nodes in 4..=40 {
            let mesh = costs.choose(32..=8 * nodes, &given).unwrap();
            let seconds = costs.price(mesh).seconds(given.speeds);
            assert!(
                seconds <= 1.05 * fastest,
                "{auto} {gbit} {nodes}: {mesh}, {seconds} {fastest}"
            );
            fastest = fastest.min(seconds);
        }
    }
}

#[test]
fn a_replica_within_a_zone_sends_only_its_all_reduce_to_the_others() {
    let price = costs(llama(), 75, 512).price(mesh(4, 16));
    let gradient = 4.0 * llama().run.model.parameters as f64 / 2.0;
    assert_eq!(price.bytes_between_zones(1, true), 0.0);
    assert_eq!(price.bytes_between_zones(2, true), 2.0 * 0.75 * gradient / 2.0);
    assert_eq!(price.bytes_between_zones(2, false), price.bytes_between_nodes() / 2.0);
}

#[test]
fn aligned_shares_take_no_more_turns_and_have_fewer_pieces() {
    let pieces = |of: &Shares| (0..of.ranks()).map(|at| of.pieces(at).len()).max().unwrap();
    assert_eq!(
        [Shares::even(2048, 22), Shares::aligned(2048, 22, 8)].each_ref().map(pieces),
        [10, 2]
    );
    for total in 0..200_u32 {
        for (groups, size) in (1..12).flat_map(|groups| [1, 2, 3, 8].map(|size| (groups, size))) {
            let shares = Shares::aligned(total, groups, size);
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
    let timing = |step: f64, busy: f64| Timing {
        generation: Generation(1),
        mesh,
        step: (step * 1e6) as u64,
        busy: (busy * 1e6) as u64,
    };
    let gpus = costs(llama(), 75, 512);
    // GPUs that are slower than estimated, and a link that is slower than its probe.
    for (turn, link, probed) in [(3.0, 40e9, 40e9), (1.0, 2e9, 2.4e9)] {
        let step = gpus.price(mesh).seconds(Speeds { turn, link });
        let found = gpus.calibrate(timing(step, 0.0), probed);
        assert!(near(found.turn, turn) && near(found.link, link), "{found:?}");
    }
    let cpus = costs(Model { gpu: None, ..llama() }, 75, 512);
    let found = cpus.calibrate(timing(10_000.0, 8.0), 40e9);
    assert!(near(found.turn, 1.0) && near(found.link, 20e9), "{found:?}");
}

#[test]
fn neither_a_first_step_nor_a_save_nor_a_transfer_is_typical() {
    let (mut meter, machine) = (Meter::default(), String::new());
    meter.on_profile(Profile {
        model: llama(),
        gpu_bytes: None,
        host_bytes: 0,
        machine,
        zone: None,
    });
    let steps = [(1, 900, 5), (1, 10, 6), (1, 500, 6), (1, 11, 6), (2, 700, 9), (2, 20, 9)];
    for (step, (generation, micros, memory)) in (1..).zip(steps) {
        let (loss, max_loss, grad_norm, learning_rate, tokens, communication_micros) =
            Default::default();
        let (mesh, usage) = (mesh(1, generation as u32), Usage { memory, ..Usage::default() });
        let (generation, step) = (Generation(generation), Step(step));
        meter.on_step(
            mesh,
            Progress {
                generation,
                step,
                loss,
                max_loss,
                grad_norm,
                learning_rate,
                tokens,
                micros,
                communication_micros,
                usage,
            },
        );
    }
    let known = meter.latest.unwrap();
    assert_eq!((known.timing.unwrap().step, known.peak), (11, Some((mesh(1, 1), 6))));
}
