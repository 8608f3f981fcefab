//! The script's processes on one node, with torchrun's environment and log files.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    os::{fd::FromRawFd, unix::process::CommandExt},
    path::Path,
    process::{Child, Command, Stdio},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use actors::worker::{AGENT_FD, LIFELINE_FD};
use config::python;
use nix::{
    libc,
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};

use super::{TorchrunArgs, supervisor::ARGUMENTS};
use crate::{command::run::script::CONSOLE, launch::gpus::VISIBLE_DEVICES};

/// Time between the signal to stop and SIGKILL, as in torchrun.
pub(super) const GRACE: Duration = Duration::from_secs(30);

/// A longer line is printed in parts.
const MAX_LINE: u64 = 1 << 16;

/// What a node tells the others before the script starts.
#[derive(Serialize, Deserialize)]
pub(super) struct Peer {
    pub(super) order: (u32, usize),
    pub(super) processes: u32,
    pub(super) role: String,
    pub(super) host: String,
    /// A free port, for the TCPStore of rank 0.
    pub(super) port: u16,
}

/// The agent's output streams.
pub(super) struct Console {
    stdout: File,
    pub(super) stderr: File,
}

impl Console {
    /// Also keeps the script from inheriting the descriptors that came from the agent.
    pub(super) fn inherit() -> Option<Self> {
        let lists = [CONSOLE, AGENT_FD, LIFELINE_FD].map(|name| env::var(name).unwrap_or_default());
        let fds: Vec<i32> = lists.join(",").split(',').filter_map(|fd| fd.parse().ok()).collect();
        let [stdout, stderr, _, _] = fds[..] else { return None };
        // SAFETY: the agent opened the first two for this process, and nothing else owns them.
        unsafe {
            fds.iter().for_each(|fd| _ = libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC));
            Some(Self { stdout: File::from_raw_fd(stdout), stderr: File::from_raw_fd(stderr) })
        }
    }
}

pub(super) struct Processes {
    /// Leads the process group, and kills it when its stdin closes. So not even SIGKILL of the
    /// supervisor leaves a rank or a data loader behind.
    guard: Child,
    ranks: Vec<(u32, Child)>,
    tees: Vec<JoinHandle<()>>,
}

impl Processes {
    /// Starts the processes of `peers[index]`.
    pub(super) fn start(
        args: &TorchrunArgs,
        console: &Console,
        peers: &[Peer],
        index: usize,
        restarts: u32,
    ) -> io::Result<Self> {
        // It inherits the supervisor's ignored signals.
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", "read line; kill -9 0"]).stdin(Stdio::piped()).process_group(0);
        let mut processes = Self { guard: guard.spawn()?, ranks: Vec::new(), tees: Vec::new() };
        let count = |peers: &[Peer], any_role: bool| -> u32 {
            let peers = peers.iter().filter(|peer| any_role || peer.role == args.role);
            peers.map(|peer| peer.processes).sum()
        };
        for local in 0..args.nproc_per_node {
            let logs = args.log_dir.clone().unwrap_or_default();
            let logs = logs.join(format!("attempt_{restarts}/{local}"));
            fs::create_dir_all(&logs).map_err(|error| {
                io::Error::other(format!("cannot create {}: {error}", logs.display()))
            })?;
            let rank = count(&peers[..index], true) + local;
            let numbers = [
                ("RANK", rank),
                ("WORLD_SIZE", count(peers, true)),
                ("LOCAL_RANK", if args.virtual_local_rank { 0 } else { local }),
                ("LOCAL_WORLD_SIZE", args.nproc_per_node),
                ("GROUP_RANK", index as u32),
                ("GROUP_WORLD_SIZE", peers.len() as u32),
                ("ROLE_RANK", count(&peers[..index], false) + local),
                ("ROLE_WORLD_SIZE", count(peers, false)),
                ("MASTER_PORT", peers[0].port.into()),
                ("TORCHELASTIC_RESTART_COUNT", restarts),
                ("TORCHELASTIC_MAX_RESTARTS", args.max_restarts),
            ];
            let mut command = command(args, local)?;
            command
                .envs(numbers.map(|(name, number)| (name, number.to_string())))
                .env("MASTER_ADDR", &peers[0].host)
                .env("TORCHELASTIC_ERROR_FILE", logs.join("error.json"))
                .stdout(processes.output(args, local, 1, &logs, &console.stdout)?)
                .stderr(processes.output(args, local, 2, &logs, &console.stderr)?)
                .process_group(processes.guard.id().cast_signed());
            let child = command.spawn().map_err(|error| {
                let program = command.get_program().display();
                io::Error::other(format!("cannot start {program}: {error}"))
            })?;
            processes.ranks.push((rank, child));
        }
        Ok(processes)
    }

    /// Where stdout (1) or stderr (2) of a process goes.
    fn output(
        &mut self,
        args: &TorchrunArgs,
        local: u32,
        stream: u8,
        logs: &Path,
        console: &File,
    ) -> io::Result<Stdio> {
        let shown = args.local_ranks_filter.is_empty() || args.local_ranks_filter.contains(&local);
        let (tee, mut console) = (args.tee.contains(local, stream), console.try_clone()?);
        if !tee && !args.redirects.contains(local, stream) {
            return Ok(if shown { console.into() } else { Stdio::null() });
        }
        let path = logs.join(if stream == 1 { "stdout.log" } else { "stderr.log" });
        let mut file = File::options().create(true).append(true).open(path)?;
        if !(tee && shown) {
            return Ok(file.into());
        }
        let (reader, writer) = io::pipe()?;
        let mut line = format!("[{}{local}]:", args.role).into_bytes();
        let (prefix, mut reader) = (line.len(), BufReader::new(reader));
        self.tees.push(std::thread::Builder::new().name("tee".into()).spawn(move || {
            while let Ok(1..) = (&mut reader).take(MAX_LINE).read_until(b'\n', &mut line) {
                // A full disk or a closed terminal must not stop the script.
                let _ = (file.write_all(&line[prefix..]), console.write_all(&line));
                line.truncate(prefix);
            }
        })?);
        Ok(writer.into())
    }

    /// Whether all have exited with code 0. The error describes one that failed.
    pub(super) fn have_succeeded(&mut self) -> Result<bool, String> {
        let mut all = true;
        for (rank, child) in &mut self.ranks {
            match child.try_wait().map_err(|error| error.to_string())? {
                Some(status) if status.success() => {}
                Some(status) => return Err(format!("rank {rank} ended with {status}")),
                None => all = false,
            }
        }
        Ok(all)
    }

    pub(super) fn stop(mut self, signal: Signal) {
        self.signal(signal);
        wait_until(GRACE, || {
            self.ranks.iter_mut().all(|(_, child)| !matches!(child.try_wait(), Ok(None)))
        });
    }

    fn signal(&self, signal: Signal) {
        let _ = killpg(Pid::from_raw(self.guard.id().cast_signed()), signal);
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        for child in self.ranks.iter_mut().map(|(_, child)| child).chain([&mut self.guard]) {
            // It may have left the group.
            let _ = (child.kill(), child.wait());
        }
        wait_until(Duration::from_secs(1), || self.tees.iter().all(JoinHandle::is_finished));
    }
}

fn wait_until(timeout: Duration, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !done() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The part of a process's command that does not depend on the membership.
fn command(args: &TorchrunArgs, local: u32) -> io::Result<Command> {
    let mut command;
    if args.no_python {
        command = Command::new(&args.command[0]);
        command.args(&args.command[1..]);
    } else {
        command = Command::new(env::var_os("PYTHON_EXEC").unwrap_or_else(python));
        command.arg("-u").args(args.module.then_some("-m")).args(&args.command);
    }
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
        let gpu = match env::var(VISIBLE_DEVICES) {
            Ok(list) => list.split(',').nth(local as usize).map(|gpu| gpu.trim().to_owned()),
            Err(_) => Some(local.to_string()),
        };
        let missing = || io::Error::other(format!("{VISIBLE_DEVICES} has no GPU number {local}"));
        command.env(VISIBLE_DEVICES, gpu.ok_or_else(missing)?);
    }
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            Signal::iterator().for_each(|signal| _ = libc::signal(signal as i32, libc::SIG_DFL));
            Ok(())
        });
    }
    Ok(command)
}
