//! Spot machines that run the tutorial's job. The fleet restarts nodes in place of the tutorial's
//! `elastic run --restart`, and replaces machines in place of its autoscaling group.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use actors::breakpoint;
use chaos::{History, Place, Process, proxy::Wires};
use chaos_tests::harness::{self, dataset, elastic_behind};
use gpu_tests::real_nccl::Nccl;
use nix::sys::signal::Signal;

use super::scenario::{Job, MIN_NODES, NOTICE, Trainer};
use crate::support::python_environment;

/// The machines of a run, replacements included.
const MAX_MACHINES: usize = 12;
/// The null runtime has eight GPUs, which the running machines share.
const GPUS: usize = 8;

/// The fleet starts no node again after these exit codes.
const FINAL_CODES: [i32; 5] = [0, 2, 3, 77, 130];
const REPLACE_MACHINE: i32 = 77;
/// With `RESTART_DELAY`, a short stand-in for the restart limit and the backoff of `--restart`.
const MAX_STARTS: u32 = 3;
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// `NULL_CUDA_TIME`: the smallest kernel takes 2 ms.
const KERNEL_TIME: &str = "1000";

/// They select the only kernels of NCCL that the null runtime models.
const KERNEL_LIMITS: [&str; 3] = ["NCCL_ALGO", "NCCL_PROTO", "NCCL_P2P_LL_THRESHOLD"];

/// What is between the machines.
#[derive(Clone, Copy, Debug)]
pub(super) enum Network {
    /// No link can go down, but no privileges are needed.
    Loopback,
    Namespaces,
}

/// Dropping it ends every process. Its folder stays if the test fails.
pub(super) struct Fleet {
    // Dropped first, because its processes use the network and NCCL's folder.
    nodes: harness::Fleet,
    pub(super) job: Job,
    pub(super) nccl: Nccl,
    /// The node and the code of each exit that no signal of the test forced.
    pub(super) exits: Vec<(String, i32)>,
    machines: Vec<Machine>,
    places: Vec<Place>,
    environment: Vec<(&'static str, String)>,
    wires: Option<Wires>,
}

/// Its index in the fleet is also that of its place in the network.
struct Machine {
    gpus: Range<usize>,
    state: State,
    starts: u32,
    /// The deadline of its preemption notice.
    taken_at: Option<Instant>,
}

enum State {
    StartsAt(Instant),
    Running,
    Ended,
}

impl Fleet {
    /// The first machines start with the first [`Self::wait`].
    pub(super) fn new(job: Job, network: Network) -> Self {
        eprintln!("{job:?}");
        let nodes = harness::Fleet::new("spot").with_dump_folder("run");
        let nccl = Nccl::default();
        let mut environment = nccl.environment(job.gpus_per_node);
        // The tutorial sets none of NCCL's variables.
        environment.retain(|(name, _)| !name.starts_with("NCCL_") || KERNEL_LIMITS.contains(name));
        environment.extend(python_environment(&nodes.path("site")));
        environment.push(("NULL_CUDA_GPU", "A100".into()));
        environment.push(("NULL_CUDA_TIME", KERNEL_TIME.into()));
        environment.push(("REAL_NCCL_CLOUD", job.cloud.into()));
        let wires = match network {
            Network::Loopback => None,
            Network::Namespaces => {
                Some(Wires::start(MAX_MACHINES).expect("root and network namespaces"))
            }
        };
        let mut fleet = Self {
            job,
            nccl,
            exits: Vec::new(),
            machines: Vec::new(),
            places: wires.as_ref().map_or_else(loopback_places, Wires::places),
            environment,
            wires,
            nodes,
        };
        fs::create_dir(fleet.nodes.cluster().folder()).expect("a folder");
        for _ in 0..job.nodes {
            fleet.add_machine();
        }
        fleet
    }

    /// Rents another machine, with GPUs that no running one has.
    pub(super) fn add_machine(&mut self) {
        assert!(self.machines.len() < MAX_MACHINES, "too many machines were replaced");
        let taken: Vec<_> = self.live().into_iter().map(|node| self.gpus(node).start).collect();
        let mut firsts = (0..GPUS).step_by(self.job.gpus_per_node);
        let first = firsts.find(|first| !taken.contains(first)).expect("free GPUs");
        let gpus = first..first + self.job.gpus_per_node;
        gpus.clone().for_each(|gpu| self.nccl.repair(gpu));
        fs::create_dir_all(self.breakpoints(self.machines.len())).expect("a folder");
        let state = State::StartsAt(Instant::now());
        self.machines.push(Machine { gpus, state, starts: 0, taken_at: None });
    }

    /// The machines that run, or are about to.
    pub(super) fn live(&self) -> Vec<usize> {
        let is_live = |node: &usize| {
            matches!(self.machines[*node].state, State::StartsAt(_) | State::Running)
        };
        (0..self.machines.len()).filter(is_live).collect()
    }

    pub(super) fn gpus(&self, node: usize) -> Range<usize> {
        self.machines[node].gpus.clone()
    }

    /// The folder of a node's breakpoints.
    pub(super) fn breakpoints(&self, node: usize) -> PathBuf {
        self.nodes.path("breakpoints").join(name(node))
    }

    pub(super) fn workers(&self, node: usize) -> Vec<Process> {
        self.nodes.cluster().workers(&name(node))
    }

    /// Sends a signal to a node's agent and workers.
    pub(super) fn signal(&self, node: usize, signal: Signal) {
        let workers = self.workers(node);
        for process in self.nodes.agent(&name(node)).into_iter().chain(workers) {
            // It may have exited since.
            let _ = process.signal(signal);
        }
    }

    /// Takes a machine away for good. Its link is down before `signal` can reset a connection.
    pub(super) fn vanish(&mut self, node: usize, signal: Signal) {
        self.signal(node, Signal::SIGSTOP);
        match &self.wires {
            Some(wires) => wires.plug(&[node], false),
            None => assert_eq!(signal, Signal::SIGSTOP, "loopback would deliver the reset"),
        }
        self.signal(node, signal);
        self.machines[node].state = State::Ended;
    }

    /// Gives a machine a preemption notice. If it still runs at the deadline, it vanishes.
    pub(super) fn preempt(&mut self, node: usize) {
        let file = self.notice_file(node);
        let draft = file.with_extension("draft");
        fs::write(&draft, NOTICE.as_secs().to_string()).expect("a notice");
        fs::rename(draft, file).expect("a notice");
        self.machines[node].taken_at = Some(Instant::now() + NOTICE);
    }

    fn notice_file(&self, node: usize) -> PathBuf {
        self.nodes.path(&format!("notice-{}", name(node)))
    }

    /// The newest step that any rank has applied.
    pub(super) fn step(&self) -> u64 {
        self.nodes.cluster().step()
    }

    pub(super) fn history(&self) -> History {
        self.nodes.history()
    }

    /// Keeps the machines running until `seen` gives something, for at most `limit`.
    pub(super) fn wait<T>(
        &mut self,
        limit: Duration,
        mut seen: impl FnMut(&Self) -> Option<T>,
    ) -> Option<T> {
        let began = Instant::now();
        loop {
            (0..self.machines.len()).for_each(|node| self.tend(node));
            let polled = Instant::now();
            let found = seen(self);
            if found.is_some() || began.elapsed() >= limit {
                return found;
            }
            // A poll that reads whole logs must leave the CPUs to the job.
            let pause = polled.elapsed() * 100;
            thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(500)));
        }
    }

    pub(super) fn sleep(&mut self, duration: Duration) {
        self.wait(duration, |_| None::<()>);
    }

    fn tend(&mut self, node: usize) {
        match self.machines[node].state {
            State::StartsAt(at) if at <= Instant::now() => {
                let mut command = self.command(node);
                self.nodes.spawn(&name(node), &mut command);
                self.machines[node].state = State::Running;
                self.machines[node].starts += 1;
            }
            State::Running => {
                if let Some(status) = self.nodes.exit_status(&name(node)) {
                    self.on_exit(node, status.code().unwrap_or(-1));
                }
            }
            _ => {}
        }
        let is_due = self.machines[node].taken_at.is_some_and(|at| at <= Instant::now());
        if is_due && self.live().contains(&node) {
            eprintln!("  {} is taken before it has left", name(node));
            self.vanish(node, Signal::SIGSTOP);
        }
    }

    fn on_exit(&mut self, node: usize, code: i32) {
        eprintln!("  {} exits with {code}", name(node));
        self.exits.push((name(node), code));
        let machine = &mut self.machines[node];
        let gives_up = !FINAL_CODES.contains(&code) && machine.starts == MAX_STARTS;
        if machine.taken_at.is_some() {
            machine.state = State::Ended;
        } else if code == REPLACE_MACHINE || gives_up {
            machine.state = State::Ended;
            self.add_machine();
        } else if FINAL_CODES.contains(&code) {
            machine.state = State::Ended;
        } else {
            machine.state = State::StartsAt(Instant::now() + RESTART_DELAY);
        }
    }

    fn command(&self, node: usize) -> Command {
        let mut command = elastic_behind(&self.places[node].prefix);
        let known = &self.places[..self.machines.len()];
        let gpus: Vec<_> = self.gpus(node).map(|gpu| gpu.to_string()).collect();
        command
            .args(["run", "--node-id", &name(node)])
            .args(Place::arguments(known, node))
            .arg(format!("--elastic.preemption_notice=file:{}", self.notice_file(node).display()))
            .args(arguments(&self.job, self.nodes.cluster().folder()))
            .envs(self.environment.iter().cloned())
            .env("CUDA_VISIBLE_DEVICES", gpus.join(","))
            .env("ELASTIC_TOKEN", "a-token-for-this-test-only")
            .env("ELASTIC_MACHINE_ID", name(node))
            .env(breakpoint::VARIABLE, self.breakpoints(node))
            .process_group(0);
        self.nodes.cluster().adopt(&mut command);
        command
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if thread::panicking() {
            let _ = fs::write(self.nodes.path("nccl.log"), self.nccl.log());
            eprintln!("run.log:\n  {}", self.nodes.cluster().last_output(30));
        }
    }
}

pub(super) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn loopback_places() -> Vec<Place> {
    let place = |_| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, chaos_tests::ports::reserve()));
        Place { prefix: Vec::new(), listen: address, advertise: None, tensor_port: 0 }
    };
    (0..MAX_MACHINES).map(place).collect()
}

/// The job of examples/pretrain-8b-spot.toml, with a tiny model, a folder for the bucket, and
/// frequent saves.
fn arguments(job: &Job, folder: &Path) -> Vec<String> {
    const COMMON: &str = "training.local_batch_size=1 training.steps=1000000 \
        training.mixed_precision_reduce=bfloat16 parallelism.sharding=auto checkpoint.interval=3 \
        elastic.device=cuda elastic.max_nodes=8";
    const ENGINE: &str = "model.dim=64 model.n_layers=1 model.n_heads=2 model.n_kv_heads=2 \
        model.hidden_dim=64 training.seq_len=16 training.mixed_precision_param=bfloat16";
    // What the kernels of one micro-batch take with `KERNEL_TIME`.
    let micro_batch = match job.trainer {
        Trainer::Engine => Duration::from_millis(150),
        Trainer::ShardedScript => Duration::from_millis(80),
    };
    let per_rank = job.step.div_duration_f64(micro_batch) as usize;
    // Three and four nodes both divide it evenly.
    let batch = per_rank.next_multiple_of(4) * MIN_NODES * job.gpus_per_node;
    let flag = |key: &str| format!("--{key}");
    let mut arguments: Vec<_> = COMMON.split_whitespace().map(flag).collect();
    arguments.extend([
        format!("--job.dump_folder={}", folder.display()),
        format!("--training.global_batch_size={batch}"),
        format!("--elastic.min_nodes={MIN_NODES}"),
        format!("--elastic.nproc_per_node={}", job.gpus_per_node),
    ]);
    match job.trainer {
        Trainer::Engine => {
            arguments.extend(ENGINE.split_whitespace().map(flag));
            arguments.push(format!("--training.dataset_path={}", dataset().display()));
        }
        Trainer::ShardedScript => {
            arguments.push(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gpu/spot/script.py").into());
        }
    }
    arguments
}
