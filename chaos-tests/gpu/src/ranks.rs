//! A pool of `gpu-rank` processes, one per GPU. Loading libtorch takes longer than training a
//! tiny model, so one pool runs many configurations.

use std::{
    io::{BufRead, BufReader, Write},
    net::{Shutdown, SocketAddr},
    os::unix::net::{UnixListener, UnixStream},
    process::{Child, Command},
    sync::mpsc::{Receiver, channel},
    time::{Duration, Instant},
};

use engine::{Config, Digests};
use job_types::shard::Source;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use transport::collective::NCCL_ENVIRONMENT;

use crate::{
    Counters, machine,
    protocol::{Options, Reply, Request, mesh},
};

/// A rank that does not reply within this time is stuck.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The processes. Requests go to the members of the current generation: the first few of them.
#[derive(Debug)]
pub struct Ranks {
    /// Of the engines that are created from now on.
    pub extensions: layouts::model::Extensions,
    parent: Child,
    sockets: Vec<UnixStream>,
    pids: Vec<u32>,
    addresses: Vec<SocketAddr>,
    /// `None` when a process has exited.
    replies: Receiver<(usize, Option<Reply>)>,
    /// Of the sockets and the counters.
    folder: TempDir,
    generation: u64,
    members: usize,
}

/// The result of a training run.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// The loss of each step.
    pub losses: Vec<f32>,
    /// The digests after the last step.
    pub digests: Digests,
}

impl Ranks {
    /// Starts `count` processes.
    pub fn spawn(count: usize) -> Self {
        Self::spawn_with(count, &[])
    }

    /// Starts `count` processes with further environment variables.
    pub fn spawn_with(count: usize, variables: &[(&str, &str)]) -> Self {
        assert!(count <= machine::gpus(), "this test needs {count} GPUs");
        let folder = TempDir::new().expect("a temporary folder");
        let environment = machine::environment(folder.path());
        let (sender, replies) = channel();
        let paths = Vec::from_iter((0..count).map(|rank| folder.path().join(rank.to_string())));
        let bind = |path| UnixListener::bind(path).expect("a socket");
        let listeners = Vec::from_iter(paths.iter().map(bind));
        let mut parent = Command::new(machine::programs().join("gpu-rank"))
            .args(paths)
            .env("OMP_NUM_THREADS", "1")
            .envs(environment)
            .envs(NCCL_ENVIRONMENT.iter().chain(variables).copied())
            .env("NCCL_DEBUG_FILE", "/dev/stderr")
            .spawn()
            .expect("gpu-rank starts");
        let connect = |(rank, listener)| {
            let socket = accept(listener, &mut parent);
            let (output, sender) = (socket.try_clone().expect("a socket"), sender.clone());
            std::thread::spawn(move || {
                let lines = BufReader::new(output).lines().map_while(Result::ok);
                let replies = lines.map(|line| Some(serde_json::from_str(&line).expect(&line)));
                replies.chain([None]).try_for_each(|reply| sender.send((rank, reply)))
            });
            socket
        };
        let sockets = listeners.iter().enumerate().map(connect).collect();
        let mut ranks = Self {
            extensions: Default::default(),
            parent,
            sockets,
            pids: Vec::new(),
            addresses: Vec::new(),
            replies,
            folder,
            generation: 0,
            members: count,
        };
        (ranks.pids, ranks.addresses) =
            values::<(u32, SocketAddr)>(ranks.receive(count)).into_iter().unzip();
        ranks
    }

    /// Trains a configuration from start to end on `members` ranks.
    #[track_caller]
    pub fn train(&mut self, config: &Config, options: Options, members: usize) -> Outcome {
        self.begin(config, options, members);
        let losses = (0..config.training.steps).map(|_| self.step()).collect();
        Outcome { losses, digests: self.digests() }
    }

    /// Gives every process a new engine, and brings `members` of them to step 0.
    #[track_caller]
    pub fn begin(&mut self, config: &Config, options: Options, members: usize) {
        self.members = self.sockets.len();
        let config = Config { extensions: self.extensions.clone(), ..config.clone() };
        let Config { optimizer, lr_scheduler, .. } = config.clone();
        let settings = settings::Config { optimizer, lr_scheduler, ..Default::default() };
        self.run(&Request::Create(Box::new(config), Box::new(settings), options));
        self.join(members);
        self.run(&Request::Initialize);
    }

    /// Forms a new generation.
    #[track_caller]
    pub fn join(&mut self, members: usize) {
        self.run(&Request::Leave);
        (self.generation, self.members) = (self.generation + 1, members);
        self.run(&Request::Join(self.generation, self.addresses[..members].to_vec()));
    }

    /// Forms a larger generation and transfers the state to its new shards.
    #[track_caller]
    pub fn grow(&mut self, config: &Config, members: usize) {
        let old = mesh(config, self.members);
        let source = |rank| Source { rank, shard: old.shard(rank) };
        let mut sources: Vec<_> = (0..old.ranks()).map(source).collect();
        sources.sort_by_key(|source| source.shard);
        sources.dedup_by_key(|source| source.shard);
        self.join(members);
        self.run(&Request::Sync(sources, (old.ranks()..members as u32).collect()));
    }

    /// Trains one step and returns its loss.
    #[track_caller]
    pub fn step(&mut self) -> f32 {
        self.run(&Request::Vote);
        self.ask(&Request::Apply)[0]
    }

    /// The digests of the state. On the doubles, also asserts that nothing was misused so far.
    #[track_caller]
    pub fn digests(&mut self) -> Digests {
        let digests = self.ask(&Request::Digests)[0];
        if machine::is_simulated() {
            self.counters().iter().for_each(Counters::assert_no_misuse);
        }
        digests
    }

    /// The counters of every process.
    pub fn counters(&self) -> Vec<Counters> {
        let file = |pid| self.folder.path().join(format!("{pid}.counters"));
        self.pids.iter().map(|pid| Counters::read(&file(pid))).collect()
    }

    /// How `work` changes the counters of each member.
    pub fn count<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Vec<Counters> {
        let before = self.counters();
        work(self);
        let pairs = self.counters().into_iter().zip(before).take(self.members);
        pairs.map(|(now, then)| now.since(&then)).collect()
    }

    /// Sends a request that must succeed to one rank.
    #[track_caller]
    pub fn run_on(&mut self, rank: usize, request: &Request) {
        self.send(rank, request);
        values::<()>(self.receive(1));
    }

    /// Sends a request that must succeed to all members.
    #[track_caller]
    pub fn run(&mut self, request: &Request) {
        self.ask::<serde_json::Value>(request);
    }

    /// Like [`Self::run`], and returns each member's result.
    #[track_caller]
    pub fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Vec<T> {
        values(self.attempt(request))
    }

    /// Sends a request to all members. If one fails, the others are aborted, as their agents
    /// would do.
    #[track_caller]
    pub fn attempt(&mut self, request: &Request) -> Vec<Reply> {
        (0..self.members).for_each(|rank| self.send(rank, request));
        self.receive(self.members)
    }

    /// Sends a request that hangs, and aborts it once the counters of all members have changed as
    /// `reached` asks.
    #[track_caller]
    pub fn hang_until(&mut self, request: &Request, reached: impl Fn(&Counters) -> bool) {
        let (before, began) = (self.counters(), Instant::now());
        (0..self.members).for_each(|rank| self.send(rank, request));
        loop {
            let pairs = self.counters().into_iter().zip(&before).take(self.members);
            let changes: Vec<_> = pairs.map(|(now, then)| now.since(then)).collect();
            if changes.iter().all(&reached) {
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "the ranks stopped at {changes:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
        (0..self.members).for_each(|rank| self.send(rank, &Request::Abort));
        let replies = self.receive(self.members);
        assert!(replies.iter().all(Result::is_err), "nothing hung: {replies:?}");
    }

    fn send(&self, rank: usize, request: &Request) {
        let line = serde_json::to_string(request).expect("a request is JSON");
        writeln!(&self.sockets[rank], "{line}").expect("the rank is running");
    }

    #[track_caller]
    fn receive(&mut self, count: usize) -> Vec<Reply> {
        let mut replies = std::collections::BTreeMap::new();
        while replies.len() < count {
            let (rank, reply) = match self.replies.recv_timeout(TIMEOUT) {
                Ok((rank, Some(reply))) => (rank, reply),
                Ok((rank, None)) => panic!("rank {rank} exited"),
                Err(_) => panic!("a rank is stuck; the others replied {replies:?}"),
            };
            if reply.is_err() {
                (0..self.members).for_each(|rank| self.send(rank, &Request::Abort));
            }
            replies.insert(rank, reply);
        }
        replies.into_values().collect()
    }
}

fn accept(listener: &UnixListener, parent: &mut Child) -> UnixStream {
    listener.set_nonblocking(true).expect("a socket");
    loop {
        if let Ok((socket, _)) = listener.accept() {
            return socket;
        }
        assert_eq!(parent.try_wait().expect("a child"), None, "gpu-rank did not start");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
fn values<T: DeserializeOwned>(replies: Vec<Reply>) -> Vec<T> {
    assert!(replies.iter().all(Result::is_ok), "{replies:#?}");
    let values = replies.into_iter().flatten().collect();
    serde_json::from_value(values).expect("replies of the request's type")
}

impl Drop for Ranks {
    fn drop(&mut self) {
        for socket in &self.sockets {
            let _ = socket.shutdown(Shutdown::Write);
        }
        let _ = self.parent.wait();
    }
}
