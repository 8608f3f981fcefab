//! Nothing grows with the nodes that have come and gone.

mod months;

use std::{
    fs,
    time::{Duration, Instant},
};

use chaos::{Resources, proxy::Wires};

use crate::{LIMIT, membership::Nodes};

/// They are a majority of the voters.
const STAYING: [&str; 3] = ["n1", "n2", "n3"];
const WAVES: usize = 4;
const WAVE: usize = 5;
/// The addresses of departed nodes that the ledger's folder keeps.
const SPARE_ADDRESSES: usize = 16;

/// What the agents and workers of the staying nodes hold.
fn resources(nodes: &Nodes) -> Vec<Resources> {
    let processes = |node| [nodes.agent(node).unwrap(), nodes.worker(node).unwrap()];
    STAYING.into_iter().flat_map(processes).map(|process| process.resources().unwrap()).collect()
}

fn growth(nodes: &Nodes, before: &[Resources]) -> Vec<String> {
    let mut grown = Vec::new();
    for (before, after) in before.iter().zip(resources(nodes)) {
        // A leak costs at least one for each node. tokio's blocking pool grows a little with load.
        grown.extend(after.grown(before, WAVES * WAVE / 2));
        if after.kib > before.kib + (16 << 10) {
            grown.push(format!("KiB: {} -> {}", before.kib, after.kib));
        }
    }
    let files = fs::read_dir(nodes.path("checkpoint/ledger")).unwrap().flatten();
    let addresses =
        files.filter(|it| it.file_name().to_string_lossy().starts_with(".node-")).count();
    if addresses > STAYING.len() + SPARE_ADDRESSES {
        grown.push(format!("addresses: {addresses}"));
    }
    grown
}

#[test]
#[ignore = "waits for TCP keepalive, and needs root and network namespaces"]
fn campaign_vanished_nodes_leave_no_sockets_threads_memory_or_files() {
    let wires = Wires::start(STAYING.len() + WAVES * WAVE).expect("network namespaces");
    let (places, mut nodes) = (wires.places(), Nodes::new("churn"));
    nodes.steps = 1_000_000;
    let name = |index: usize| format!("n{}", index + 1);
    let start = |nodes: &mut Nodes, index| {
        nodes.start_wired(&name(index), &places[index], places[0].listen)
    };
    (0..STAYING.len()).for_each(|index| start(&mut nodes, index));
    nodes.wait_for_ranks(STAYING.len() as u32);
    nodes.wait("checkpoint", |nodes| (nodes.checkpoints() > 0).then_some(()));
    let before = resources(&nodes);

    for wave in Vec::from_iter(STAYING.len()..places.len()).chunks(WAVE) {
        wave.iter().for_each(|index| start(&mut nodes, *index));
        nodes.wait_for_ranks((STAYING.len() + WAVE) as u32);
        wires.plug(wave, false);
        wave.iter().for_each(|index| nodes.kill_and_wait(&name(*index)));
        nodes.wait_for_ranks(STAYING.len() as u32);
    }

    let began = Instant::now();
    while let grown @ [_, ..] = &growth(&nodes, &before)[..] {
        assert!(began.elapsed() < LIMIT, "{grown:?}");
        std::thread::sleep(Duration::from_secs(1));
    }
    for (before, after) in before.iter().zip(resources(&nodes)) {
        let [before, after] = [before, &after].map(|it| (it.open(), it.running(), it.kib));
        eprintln!("descriptors, threads and KiB: {before:?} -> {after:?}");
    }
    for node in STAYING {
        assert!(nodes.path(&format!("checkpoint/ledger/.node-{node}")).exists());
    }
}
