//! PEER-1: a sharded job that loses nodes continues from memory.

use std::fs;

use chaos_tests::harness::{Random, Run, Setup, send};
use nix::sys::signal::Signal::{SIGKILL, SIGSTOP, SIGTERM};

use crate::{
    LIMIT,
    open_ended::{ask, finish_like_a_quiet_run, setup, trains},
};

const FULL_SHARD: &str = "--parallelism.sharding=FULL_SHARD";

/// Each with the size of its smallest mesh.
const LAYOUTS: [(&[&str], u32); 4] = [
    (&[FULL_SHARD], 1),
    (&["--parallelism.sharding=zero1"], 1),
    (&["--parallelism.pipeline_parallel_degree=4"], 1),
    (&[FULL_SHARD, "--parallelism.tensor_parallel_degree=2"], 2),
];

fn kill_one_by_one(kills: usize, layouts: &[(&[&str], u32)]) {
    let mut random = Random::seeded();
    for &(arguments, smallest) in layouts {
        let mut run = Run::start_paced(setup("peers", 4, arguments));
        let (mut generation, mut mesh) = trains(&mut run, 0, 4);
        run.settle_voters();
        let before = run.history().tiers().len();
        for _ in 0..kills {
            random.shuffle(&mut mesh);
            let agent = run.agent(&mesh[0]);
            run.unpaced(|| std::thread::sleep(random.pause(25, 50)));
            assert!(send(agent, SIGKILL));
            (generation, mesh) = trains(&mut run, generation, 4);
        }
        let history = run.history();
        let seals: Vec<_> = history.of("sealed").skip(before).collect();
        assert!(seals.iter().all(|seal| seal["tier"] == "live"), "{seals:#?}\n{}", run.report());
        let copied = seals.iter().filter(|seal| seal.to_string().contains("peer copies"));
        assert!(copied.count() >= kills, "{seals:#?}");
        assert!(history.redone() <= kills);
        eprintln!("{arguments:?}: {kills} kills, {} applied steps redone", history.redone());
        finish_like_a_quiet_run(run, smallest);
    }
}

#[test]
fn peer_1_single_kills_read_no_checkpoint_in_the_engine() {
    kill_one_by_one(2, &LAYOUTS[..1]);
}

#[test]
#[ignore = "long: `make test-all` runs it"]
fn campaign_peer_1_twenty_kills_of_each_layout() {
    kill_one_by_one(20, &LAYOUTS);
}

/// Stops the nodes' workers first, so that none sees the loss of another.
fn kill_together(run: &Run, nodes: [&str; 2]) {
    let (workers, agents) = (nodes.map(|node| run.worker(node)), nodes.map(|node| run.agent(node)));
    assert!(workers.into_iter().all(|worker| send(worker, SIGSTOP)));
    assert!(agents.into_iter().all(|agent| send(agent, SIGKILL)));
}

/// The groups are n1, n3, n5 and n2, n4, n6.
#[test]
#[ignore = "campaign: six nodes of the engine"]
fn campaign_peer_1_two_of_a_group_are_killed_and_a_whole_group_leaves_in_the_engine() {
    let mut run = Run::start_paced(Setup {
        checkpoint_interval: 1_000_000,
        ..setup("groups", 6, &[FULL_SHARD])
    });
    let (generation, _) = trains(&mut run, 0, 6);
    run.settle_voters();
    run.wait("the tolerance", LIMIT, |run| {
        run.status().filter(|status| status["tolerates"]["nodes"] == 2)
    });
    let before = run.history().tiers().len();
    kill_together(&run, ["n1", "n3"]);
    let (generation, _) = trains(&mut run, generation, 6);
    run.settle_voters();

    // All signals arrive within one step.
    let applying = run.folder().join("applying");
    fs::write(&applying, "").unwrap();
    run.wait("the breakpoint", LIMIT, |_| fs::read(&applying).ok()?.pop());
    assert!(["n2", "n4", "n6"].map(|node| run.agent(node)).into_iter().all(|of| send(of, SIGTERM)));
    run.wait("a handover", LIMIT, |run| {
        run.history().of("planned").find(|plan| plan.to_string().contains("handing over")).map(drop)
    });
    fs::remove_file(applying).unwrap();
    trains(&mut run, generation, 3);
    let history = run.history();
    assert!(history.tiers()[before..].iter().all(|tier| *tier == "live"), "{}", run.report());
    assert!(history.checkpoints().is_empty() && history.redone() <= 1, "{}", run.report());
    finish_like_a_quiet_run(run, 1);
}

#[test]
fn stop_3_a_node_that_cannot_train_alone_gets_the_state_while_the_save_is_stuck() {
    let keys = [FULL_SHARD, "--elastic.max_peer_copies=1"];
    let setup =
        Setup { min_nodes: 2, checkpoint_interval: 1_000_000, ..setup("evacuation", 3, &keys) };
    let mut run = Run::start_paced(setup);
    let (generation, _) = trains(&mut run, 0, 3);
    run.settle_voters();
    let before = run.history().tiers().len();

    let applying = run.folder().join("applying");
    fs::write(&applying, "").unwrap();
    run.wait("the breakpoint", LIMIT, |_| fs::read(&applying).ok()?.pop());
    // Files take the names of the staging folders, so the shards cannot be written.
    let checkpoints = dcp::Folder::open(&run.folder().join("checkpoint")).unwrap();
    let mut obstacles = Vec::new();
    for step in run.step()..run.step() + 4 {
        for later in generation + 1..generation + 6 {
            let stage = checkpoints.stage(&dcp::folder::stage_name(0, later, step));
            fs::write(&stage, "").unwrap();
            obstacles.push(stage);
        }
    }
    let leavers = ["n2", "n3"].map(|node| run.agent(node));
    assert!(leavers.iter().all(|agent| send(agent.clone(), SIGTERM)));
    run.wait("the save", LIMIT, |run| {
        run.history().of("planned").find(|plan| plan.to_string().contains("saving")).map(drop)
    });
    fs::remove_file(applying).unwrap();
    let handover = run.wait("the copies", LIMIT, |run| {
        let history = run.history();
        let sealed = history.of("sealed").skip(before).nth(1)?["generation"].clone();
        let status = run.status().filter(|status| status["tolerates"]["nodes"].is_number())?;
        sealed.as_u64().filter(|_| status["job"]["generation"] == sealed)
    });
    assert!(leavers.into_iter().all(|agent| send(agent, SIGKILL)));

    trains(&mut run, handover, 3);
    // The final save may need one of these names. The leader may have removed some.
    obstacles.iter().for_each(|file| drop(fs::remove_file(file)));
    let history = run.history();
    assert!(history.tiers()[before..].iter().all(|tier| *tier == "live"), "{}", run.report());
    assert_eq!(history.redone(), 0, "{}", run.report());
    finish_like_a_quiet_run(run, 1);
}

#[test]
#[ignore = "campaign: the simulation has double losses"]
fn campaign_peer_1_with_one_copy_the_loss_of_both_partners_needs_a_checkpoint_in_the_engine() {
    let keys = [
        FULL_SHARD,
        "--checkpoint.enable_first_step_checkpoint=true",
        "--elastic.max_peer_copies=1",
    ];
    let mut run = Run::start_paced(setup("partners", 4, &keys));
    let (generation, _) = trains(&mut run, 0, 4);
    run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().pop());
    run.wait("the tolerance", LIMIT, |run| {
        run.status().filter(|status| status["tolerates"]["nodes"] == 1)
    });
    let workers = ["n1", "n3"].map(|node| run.worker(node));
    for signal in [SIGSTOP, SIGKILL] {
        assert!(workers.iter().all(|worker| send(worker.clone(), signal)));
    }
    let (generation, _) = trains(&mut run, generation, 4);
    assert!(run.history().tiers().contains(&"checkpoint"), "{}", run.report());
    // A node that leaves needs no save.
    ask(&run, &["drain", "n4"]);
    assert_eq!(trains(&mut run, generation, 3).0, generation + 1, "{}", run.report());
    assert_eq!(run.history().tiers().last(), Some(&"live"));
    finish_like_a_quiet_run(run, 1);
}
