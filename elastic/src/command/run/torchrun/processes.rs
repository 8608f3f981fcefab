//! The script's processes on one node, with torchrun's environment and log files.

use std::{
    env, fs, io,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use actors::worker::{AGENT_FD, LIFELINE_FD};
use nix::{
    libc,
    sched::{CpuSet, sched_setaffinity},
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};
use startup::python;

use super::{
    TorchrunArgs,
    failure::{ERROR_FILE, Failure},
    output::{Console, Output, host_name, substitute},
    supervisor::{ARGUMENTS, Launch},
};
use crate::{command::run::script::CONSOLE, launch::gpus::VISIBLE_DEVICES};

const HIP_DEVICES: &str = "HIP_VISIBLE_DEVICES";

/// What torchrun's processes do under `--run-path`.
const RUN_PATH: &str = "\
import runpy, sys
sys.path = [folder for folder in sys.path if folder]
from torch.distributed.elastic.multiprocessing.errors import record
del sys.argv[0]
record(runpy.run_path)(sys.argv[0], run_name='__main__')";

/// What a node tells the others before the script starts.
#[derive(Serialize, Deserialize)]
pub(super) struct Peer {
    /// Nodes are ranked by `--node-rank`, and then by their rank in the mesh.
    pub(super) order: (u32, usize),
    pub(super) processes: u32,
    pub(super) role: String,
    pub(super) host: String,
    pub(super) intent: Intent,
}

/// Whether a node wants to start the script. The maximum over all nodes decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Intent {
    /// The last call for further nodes is still open.
    Wait,
    Start,
    /// This node leaves, or the job has failed.
    End,
}

/// The membership of one start.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) peers: &'a [Peer],
    /// This node, in `peers`.
    pub(super) index: usize,
    /// For the TCPStore of rank 0.
    pub(super) port: u16,
    pub(super) restarts: u32,
}

struct Rank {
    number: u32,
    child: Child,
    error_file: Option<PathBuf>,
}

pub(super) struct Processes {
    /// Leads the process group, and kills it when its stdin closes. So not even SIGKILL of the
    /// supervisor leaves a rank or a data loader behind.
    guard: Child,
    ranks: Vec<Rank>,
    tees: Vec<JoinHandle<()>>,
}

impl Processes {
    pub(super) fn start(launch: &Launch, console: &Console, attempt: &Attempt) -> io::Result<Self> {
        let args = &launch.args;
        let Attempt { peers, index, port, restarts } = *attempt;
        // The guard inherits the supervisor's ignored signals.
        let mut guard = Command::new("/bin/sh");
        let script = "trap '' TERM; read line; kill -9 0";
        guard.args(["-c", script]).stdin(Stdio::piped()).process_group(0);
        let mut processes = Self { guard: guard.spawn()?, ranks: Vec::new(), tees: Vec::new() };
        let count = |peers: &[Peer]| peers.iter().map(|peer| peer.processes).sum::<u32>();
        let count_in_role = |peers: &[Peer]| -> u32 {
            peers.iter().filter(|peer| peer.role == args.role).map(|peer| peer.processes).sum()
        };
        for local in 0..args.nproc_per_node {
            let rank = count(&peers[..index]) + local;
            let output = Output::new(args, restarts, local, rank)?;
            let error_file = output.error_file();
            // Remove a stale error file: a membership change reuses the attempt's folder.
            let _ = error_file.as_ref().map(fs::remove_file);
            let numbers = [
                ("RANK", rank),
                ("WORLD_SIZE", count(peers)),
                ("LOCAL_RANK", if args.virtual_local_rank { 0 } else { local }),
                ("LOCAL_WORLD_SIZE", args.nproc_per_node),
                ("GROUP_RANK", index as u32),
                ("GROUP_WORLD_SIZE", peers.len() as u32),
                ("ROLE_RANK", count_in_role(&peers[..index]) + local),
                ("ROLE_WORLD_SIZE", count_in_role(peers)),
                ("MASTER_PORT", port.into()),
                ("TORCHELASTIC_RESTART_COUNT", restarts),
                ("TORCHELASTIC_MAX_RESTARTS", args.max_restarts),
            ];
            let mut command = command(args, local, launch.cpus.get(local as usize))?;
            command
                .envs(numbers.map(|(name, number)| (name, number.to_string())))
                .env("MASTER_ADDR", &peers[0].host)
                .env(ERROR_FILE, error_file.clone().unwrap_or_default())
                .stdout(output.stream(1, console, &mut processes.tees)?)
                .stderr(output.stream(2, console, &mut processes.tees)?)
                .process_group(processes.guard.id().cast_signed());
            let child = command.spawn().map_err(|error| {
                let program = command.get_program().display();
                io::Error::other(format!("cannot start {program}: {error}"))
            })?;
            processes.ranks.push(Rank { number: rank, child, error_file });
        }
        Ok(processes)
    }

    /// Whether all ranks have exited with code 0. The error is the rank that failed first.
    pub(super) fn have_succeeded(&mut self) -> Result<bool, Failure> {
        let (mut all, mut failures) = (true, Vec::new());
        for Rank { number, child, error_file } in &mut self.ranks {
            match child.try_wait() {
                Ok(Some(status)) if status.success() => {}
                Ok(Some(status)) => {
                    failures.push(Failure::read(*number, status, error_file.as_deref()))
                }
                _ => all = false,
            }
        }
        // A rank that was killed has no error file, and is the likelier cause.
        failures.into_iter().min_by_key(|failure| failure.recorded).map_or(Ok(all), Err)
    }

    /// Prints torchrun's event for each process, under `--event-log-handler console`.
    pub(super) fn log_events(&mut self, args: &TorchrunArgs, console: &Console, starts: bool) {
        if args.event_log_handler.as_deref() != Some("console") {
            return;
        }
        for Rank { number, child, .. } in &mut self.ranks {
            let state = match child.try_wait() {
                _ if starts => "START",
                Ok(Some(status)) if status.success() => "SUCCEEDED",
                Ok(Some(_)) => "FAILED",
                _ => "TERMINATED",
            };
            let event = serde_json::json!({
                "name": format!("torchelastic.worker.status.{state}"),
                "source": "WORKER",
                "metadata": {
                    "run_id": args.rdzv_id, "global_rank": number, "role": args.role,
                    "worker_id": child.id().to_string(), "hostname": host_name(), "state": state,
                },
            });
            console.say(&event.to_string());
        }
    }

    /// The whole group gets `grace` to exit: a rank may be a shell whose child is still saving.
    pub(super) fn stop(mut self, signal: Signal, grace: Duration, on_poll: impl Fn()) {
        self.signal(signal);
        wait_until(grace, || {
            on_poll();
            let exited = |rank: &mut Rank| !matches!(rank.child.try_wait(), Ok(None));
            self.ranks.iter_mut().all(exited) && !has_members(self.guard.id())
        });
    }

    fn signal(&self, signal: Signal) {
        let _ = killpg(Pid::from_raw(self.guard.id().cast_signed()), signal);
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        for child in self.ranks.iter_mut().map(|rank| &mut rank.child).chain([&mut self.guard]) {
            // Kill each child too, because it may have left the process group.
            let _ = (child.kill(), child.wait());
        }
        wait_until(Duration::from_secs(1), || self.tees.iter().all(JoinHandle::is_finished));
    }
}

/// Whether a process group has a live process besides its leader.
fn has_members(group: u32) -> bool {
    let group = group.to_string();
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|process| {
        let is_process = process
            .file_name()
            .to_str()
            .is_some_and(|name| name != group && name.parse::<u32>().is_ok());
        let stat = is_process.then(|| fs::read(process.path().join("stat")).ok()).flatten();
        let stat = String::from_utf8_lossy(stat.as_deref().unwrap_or_default());
        // After the name come the state (Z and X mean dead), the parent and the group.
        let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        !matches!(fields.next(), Some("Z" | "X")) && fields.nth(1) == Some(&group)
    })
}

fn wait_until(timeout: Duration, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() && began.elapsed() < timeout {
        let pause = began.elapsed() / 10;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
}

/// The part of a process's command that does not depend on the membership.
fn command(args: &TorchrunArgs, local: u32, cpus: Option<&Vec<usize>>) -> io::Result<Command> {
    let values = [("local_rank", local.to_string())];
    let mut words = args.command.iter().map(|word| substitute(word, &values));
    let mut command;
    if args.run_path {
        command = Command::new(python());
        command.args(["-u", "-c", RUN_PATH]);
    } else if args.no_python {
        command = Command::new(words.next().unwrap_or_default());
    } else {
        command = Command::new(env::var_os("PYTHON_EXEC").unwrap_or_else(python));
        command.arg("-u").args(args.module.then_some("-m"));
    }
    command.args(words);
    for private in [AGENT_FD, LIFELINE_FD, CONSOLE, ARGUMENTS, "ELASTIC_TOKEN"] {
        command.env_remove(private);
    }
    let threads = (args.nproc_per_node > 1).then_some("OMP_NUM_THREADS");
    let defaults = threads.into_iter().chain(["TORCH_NCCL_ASYNC_ERROR_HANDLING"]);
    command
        .envs(defaults.filter(|name| env::var_os(name).is_none()).map(|name| (name, "1")))
        .env("ROLE_NAME", &args.role)
        .env("TORCHELASTIC_RUN_ID", &args.rdzv_id)
        .env("TORCHELASTIC_SIGNALS_TO_HANDLE", &args.signals_to_handle)
        // Rank 0 hosts the TCPStore.
        .env("TORCHELASTIC_USE_AGENT_STORE", "False");
    if args.virtual_local_rank {
        let is_hip = env::var_os(HIP_DEVICES).is_some_and(|list| !list.is_empty());
        let variable = if is_hip { HIP_DEVICES } else { VISIBLE_DEVICES };
        let gpu = match env::var(variable) {
            Ok(list) => list.split(',').nth(local as usize).map(|gpu| gpu.trim().to_owned()),
            Err(_) => Some(local.to_string()),
        };
        let gpu =
            gpu.ok_or_else(|| io::Error::other(format!("{variable} has no GPU number {local}")))?;
        command.env(variable, &gpu).env(VISIBLE_DEVICES, &gpu);
    }
    let mut affinity = None;
    for cpu in cpus.into_iter().flatten() {
        affinity.get_or_insert_with(CpuSet::new).set(*cpu)?;
    }
    // SAFETY: both calls are async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            Signal::iterator().for_each(|signal| _ = libc::signal(signal as i32, libc::SIG_DFL));
            if let Some(cpus) = &affinity {
                sched_setaffinity(Pid::from_raw(0), cpus)?;
            }
            Ok(())
        });
    }
    Ok(command)
}
