//! NCCL uses the network that the user has named.

use std::{
    collections::BTreeSet,
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use chaos::{Place, proxy::Wires};
use chaos_tests::harness::{Run, Setup};
use gpu_tests::real_nccl::{Action, LAUNCH, Nccl};
use tempfile::TempDir;

use super::job::{SOCKETS, assert_continued_from_memory, setup, wait};
use crate::support::{LIMIT, read};

/// Two nodes that train a few steps at full speed.
fn short_job(nccl: &Nccl, keys: &str) -> Setup {
    let environment = nccl.environment(SOCKETS);
    Setup { min_nodes: 2, steps: 8, environment, ..setup(nccl, 2, SOCKETS, keys) }
}

#[track_caller]
fn output(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Compiles `plugin.c` for the NCCL of a job.
fn build_plugin(setup: &Setup, to: &Path) {
    const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gpu/real_nccl/plugin.c");
    let (_, folders) =
        setup.environment.iter().find(|(name, _)| *name == "LD_LIBRARY_PATH").expect("a path");
    let mut libraries = env::split_paths(folders).map(|folder| folder.join("libnccl.so.2"));
    let library = libraries.find(|path| path.exists()).expect("NCCL");
    let symbols = output(Command::new("nm").arg("--no-sort").arg(library));
    let offset = symbols.lines().find_map(|line| line.strip_suffix(" d ncclNetSocket"));
    let define = format!("-DSOCKET_TRANSPORT=0x{}", offset.expect("NCCL's TCP transport"));
    output(Command::new("cc").args(["-shared", "-fPIC", &define, SOURCE, "-o"]).arg(to));
}

#[test]
fn a_job_continues_from_memory_with_its_named_plugin_after_a_kill_inside_nccl() {
    let nccl = Nccl::default();
    nccl.fault(1, LAUNCH, 60, Action::Kill);
    let folder = TempDir::new().expect("a folder");
    let plugin = folder.path().join("libnccl-net-test.so");
    let logs = folder.path().join("logs");
    fs::create_dir(&logs).expect("a folder");
    let mut setup = short_job(&nccl, "");
    build_plugin(&setup, &plugin);
    setup.environment.extend([
        ("NCCL_NET_PLUGIN", plugin.display().to_string()),
        ("NCCL_DEBUG", "INFO".into()),
        ("NCCL_DEBUG_FILE", logs.join("%p").display().to_string()),
    ]);
    let mut run = Run::start(setup);
    run.finish(LIMIT);
    assert_eq!(nccl.victims().len(), 1);
    assert_continued_from_memory(&run);
    let times = run.history().of("nccl_connected").last().expect("NCCL's times").clone();
    for part in ["free_seconds", "create_seconds", "contact_seconds"] {
        assert!(times[part].as_f64() > Some(0.0), "{times}");
    }

    let logs = fs::read_dir(logs).expect("the logs");
    let logs: String =
        logs.map(|log| fs::read_to_string(log.expect("a log").path()).expect("text")).collect();
    let networks = logs.lines().filter_map(|line| Some(line.split_once("Using network ")?.1));
    assert_eq!(networks.collect::<BTreeSet<_>>(), ["TestPlugin"].into());
}

/// Two nodes whose first interface, `eth0`, loses all packets. They advertise their `ens1`.
fn behind_a_dead_first_interface(wires: &Wires) -> Vec<Place> {
    let ip = |words: String| output(Command::new("ip").args(words.split(' ')));
    let places = wires.places();
    let namespace = |node: usize| places[node].prefix.last().expect("a namespace");
    ip(format!(
        "-n {} link add ens1 type veth peer name ens1 netns {}",
        namespace(0),
        namespace(1)
    ));
    let place = |node: usize| {
        let namespace = namespace(node);
        let peer = places[1 - node].listen.ip();
        let address = Ipv4Addr::new(10, 231, 18, 1 + node as u8);
        let port = places[node].listen.port();
        ip(format!("-n {namespace} neighbor add {peer} lladdr 02:00:00:00:00:01 dev eth0"));
        ip(format!("-n {namespace} address add {address}/24 dev ens1"));
        ip(format!("-n {namespace} link set ens1 up"));
        let own_gpu = ["env".into(), format!("CUDA_VISIBLE_DEVICES={node}")];
        Place {
            prefix: [&places[node].prefix[..], &own_gpu].concat(),
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
            advertise: Some(SocketAddr::from((address, port))),
            tensor_port: places[node].tensor_port,
        }
    };
    let advertised = vec![place(0), place(1)];
    // The kernel takes up to a second to mark a link as running.
    let is_up = |node| ip(format!("-n {} link show ens1", namespace(node))).contains("state UP");
    let is_ready = (0..100).any(|_| {
        thread::sleep(Duration::from_millis(100));
        is_up(0) && is_up(1)
    });
    assert!(is_ready, "ens1 stays down");
    advertised
}

#[test]
#[ignore = "needs root and network namespaces"]
fn nccl_uses_the_interface_of_the_advertised_address() {
    let nccl = Nccl::default();
    let wires = Wires::start(2).expect("root and network namespaces");
    let mut run = Run::start_each(short_job(&nccl, ""), |_| behind_a_dead_first_interface(&wires));
    run.finish(LIMIT);
    assert!(read(&run, "run.log").contains("NCCL uses ens1, the interface of 10.231.18.2"));
}

#[test]
#[ignore = "campaign: needs root and network namespaces"]
fn campaign_the_users_interface_wins_and_a_stalled_start_names_the_variable() {
    let nccl = Nccl::default();
    let wires = Wires::start(2).expect("root and network namespaces");
    let mut setup = short_job(&nccl, "elastic.step_timeout_s=4");
    setup.environment.push(("NCCL_SOCKET_IFNAME", "eth0".into()));
    let mut run = Run::start_each(setup, |_| behind_a_dead_first_interface(&wires));
    let warning = wait(&mut run, "a warning", |run| {
        let console = fs::read_to_string(run.folder().join("run.log")).ok()?;
        console.lines().find(|line| line.contains("NCCL has not connected")).map(str::to_owned)
    });
    assert!(warning.contains("NCCL_SOCKET_IFNAME"), "{warning}");
    assert_eq!(run.step(), 0);
}
