//! Links die or slow down while every process and host connection works (LINK-1).

use std::collections::BTreeSet;

use chaos_tests::harness::{Run, Setup};
use gpu_tests::real_nccl::{Action, LAUNCH, Link, Nccl};
use serde_json::Value;

use super::job::{NVLINK, SOCKETS, assert_continued_from_memory, setup, wait, wait_for_mesh};
use crate::support::{LIMIT, read};

/// A dead link shows as a hang, which takes a step timeout to detect.
const IMPATIENT: &str = "elastic.step_timeout_s=4";

/// The nodes that were evicted for their links, and the causes.
fn left_out(run: &Run) -> (Vec<String>, String) {
    let (history, text) = (run.history(), |value: &Value| value.as_str().expect("text").to_owned());
    let broke = |line: &&Value| text(&line["cause"]).starts_with(job::links::BROKEN);
    let evictions = || history.of("node_evicted").filter(broke);
    let nodes = BTreeSet::from_iter(evictions().map(|line| text(&line["node"])));
    (Vec::from_iter(nodes), evictions().map(|line| text(&line["cause"])).collect())
}

/// Starts a job, injects a fault, and waits until it trains with one node less.
fn survive(setup: Setup, inject: impl FnOnce()) -> (Run, u64) {
    let nodes = setup.nodes as usize;
    let mut run = Run::start(setup);
    let generation = wait_for_mesh(&mut run, nodes, 0);
    inject();
    // The node may soon be tried again, so this mesh need not be the current one.
    let generation = wait(&mut run, "a step with one node less", |run| {
        let history = run.history();
        let smaller =
            history.of("planned").filter(|of| of["mesh"].as_array().expect("a mesh").len() < nodes);
        let mut later =
            smaller.filter_map(|of| of["generation"].as_u64()).filter(|of| *of > generation);
        later.find(|of| history.steps.iter().any(|step| step.generation == *of))
    });
    assert_continued_from_memory(&run);
    (run, generation)
}

#[test]
#[ignore = "campaign: `make test` has one job on the real NCCL"]
fn campaign_link_1_a_node_with_a_dead_link_is_left_out_and_the_others_continue() {
    let nccl = Nccl::default();
    // Of two ends, the first node is the last choice.
    let (run, _) = survive(setup(&nccl, 3, SOCKETS, IMPATIENT), || nccl.mute(Link::Gpu(0)));
    let (nodes, causes) = left_out(&run);
    assert_eq!(nodes, ["n1"], "{causes}");
    assert!(causes.contains("links failed: n1 to n2, n1 to n3"), "{causes}");
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_link_1_a_dead_pair_costs_one_node_which_returns_once_it_works() {
    let nccl = Nccl::default();
    let (mut run, generation) =
        survive(setup(&nccl, 4, NVLINK, IMPATIENT), || nccl.mute(Link::Pair(0, 2)));
    let evictions = |run: &Run| left_out(run).1.matches("links failed: n1 to n3 (").count();
    // The next attempt is stopped by a probe, and not by the 10 minutes of NCCL's start.
    wait(&mut run, "a second attempt", |run| (evictions(run) > 1).then_some(()));
    nccl.heal();
    wait_for_mesh(&mut run, 4, generation);
    assert_eq!(left_out(&run).0, ["n3"]);
    assert_continued_from_memory(&run);
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_link_1_repeated_errors_cost_their_node_and_show_nccls_message() {
    // The shorter period fails within a step, and the longer one lets steps pass.
    for period in [9, 100] {
        let nccl = Nccl::default();
        let (run, _) =
            survive(setup(&nccl, 3, SOCKETS, ""), || nccl.fault(0, LAUNCH, period, Action::Break));
        let (nodes, causes) = left_out(&run);
        assert_eq!(nodes, ["n1"], "{causes}");
        assert!(causes.contains("unhandled cuda error"), "{causes}");
    }
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_link_1_an_outage_of_all_links_costs_no_node_and_no_state() {
    let nccl = Nccl::default();
    let keys = format!("{IMPATIENT} comm.init_timeout_seconds=10");
    let mut run = Run::start(setup(&nccl, 3, NVLINK, &keys));
    let generation = wait_for_mesh(&mut run, 3, 0);
    (0..3).for_each(|gpu| nccl.mute(Link::Gpu(gpu)));
    let failed_starts = |run: &Run| {
        let is_start = |plan: &&Value| plan["reason"].as_str().unwrap().contains("deadline");
        run.history().of("planned").filter(is_start).count()
    };
    wait(&mut run, "three failed starts", |run| (failed_starts(run) >= 3).then_some(()));
    assert_eq!(left_out(&run).0, [""; 0]);
    nccl.heal();
    wait_for_mesh(&mut run, 3, generation);
    assert_continued_from_memory(&run);
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_link_1_a_link_that_slows_down_is_named_and_stays_in_use() {
    let nccl = Nccl::default();
    nccl.slow(Link::Pair(0, 2), 20_000_000);
    let mut run = Run::start(setup(&nccl, 3, SOCKETS, IMPATIENT));
    let probe = wait(&mut run, "a probe", |run| run.history().of("links_probed").next().cloned());
    let links = probe["links"].as_array().unwrap();
    assert_eq!((links.len(), &links[1]["slow"]), (3, &true.into()), "{probe}");
    assert_eq!(links[1]["nodes"], serde_json::json!(["n1", "n3"]));
    let step = run.step();
    run.wait_step(step + 3, LIMIT);
    assert_eq!(run.history().generation(), probe["generation"].as_u64().unwrap());
    assert!(run.report().contains("slow links: "), "{}", run.report());
}

#[test]
fn a_first_transfer_that_hangs_on_one_machine_gets_a_warning_about_p2p() {
    let nccl = Nccl::default();
    nccl.mute(Link::Pair(0, 1));
    let keys = format!("{IMPATIENT} elastic.nproc_per_node=2 comm.init_timeout_seconds=10");
    let mut setup = setup(&nccl, 1, NVLINK, &keys);
    setup.micro_batches = 2;
    let mut run = Run::start(setup);
    let warning = "NCCL has not connected the ranks after 4 s; try NCCL_P2P_DISABLE=1";
    wait(&mut run, "the warning", |run| read(run, "run.log").contains(warning).then_some(()));
    // The warning does not end the attempt.
    let next = wait(&mut run, "a new attempt", |run| run.history().of("planned").nth(1).cloned());
    assert!(next["reason"].as_str().unwrap().contains("deadline"), "{next}");
}
