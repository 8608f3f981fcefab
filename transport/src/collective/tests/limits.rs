//! What ranks do when their machine has nothing left, each in a process that is
//! given little.

use std::{process::Command, sync::Barrier};

use rustix::{
    io::Errno,
    net::{AddressFamily, SocketType},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use super::*;
use crate::collective::host::bootstrap::listener::REFUSAL;

/// Names the test that runs here alone.
const ALONE: &str = "ELASTIC_TEST_ALONE";

/// Runs a test of this file again in a process of its own; true in there.
#[track_caller]
fn alone(test: &str) -> bool {
    if std::env::var(ALONE).as_deref() == Ok(test) {
        return true;
    }
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("collective::tests::limits::{test}"), "--nocapture"])
        .env(ALONE, test)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{said}");
    false
}

fn limit(resource: Resource, most: u64) {
    let Rlimit { maximum, .. } = getrlimit(resource);
    setrlimit(resource, Rlimit { current: Some(most), maximum }).unwrap();
}

/// A figure of `/proc/self/status`, in KiB.
fn status(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap()
}

/// Two ranks connect after `prepare`, and sum when they have a mesh. As in a job, one rank's error
/// aborts the other, and a rank stops waiting for descriptors long before its peer's deadline.
fn pair(generation: u64, listeners: &[Listener], prepare: impl Fn()) -> Vec<Result<(), Error>> {
    let ready = Barrier::new(3);
    let aborts = [(); 2].map(|()| AbortHandle::new().unwrap());
    let connect_and_sum = |rank: usize| {
        let spec = spec(generation, rank, listeners);
        ready.wait();
        ready.wait();
        let mut mesh = listeners[rank].connect(spec, soon(), &aborts[rank])?;
        let (ones, mut sum) = ([1.0_f32; 8], [0.0_f32; 8]);
        let shares = Shares::even(2, 2);
        mesh.all_reduce_tree(&shares, &[View::of(&ones)], ViewMut::of(&mut sum), soon())?;
        assert_eq!(sum, [2.0; 8]);
        Ok(())
    };
    let run = |rank| connect_and_sum(rank).inspect_err(|_| aborts[1 - rank].abort("a peer failed"));
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..2).map(|rank| scope.spawn(move || run(rank))).collect();
        ready.wait();
        prepare();
        ready.wait();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
fn whoever_is_out_of_descriptors_says_so() {
    if !alone("whoever_is_out_of_descriptors_says_so") {
        return;
    }
    let open = || std::fs::read_dir("/proc/self/fd").unwrap().count() as u64;
    let (listeners, most) = ([listener(), listener()], getrlimit(Resource::Nofile).current);
    let mut formed = 0;
    for spare in 0..24 {
        let ends = pair(spare + 1, &listeners, || limit(Resource::Nofile, open() + spare));
        limit(Resource::Nofile, most.unwrap());
        println!("{spare} to spare: {ends:?}");
        if ends.iter().all(Result::is_ok) {
            formed += 1;
            continue;
        }
        let named = |end: &Result<(), Error>| {
            let text = end.as_ref().err().map(Error::to_string).unwrap_or_default();
            text.contains("Too many open files")
        };
        assert!(ends.iter().any(named), "{spare} to spare: {ends:?}");
    }
    assert!(formed > 0, "it needs few");
}

/// A peer that gives up frees a descriptor, and this rank's own deadline follows at once.
#[test]
fn a_shortage_that_has_just_ended_still_explains_a_missing_peer() {
    if !alone("a_shortage_that_has_just_ended_still_explains_a_missing_peer") {
        return;
    }
    let listener = listener();
    let caller = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    let most = getrlimit(Resource::Nofile).current.unwrap();
    let wait_until = |done: &dyn Fn() -> bool| {
        let deadline = soon();
        while !done() {
            assert!(Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    // `poll` refuses more entries than the limit.
    limit(Resource::Nofile, 3);
    rustix::net::connect(&caller, &listener.local_addr()).unwrap();
    let began = Instant::now();
    wait_until(&|| listener.refused().is_some());
    drop(caller);
    limit(Resource::Nofile, most);
    wait_until(&|| listener.stats().strangers == 1);
    let refused = listener.refused();
    // On a stalled machine, the refusal may have expired.
    assert!(refused == Some(Errno::MFILE) || began.elapsed() >= REFUSAL, "{refused:?}");
}

/// In a network of its own, which has two ports to give.
#[test]
fn whoever_finds_no_free_port_is_told_so() {
    const NAME: &str = "whoever_finds_no_free_port_is_told_so";
    if std::env::var(ALONE).as_deref() != Ok(NAME) {
        let output = Command::new("unshare")
            .args(["--user", "--map-root-user", "--net", "--"])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", &format!("collective::tests::limits::{NAME}"), "--nocapture"])
            .env(ALONE, NAME)
            .output()
            .expect("unshare, of util-linux");
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "it needs user namespaces: {said}");
        return;
    }
    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40001").unwrap();
    let bind = || Listener::bind(([0, 0, 0, 0], 0).into());
    let _taken = [bind().unwrap(), bind().unwrap()];
    let error = bind().unwrap_err().to_string();
    assert!(error.contains("no port is free") && !error.contains("choose another"), "{error}");
}

#[test]
fn without_shared_memory_ranks_talk_over_tcp() {
    if !alone("without_shared_memory_ranks_talk_over_tcp") {
        return;
    }
    let listeners = [listener(), listener()];
    // Less than a segment needs.
    let ends = pair(1, &listeners, || limit(Resource::As, (status("VmSize:") + 128) << 10));
    assert_eq!(ends, [Ok(()), Ok(())]);
}

#[test]
fn a_slow_reader_costs_nobody_memory() {
    if !alone("a_slow_reader_costs_nobody_memory") {
        return;
    }
    for way in Way::ALL {
        let listeners = [way.listener(), way.listener()];
        let grown = with_listeners(&listeners, 1, |mut mesh, _| {
            let mut data = vec![mesh.rank() as u8; 64 << 20];
            mesh.barrier(soon()).unwrap();
            let before = status("RssAnon:");
            if mesh.rank() == 1 {
                // The root writes meanwhile.
                std::thread::sleep(Duration::from_millis(300));
            }
            let grown = status("RssAnon:").saturating_sub(before);
            mesh.broadcast(0, ViewMut::of(&mut data), soon()).unwrap();
            assert!(data.iter().all(|byte| *byte == 0));
            grown
        });
        println!("{way:?}: {grown:?} KiB while one rank was late");
        assert!(grown[1] < 4 << 10, "{grown:?} KiB");
    }
}
