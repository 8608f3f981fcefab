//! LS-2, LIVE-1: networks that are bad and not cut. What is only slow accuses
//! nobody; what never ends is noticed all the same.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use actors::agent::{Request, Response, request};
use chaos_tests::{
    harness::{Run, Setup, send},
    proxy::{BOTH, Condition, Network, Plane, Way},
};
use nix::sys::signal::Signal::{SIGKILL, SIGTERM};

use crate::{LIMIT, fake, quiet};

const NODES: usize = 4;

fn start(name: &'static str, millis: u64) -> (Run, Network) {
    let arguments = [
        "--elastic.step_timeout_s=5",
        "--elastic.tensor_transport=tcp",
        "--elastic.encrypt_tensors=true",
    ];
    let arguments = arguments.map(str::to_owned).to_vec();
    let setup = Setup { arguments, ..fake(name, NODES as u32, millis) };
    let mut network = None;
    let mut run = Run::start_each(setup, |folder| {
        let proxy = Network::start(NODES, folder).expect("loopback addresses");
        let places = proxy.places();
        network = Some(proxy);
        places
    });
    run.settle();
    (run, network.expect("it was started"))
}

/// Ten milliseconds each way, one datagram of twenty lost, two megabytes a second.
#[test]
#[ignore = "campaign: the simulation has gray networks"]
fn campaign_ls_2_a_slow_and_lossy_network_accuses_nobody() {
    let (mut run, network) = start("lossy", 10);
    let plans = run.history().of("planned").count();
    let control =
        Condition { delay: Duration::from_millis(10), lost_per_mille: 50, ..Condition::FINE };
    let tensors = Condition {
        delay: Duration::from_millis(2),
        bytes_per_s: Some(2_000_000),
        ..Condition::FINE
    };
    for from in 0..NODES {
        for to in (0..NODES).filter(|to| *to != from) {
            network.set(Plane::Control, from, to, control);
            network.set(Plane::Tensors, from, to, tensors);
        }
    }
    let from = run.step();
    run.wait_step(from + 60, LIMIT);
    assert_eq!(run.history().of("planned").count(), plans, "nobody was accused\n{}", run.report());
    assert!(network.counts().0 > 0, "datagrams were lost");
    network.heal();
    run.hurry();
    let digests = run.finish(LIMIT);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn ls_2_live_2_a_silent_death_is_noticed_and_a_leader_that_is_cut_off_can_leave() {
    let (mut run, network) = start("silence", 60);
    check_silent_death(&mut run, &network);
    // The status can be older than the return of the killed node.
    run.wait_for_all_nodes();
    run.settle_voters();
    check_cut_off_leader(&mut run, &network);
    run.hurry();
    let digests = run.finish(LIMIT);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

/// A node dies, and its connections never end for the others.
fn check_silent_death(run: &mut Run, network: &Network) {
    let leader = run.wait("a leader", LIMIT, Run::leader);
    let name = (1..=NODES).map(|n| format!("n{n}")).find(|name| *name != leader).expect("others");
    let index = name[1..].parse::<usize>().expect("a number") - 1;
    let half_open = Condition { half_open: true, ..Condition::FINE };
    network.between(&BOTH, &[index], Way::Outward, half_open);
    let generation = run.history().generation();
    let killed = Instant::now();
    assert!(send(run.agent(&name), SIGKILL));
    run.wait("a generation without it", LIMIT, |run| {
        let history = run.history();
        let later = |line: &&serde_json::Value| line["generation"].as_u64() > Some(generation);
        history.of("resumed").find(later).map(|_| ())
    });
    eprintln!("half-open: went on after {:.0} ms", killed.elapsed().as_secs_f64() * 1e3);
    network.heal();
    run.settle();
}

/// A leader that nobody hears is told to leave: a drain is refused, for nobody takes it
/// up, and a signal ends it although nobody takes over from it.
fn check_cut_off_leader(run: &mut Run, network: &Network) {
    let leader = run.wait("a leader", LIMIT, Run::leader);
    let index = leader[1..].parse::<usize>().expect("a number") - 1;
    let (agent, at) = (run.agent(&leader).expect("it runs"), run.step());
    network.between(&BOTH, &[index], Way::Each, Condition::CUT);
    let folder = run.folder().join("nodes").join(&leader);
    let node = leader.clone().try_into().expect("a good name");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let answer = runtime.block_on(request(&folder, &Request::Drain { node }));
    assert!(
        matches!(&answer, Ok(Response::Refused(why)) if why.contains("no leader with a quorum")),
        "{answer:?}"
    );
    let told = Instant::now();
    assert!(agent.signal(SIGTERM), "{leader} runs");
    run.wait("its end", LIMIT, |run| {
        let gone = run.processes().iter().all(|process| process.pid != agent.pid);
        gone.then_some(())
    });
    eprintln!(
        "leave-alone: ended {:.0} ms after it was told to",
        told.elapsed().as_secs_f64() * 1e3
    );
    run.wait_step(at + 10, LIMIT);
    network.heal();
    run.settle();
}

/// The links of a node come and go: shorter than a suspicion, and longer.
#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_ls_2_a_link_that_flaps_costs_little() {
    let (mut run, network) = start("flapping-links", 40);
    let leader = run.wait("a leader", LIMIT, Run::leader);
    let index = (0..NODES).find(|index| format!("n{}", index + 1) != leader).expect("others");
    let flap = |cut: u64, open: u64| {
        network.between(&BOTH, &[index], Way::Each, Condition::CUT);
        sleep(Duration::from_millis(cut));
        network.heal();
        sleep(Duration::from_millis(open));
    };
    let (plans, at) = (run.history().of("planned").count(), run.step());
    (0..8).for_each(|_| flap(200, 300));
    let (short, between) = (run.history().of("planned").count() - plans, run.step());
    (0..6).for_each(|_| flap(1500, 1000));
    let (long, after) = (run.history().of("planned").count() - plans - short, run.step());
    eprintln!(
        "flapping-links: {short} plans and {} steps in 4 s of short ones, {long} plans and {} \
         steps in 15 s of long ones",
        between - at,
        after - between,
    );
    assert_eq!(short, 0, "what is shorter than a suspicion costs no generation");
    run.settle();
    run.hurry();
    let digests = run.finish(LIMIT);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}
