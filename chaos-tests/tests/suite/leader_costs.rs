//! Checkpoints pile up neither on the leader nor in an agent's memory.

use std::fs;

use chaos_tests::harness::{Run, Setup};

use crate::{LIMIT, fake};

#[test]
fn each_node_verifies_the_files_of_its_own_ranks() {
    let mut run = Run::start(Setup {
        min_nodes: 3,
        steps: 80,
        arguments: vec!["--checkpoint.keep_latest_k=2".into()],
        environment: vec![("ELASTIC_LOG", "actors::agent::folder::storage=debug".into())],
        ..fake("verify", 3, 20)
    });
    run.finish(LIMIT);
    let files = ["n1", "n2", "n3"].map(|node| {
        let log =
            fs::read_to_string(run.folder().join("nodes").join(node).join("agent.log")).unwrap();
        let words = log
            .lines()
            .filter(|line| line.contains("checkpoint=60 "))
            .flat_map(str::split_whitespace);
        words.filter_map(|word| word.strip_prefix("files=")?.parse::<u32>().ok()).sum::<u32>()
    });
    assert_eq!(files, [2, 1, 1], "one shard each, and the index");
}

#[test]
#[ignore = "takes minutes"]
fn campaign_agent_memory_levels_off() {
    let arguments = vec!["--checkpoint.keep_latest_k=2".into()];
    let mut run = Run::start(Setup {
        steps: 1_000_000,
        checkpoint_interval: 10,
        micro_batches: 2,
        arguments,
        ..fake("memory", 2, 1)
    });
    let [before, after] = [15_000, 30_000].map(|step| {
        run.wait_step(step, 10 * LIMIT);
        run.agent("n1").and_then(|agent| agent.resources()).unwrap().kib
    });
    eprintln!("memory: {before} KiB after 1,500 saves, {after} KiB after 3,000");
    assert!(after < before + 2_048);
}
