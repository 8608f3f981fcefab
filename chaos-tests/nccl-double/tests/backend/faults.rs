//! What the others see when a rank with a GPU dies, hangs or is aborted. Ranks are
//! processes where one of them is broken.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Child, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use transport::collective::{
    AbortHandle, Communicator, Dtype, Error, NcclMesh, Reduce, Reduction, State,
};

use super::{double, gpu, listener, soon, spec, streams::connect_peers, with_ranks};

const RANK: &str = "ELASTIC_TEST_RANK";
const LIMIT: &str = "ELASTIC_TEST_LIMIT_MS";
const RANKS: usize = 3;
const VICTIM: usize = 1;

/// Sums on the device, each waited for, until it fails.
fn until_error(mesh: &mut NcclMesh, limit: Duration) -> Error {
    let mut buffer = match double::zeros(Dtype::F32, 1000) {
        Ok(buffer) => buffer,
        Err(error) => return error,
    };
    loop {
        let until = Instant::now() + limit;
        let sum = mesh.all_reduce(Reduce::Max, buffer.view_mut(), until);
        if let Err(error) = sum.and_then(|()| mesh.synchronize(until)) {
            return error;
        }
    }
}

/// The whole life of a rank.
#[test]
fn a_rank_of_the_tests_below() {
    let number = |name| std::env::var(name).ok()?.parse::<usize>().ok();
    let (Some(rank), Some(limit)) = (number(RANK), number(LIMIT)) else { return };
    let limit = Duration::from_millis(limit as u64);
    let listener = listener();
    println!("\naddress {}", listener.local_addr());
    let lines = std::io::stdin().lines().take(RANKS);
    let addresses = lines.map(|line| line.unwrap().parse().unwrap()).collect();
    let abort = AbortHandle::new().unwrap();
    let host = listener.connect(spec(1, rank, addresses), soon(), &abort).unwrap();
    let gpu = gpu(rank as u32).with_abort_timeout(Duration::from_secs(5));
    let connect_by = Instant::now() + limit.max(Duration::from_secs(3));
    let error = match gpu.connect_with(host, Reduction::Fast, connect_by) {
        Ok(mut mesh) => {
            println!("ready");
            let error = until_error(&mut mesh, limit);
            let again = mesh.barrier(soon()).unwrap_err();
            assert_eq!(again, error, "it is over for good");
            let last = mesh.recorder().records().pop().unwrap();
            assert!(matches!(last.state, State::Failed { .. }), "{last}");
            error
        }
        Err(error) => error,
    };
    println!("end {error}");
    // Until the parent has seen enough. What is stuck cannot be waited for.
    let _ = std::io::stdin().lines().next();
    std::process::exit(0);
}

struct Rank(Child, BufReader<ChildStdout>);

impl Rank {
    fn line(&mut self, word: &str) -> Option<String> {
        let mut lines = self.1.by_ref().lines().map_while(Result::ok);
        lines.find_map(|line| Some(line.strip_prefix(word)?.to_owned()))
    }
}

impl Drop for Rank {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts all ranks, one of them with a fault.
fn start(fault: &str, limit: Duration) -> Vec<Rank> {
    let spawn = |rank: usize| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "faults::a_rank_of_the_tests_below", "--nocapture"]);
        command.env(RANK, rank.to_string()).env(LIMIT, limit.as_millis().to_string());
        if rank == VICTIM && !fault.is_empty() {
            command.env("NCCL_DOUBLE_FAULT", fault);
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Rank(child, out)
    };
    let mut ranks: Vec<_> = (0..RANKS).map(spawn).collect();
    let addresses: String =
        ranks.iter_mut().map(|rank| rank.line("address ").unwrap() + "\n").collect();
    for rank in &mut ranks {
        rank.0.stdin.as_mut().unwrap().write_all(addresses.as_bytes()).unwrap();
    }
    ranks
}

/// What the ranks say at the end; nothing of a victim that is dead.
#[track_caller]
fn ends(fault: &str, limit: Duration) -> Vec<Option<String>> {
    let mut ranks = start(fault, limit);
    let ends: Vec<_> = ranks.iter_mut().map(|rank| rank.line("end ")).collect();
    println!("{fault}: {ends:?}");
    ends
}

#[test]
fn a_rank_that_dies_in_an_operation_is_named() {
    let ends = ends("dies@5", Duration::from_secs(20));
    assert_eq!(ends[VICTIM], None);
    for end in [&ends[0], &ends[2]] {
        assert!(end.as_ref().is_some_and(|end| end.starts_with("rank 1 is lost")), "{end:?}");
    }
}

#[test]
fn an_error_of_nccl_ends_all_ranks_and_is_told() {
    let ends = ends("async-error@5", Duration::from_secs(20));
    let own = ends[VICTIM].as_ref().unwrap();
    assert!(own.contains("remote process exited or there was a network error"), "{own}");
    for end in [&ends[0], &ends[2]] {
        assert!(end.as_ref().is_some_and(|end| end.contains("rank 1 reports: ")), "{end:?}");
    }
}

#[test]
fn a_rank_that_hangs_in_init_ends_all_ranks_by_their_deadline() {
    let ends = ends("init-hangs", Duration::from_secs(1));
    let late = "connect passed its deadline, though all ranks are there".to_owned();
    assert!(ends.iter().flatten().any(|end| end == &late), "{ends:?}");
    assert_eq!(ends.iter().flatten().count(), RANKS);
}

#[test]
fn an_abort_that_blocks_says_that_the_process_has_to_end() {
    let mut ranks = start("abort-blocks", Duration::from_secs(20));
    for rank in &mut ranks {
        rank.line("ready").unwrap();
    }
    drop(ranks.pop());
    let end = ranks[VICTIM].line("end ").unwrap();
    assert!(end.contains("NCCL aborts did not end within 5 s; the process has to end"), "{end}");
    let other = ranks[0].line("end ").unwrap();
    assert!(other.contains("rank 2 is lost") || other.contains("rank 1"), "{other}");
}

#[test]
fn a_rank_with_a_slow_abort_is_not_accused() {
    for end in ends("hangs@5,slow-abort@2500", Duration::from_secs(1)) {
        assert!(end.as_ref().is_some_and(|end| end.contains("all ranks are there")), "{end:?}");
    }
}

#[test]
fn a_stopped_rank_is_named_after_the_deadline() {
    let mut ranks = start("", Duration::from_millis(500));
    for rank in &mut ranks {
        rank.line("ready").unwrap();
    }
    let stopped = ranks[VICTIM].0.id().to_string();
    assert!(Command::new("kill").args(["-STOP", &stopped]).status().unwrap().success());
    for rank in [0, 2] {
        let end = ranks[rank].line("end ").unwrap();
        assert!(end.contains("waiting for ranks [1]") || end.contains("rank 1 is lost"), "{end}");
    }
}

/// The calling thread cannot look after anything while it waits for the framework's
/// queue, in which the sum of a rank that never comes is awaited.
#[test]
fn an_abort_frees_a_thread_that_waits_for_the_device() {
    let _double = double::strict();
    let ended = std::sync::Barrier::new(2);
    let times = with_ranks(2, |mut mesh, abort| {
        let mut buffer = double::zeros(Dtype::F32, 1000).unwrap();
        connect_peers(&mut mesh);
        if mesh.rank() == 1 {
            // Lives until the other one has ended.
            ended.wait();
            return None;
        }
        mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).unwrap();
        let aborted = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            let at = Instant::now();
            abort.abort("generation 2 was planned");
            at
        });
        // As libtorch does when a value is asked for.
        // SAFETY: functions of these signatures, and the default stream.
        unsafe {
            let cuda = libloading::Library::new(double()).unwrap();
            let enter = cuda.get::<extern "C" fn(usize) -> u32>("cuCtxSetCurrent").unwrap();
            let wait = cuda.get::<extern "C" fn(usize) -> u32>("cuStreamSynchronize").unwrap();
            assert_eq!((enter(1), wait(0)), (0, 0));
        }
        let took = aborted.join().unwrap().elapsed();
        ended.wait();
        let error = mesh.barrier(soon()).unwrap_err();
        assert_eq!(error.to_string(), "aborted: generation 2 was planned");
        Some(took)
    });
    println!("abort to a free device: {:?}", times[0]);
}
