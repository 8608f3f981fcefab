//! TRAJ-1: the digests are those of a quiet run, whatever happened on the way.

use chaos_tests::harness::{Digests, Fault, Random, Run, Setup};

use crate::{
    LIMIT, STEPS, brief, fake, pytorch, quiet, quiet_real, quiet_shallow, quietly, real, shallow,
    slow::failures,
};

#[test]
#[ignore = "campaign: the tests with kills change the number of nodes"]
fn campaign_traj_1_the_number_of_nodes_does_not_show() {
    for (name, nodes) in [("quiet-3", 3), ("quiet-4", 4)] {
        let setup = Setup { min_nodes: nodes, ..fake(name, nodes, 0) };
        assert_eq!(&quietly(setup), quiet(), "{nodes} nodes");
    }
}

#[test]
fn traj_1_another_seed_shows() {
    let other = quietly(Setup { seed: 43, ..fake("seed-43", 2, 0) });
    assert_ne!(other.weights, quiet().weights);
    assert_ne!(other.losses, quiet().losses);
}

#[test]
fn traj_1_kills_at_random_moments_do_not_show() {
    use Fault::{Agent, Both, Fresh, Leader, Pair, Worker};
    let mut faults = [
        Worker, Worker, Worker, Agent, Agent, Agent, Both, Both, Leader, Leader, Fresh, Fresh,
        Fresh, Pair,
    ];
    let mut random = Random::seeded();
    random.shuffle(&mut faults);
    let expected = quiet();
    // Whoever comes first waits for a second: no step has one rank alone.
    let mut run = Run::start(Setup { min_nodes: 2, ..fake("kills", 4, 20) });
    run.wait_step(3, LIMIT);
    for fault in faults {
        std::thread::sleep(random.pause(0, 500));
        if fault == Fresh {
            // Two lost disks within one change of voters are a lost majority.
            run.settle();
        }
        run.inject(fault, &mut random);
    }
    let at = run.step();
    run.hurry();
    let digests = run.finish(LIMIT);
    let history = run.history();
    history.check_shared();
    eprintln!(
        "kills: {} faults until step {at} of {STEPS}, {:.1} s, tiers {:?}, {} steps computed again",
        faults.len(),
        run.age(),
        history.tiers_counted(),
        history.redone()
    );
    assert_eq!(&digests, expected);
}

#[test]
#[ignore = "the tests with kills cover these layouts"]
fn campaign_traj_1_neither_nodes_nor_sharding_show_in_the_engine() {
    let zero1 = || vec!["--parallelism.sharding=zero1".to_owned()];
    let with = |name, keys: &[&str]| {
        let arguments = keys.iter().map(|key| format!("--parallelism.{key}")).collect();
        Setup { arguments, ..brief(name, 4) }
    };
    let setups = [
        brief("real-3", 3),
        brief("real-4", 4),
        Setup { arguments: zero1(), ..brief("real-zero1-4", 4) },
        with("real-full-shard-4", &["sharding=FULL_SHARD"]),
        with("real-hybrid-4", &["sharding=HYBRID_SHARD", "data_parallel_shard_degree=2"]),
        with(
            "real-pipeline-4",
            &[
                "sharding=SHARD_GRAD_OP",
                "pipeline_parallel_degree=2",
                "pipeline_parallel_schedule=Interleaved1F1B",
            ],
        ),
    ];
    for setup in setups {
        let name = setup.name;
        assert_eq!(&quietly(Setup { min_nodes: setup.nodes, ..setup }), quiet_real(), "{name}");
    }
}

#[test]
#[ignore = "campaign: the engine's `resilience` loses these ranks"]
fn campaign_traj_1_a_lost_replica_of_a_shard_or_stage_is_made_good_live() {
    let expected = quiet_real();
    let cases: [(&str, &[&str]); 2] = [
        (
            "real-hybrid-kill",
            &["--parallelism.sharding=HYBRID_SHARD", "--parallelism.data_parallel_shard_degree=2"],
        ),
        ("real-pipeline-kill", &["--parallelism.pipeline_parallel_degree=2"]),
    ];
    for (name, keys) in cases {
        let arguments = keys.iter().map(|key| (*key).to_owned()).collect();
        let mut run = Run::start_paced(Setup { arguments, ..brief(name, 4) });
        run.wait_for_all_nodes();
        run.inject(Fault::Worker, &mut Random::seeded());
        let digests = run.finish(LIMIT);
        let history = run.history();
        eprintln!("{name}: tiers {:?}, {} steps redone", history.tiers(), history.redone());
        assert!(!history.tiers().contains(&"checkpoint"), "the other replica has it: {name}");
        assert_eq!(&digests, expected, "{name}");
    }
}

/// Steps with tensor or context parallelism, whose many collectives make each step slow.
const SPLIT_STEPS: u64 = 40;

/// A job of two layers with these keys of `parallelism`.
fn split(name: &'static str, nodes: u32, keys: &[&str]) -> Setup {
    let model = ["dim=32", "hidden_dim=64", "n_layers=2"].map(|key| format!("--model.{key}"));
    let arguments = keys.iter().map(|key| format!("--parallelism.{key}")).chain(model).collect();
    Setup { arguments, steps: SPLIT_STEPS, ..brief(name, nodes) }
}

/// A run whose ranks share matrices or sequences, and lose one of them twice: its
/// partners have to find another.
#[track_caller]
fn with_lost_partners(setup: Setup) -> Digests {
    let name = setup.name;
    let mut run = Run::start_paced(setup);
    let mut random = Random::seeded();
    let ranks = run.setup.nodes as usize / 2 * 2;
    crate::open_ended::trains(&mut run, 0, ranks);
    for fault in [Fault::Worker, Fault::Agent] {
        let step = run.step();
        run.wait_step(step + 2, LIMIT);
        run.inject(fault, &mut random);
    }
    let digests = run.finish(LIMIT);
    let history = run.history();
    eprintln!("{name}: tiers {:?}, {} steps redone", history.tiers(), history.redone());
    digests
}

/// Compares a quiet job on the smallest mesh with one of `nodes` nodes that loses ranks, and
/// returns their digests.
#[track_caller]
fn survives_losses(degrees: &[&str], nodes: u32, keys: &[&str]) -> Digests {
    let with = |name, nodes, keys: &[&str]| split(name, nodes, &[degrees, keys].concat());
    let expected = Run::reference(with("real-split-quiet", 1 << degrees.len(), &[]), LIMIT);
    assert_eq!(with_lost_partners(with("real-split-kill", nodes, keys)), expected, "{keys:?}");
    expected
}

#[test]
#[ignore = "campaign: the engine's `sums` compares these bits"]
fn campaign_traj_1_bfloat16_sums_have_one_digest_through_kills_under_auto() {
    let with = |name, nodes, keys: &[&str]| {
        let mut setup = split(name, nodes, keys);
        let precision =
            ["param", "reduce"].map(|key| format!("--training.mixed_precision_{key}=bf16"));
        setup.arguments.extend(precision);
        setup
    };
    let expected = Run::reference(with("real-bfloat16-quiet", 1, &[]), LIMIT);
    assert_eq!(with_lost_partners(with("real-bfloat16-kill", 4, &["sharding=auto"])), expected);
}

const TP: &str = "tensor_parallel_degree=2";
const CP: &str = "context_parallel_degree=2";

/// Kills a worker in one of two replicas of two ranks, and compares with a `quiet` job.
#[track_caller]
fn survives_a_kill(setup: Setup, quiet: Setup) {
    // The job trains only while it has all nodes, so a few steps outlast the kill.
    let short = |setup: Setup| Setup { steps: 16, min_nodes: setup.nodes, ..setup };
    let expected = quietly(short(quiet));
    let mut run = Run::start_paced(short(setup));
    run.wait_step(1, LIMIT);
    run.inject(Fault::Worker, &mut Random::seeded());
    assert_eq!(run.finish(LIMIT), expected);
    assert!(!failures(&run).is_empty(), "nobody noticed the kill\n{}", run.report());
    assert_eq!(run.history().tiers().last(), Some(&"live"), "the other replica has the state");
}

/// [`survives_a_kill`] with one layer, and one micro-batch for each replica.
#[track_caller]
fn survives_a_kill_within_a_layer(degree: &str) {
    let with = |name, nodes| {
        let mut setup = Setup { micro_batches: 2, ..shallow(name, nodes) };
        setup.arguments.push(format!("--parallelism.{degree}"));
        setup
    };
    survives_a_kill(with("real-replica-kill", 4), with("real-replica-quiet", 2));
}

#[test]
fn traj_1_a_kill_under_tensor_parallelism_does_not_show_in_the_engine() {
    survives_a_kill_within_a_layer(TP);
}

#[test]
fn traj_1_a_kill_under_context_parallelism_does_not_show_in_the_engine() {
    survives_a_kill_within_a_layer(CP);
}

#[test]
fn traj_1_a_kill_under_pipeline_parallelism_does_not_show_in_the_engine() {
    let stages = split("real-stages-kill", 4, &["pipeline_parallel_degree=2"]);
    survives_a_kill(stages, split("real-stages-quiet", 1, &[]));
}

#[test]
#[ignore = "campaign: the engine's `sync` moves parts of matrices"]
fn campaign_traj_1_lost_parts_of_matrices_do_not_show() {
    let digests = survives_losses(&[TP], 5, &["sharding=FULL_SHARD"]);
    let unsplit = quietly(split("real-unsplit", 1, &[]));
    assert_ne!(digests, unsplit, "another order of additions");
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_traj_1_lost_parts_of_sequences_do_not_show() {
    survives_losses(&[CP], 4, &[]);
}

#[test]
#[ignore = "runs jobs of eight nodes"]
fn campaign_traj_1_other_tensor_parallel_meshes_survive_losses() {
    survives_losses(&[TP], 4, &[]);
    survives_losses(&[TP], 8, &["pipeline_parallel_degree=2"]);
    survives_losses(&[CP, TP], 8, &[]);
}

/// The four ranks of an EP group are two TP groups, which do not divide the vocabulary.
#[test]
#[ignore = "runs jobs of eight nodes"]
fn campaign_traj_1_experts_and_windows_survive_losses() {
    let experts = "model.num_experts=4 model.top_k=2 model.moe_inter_dim=16 model.vocab_size=257 \
                   parallelism.tensor_parallel_degree=2 parallelism.expert_parallel_degree=4 \
                   training.global_batch_size=16";
    let window = "model.sliding_window=5 parallelism.context_parallel_degree=2";
    for (keys, team) in [(experts, 4), (window, 2)] {
        let with = |name, nodes, sharding| {
            let keys =
                format!("{keys} model.dim=32 model.n_layers=1 parallelism.sharding={sharding}");
            let arguments = keys.split_whitespace().map(|key| format!("--{key}")).collect();
            Setup { arguments, steps: SPLIT_STEPS, ..real(name, nodes) }
        };
        let expected = quietly(with("real-combined-quiet", team, "NO_SHARD"));
        let digests = with_lost_partners(with("real-combined-kill", 2 * team, "FULL_SHARD"));
        assert_eq!(digests, expected, "{keys}");
    }
}

#[test]
fn traj_1_a_lost_shard_does_not_show_in_the_engine() {
    let expected = quiet_shallow();
    let mut setup = shallow("real-zero1-kill", 3);
    setup
        .arguments
        .extend(["--parallelism.sharding=zero1".into(), "--elastic.peer_copies=off".into()]);
    let mut run = Run::start_paced(setup);
    let saved = run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().last().copied());
    run.wait_step(saved + 1, LIMIT);
    run.inject(Fault::Worker, &mut Random::seeded());
    let digests = run.finish(LIMIT);
    let history = run.history();
    eprintln!("zero1: tiers {:?}, {} steps redone", history.tiers(), history.redone());
    assert!(history.tiers().contains(&"checkpoint"), "a third of the moments was lost");
    let log = std::fs::read_to_string(run.folder().join("run.log")).unwrap();
    assert!(log.contains("some shards have no copy on another node"), "{log}");
    assert_eq!(digests, expected);
    pytorch::check_digests(&run, &digests, &pytorch::READERS[1..2]);
}

/// Only a peer copy has what these ranks lose, and the mesh is smaller until they come back.
#[test]
#[ignore = "campaign: `peers` kills nodes under FULL_SHARD"]
fn campaign_traj_1_neither_losses_nor_resizes_of_any_mesh_show_in_the_engine() {
    let cases: [(&str, u32, &[&str]); 3] = [
        ("real-zero2-kill", 3, &["sharding=SHARD_GRAD_OP"]),
        ("real-full-shard-kill", 4, &["sharding=FULL_SHARD"]),
        ("real-four-stages-kill", 4, &["pipeline_parallel_degree=4"]),
    ];
    let expected = quiet_real();
    for (name, nodes, keys) in cases {
        let arguments = keys.iter().map(|key| format!("--parallelism.{key}")).collect();
        let mut run = Run::start_paced(Setup { arguments, ..brief(name, nodes) });
        let mut random = Random::seeded();
        run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().last().copied());
        for fault in [Fault::Worker, Fault::Agent] {
            run.inject(fault, &mut random);
        }
        assert_eq!(&run.finish(LIMIT), expected, "{name}");
        let history = run.history();
        eprintln!("{name}: tiers {:?}, {} steps redone", history.tiers(), history.redone());
        let split = history.of("planned").any(|plan| {
            plan["reason"].as_str().is_some_and(|why| why.contains("too few for 4 pipeline stages"))
        });
        assert_eq!(split, name == "real-four-stages-kill", "{name}");
    }
}
