//! Jobs of many worker processes on a sparse host mesh, under a low limit of open files.

use std::{
    cell::RefCell,
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use chaos_tests::{
    fake,
    harness::{Process, Role, processes},
};

use crate::membership::Nodes;

/// With micro-batches of two seconds, the job outlasts every wait of the test.
const STEPS: u64 = 30;

/// The number of TCP sockets of each worker of the job in `folder`.
///
/// Reads the kernel's tables once. On a busy machine a read can take a second, so one read for each
/// worker could outlast the job.
fn tcp_sockets(folder: &Path) -> Vec<usize> {
    let ipv4 = fs::read_to_string("/proc/net/tcp").expect("the kernel lists its sockets");
    let ipv6 = fs::read_to_string("/proc/net/tcp6").unwrap_or_default();
    let inodes = ipv4.lines().chain(ipv6.lines()).filter_map(|line| line.split_whitespace().nth(9));
    let sockets: HashSet<_> =
        inodes.map(|inode| PathBuf::from(format!("socket:[{inode}]"))).collect();
    let count = |worker: Process| {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", worker.pid)).ok()?.flatten();
        let links = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
        Some(links.filter(|link| sockets.contains(link)).count())
    };
    let workers = processes(folder).into_iter().filter(|process| process.role == Role::Worker);
    workers.filter_map(count).collect()
}

/// Starts `count` nodes, kills one, lets a new one join, and compares with a single rank.
fn check(count: u32, workers: u32, open_files: &'static str) {
    let job = |name: &str| {
        let mut nodes = Nodes::new(&format!("{name}-{count}"));
        (nodes.batch, nodes.steps) = ((count * workers) as i32, STEPS);
        nodes
    };
    let mut nodes = job("many");
    (nodes.limits, nodes.open_files) = ([count - 1, count, 200], Some(open_files));
    nodes.environment = vec![(fake::SPARSE, "1".into())];
    nodes.pace(Duration::from_secs(2));
    let arguments = [format!("--elastic.nproc_per_node={workers}")];
    let names: Vec<_> = (1..=count + 1).map(|number| format!("n{number}")).collect();
    let mut names: Vec<_> = names.iter().map(String::as_str).collect();
    let newcomer = names.pop().unwrap();
    names.iter().for_each(|node| nodes.start_with(node, &arguments));
    nodes.wait_for_ranks(count * workers);

    nodes.kill_and_wait(names.remove(1));
    let ranks = (count - 1) * workers;
    nodes.wait_for_ranks(ranks);
    // The hypercube, an attached rank and the port. Old connections linger briefly.
    let most = ranks.ilog2() as usize + 2;
    let printed = RefCell::new(Vec::new());
    nodes.wait("workers with few sockets", |nodes| {
        let sockets = tcp_sockets(nodes.folder());
        if printed.replace(sockets.clone()) != sockets {
            println!("the workers' sockets: {sockets:?}");
        }
        (sockets.len() == ranks as usize && sockets.iter().all(|own| (2..=most).contains(own)))
            .then_some(())
    });

    nodes.start_with(newcomer, &arguments);
    names.push(newcomer);
    nodes.wait_for_ranks(count * workers);
    let digests = nodes.hurry_to_end(&names);

    let mut quiet = job("quiet");
    quiet.start("n1", &[]);
    assert_eq!(digests, quiet.hurry_to_end(&["n1"]), "TRAJ-1");
}

/// An agent of nine workers could not run within the soft limit.
#[test]
#[ignore = "campaign: the transport tests sparse meshes"]
fn campaign_traj_1_a_sparse_mesh_survives_a_kill_and_a_join() {
    check(3, 9, "24:1024");
}

#[test]
#[ignore = "starts 153 processes"]
fn campaign_traj_1_136_workers_survive_a_kill_and_a_join_with_1024_open_files() {
    check(17, 8, "1024:1024");
}
