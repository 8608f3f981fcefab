//! PEER-1: a sharded job that loses one node continues from memory.

use chaos_tests::harness::{Random, Run, send};
use nix::sys::signal::Signal::{SIGKILL, SIGSTOP};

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
        let mut run = Run::start(setup("peers", 4, arguments));
        let (mut generation, mut mesh) = trains(&mut run, 0, 4);
        run.settle_voters();
        let before = run.history().tiers().len();
        for _ in 0..kills {
            random.shuffle(&mut mesh);
            std::thread::sleep(random.pause(0, 50));
            assert!(send(run.agent(&mesh[0]), SIGKILL));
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

#[test]
fn peer_1_only_the_loss_of_both_partners_needs_a_checkpoint_in_the_engine() {
    let mut run = Run::start(setup(
        "partners",
        4,
        &[FULL_SHARD, "--checkpoint.enable_first_step_checkpoint=true"],
    ));
    let (mut generation, _) = trains(&mut run, 0, 4);
    run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().pop());
    run.wait("the tolerance", LIMIT, |run| {
        run.status().filter(|status| status["tolerates"]["nodes"] == 1)
    });
    for (nodes, loads) in [(["n1", "n2"], false), (["n1", "n3"], true)] {
        let workers = nodes.map(|node| run.worker(node));
        for signal in [SIGSTOP, SIGKILL] {
            assert!(workers.iter().all(|worker| send(worker.clone(), signal)));
        }
        (generation, _) = trains(&mut run, generation, 4);
        assert_eq!(run.history().tiers().contains(&"checkpoint"), loads, "{}", run.report());
    }
    // A node that leaves needs no save.
    ask(&run, &["drain", "n4"]);
    assert_eq!(trains(&mut run, generation, 3).0, generation + 1, "{}", run.report());
    assert_eq!(run.history().tiers().last(), Some(&"live"));
    finish_like_a_quiet_run(run, 1);
}
