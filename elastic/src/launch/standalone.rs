//! `elastic run --standalone N`: N nodes on this machine. The launcher is not a
//! node: it starts the agents, starts those again that die, and sees all of them
//! to their end. Its end ends all.

use std::{
    fs,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use actors::unstable::admin;
use anyhow::{Context, Result, anyhow};
use common::error::describe;
use common::process::die_with_launcher;
use config::Config;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, pidfd_open},
};

use super::{
    STANDALONE, STANDALONE_CUDA,
    gpus::VISIBLE_DEVICES,
    supervisor::{self, Report},
    voices::Voices,
};
use crate::{
    cli::RunArgs,
    command::{
        ExitError, FOUNDER, Status, explosion, fail, has_notice, join_line, leave_result,
        leave_weights, start_anew, time_to_finish, uncreatable,
    },
    console,
    exit::Exit,
};

/// Between two looks, while all nodes run, for a signal that came before the wait that it
/// should have ended; and for a node that is to start.
const LOOKS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(10));
/// A node that ended well waits this long for the others to do so too.
const OTHERS: Duration = Duration::from_secs(20);
/// A life shorter than this doubles the pause before the next one.
const SHORT_LIFE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

struct Node {
    name: String,
    child: Option<Child>,
    voice: Option<JoinHandle<()>>,
    starts: u32,
    born: Instant,
    short_lives: u32,
    start_at: Instant,
    ended: Option<Exit>,
}

struct Group<'a> {
    args: &'a RunArgs,
    config: &'a Config,
    folder: PathBuf,
    token: String,
    launch_id: String,
    voices: Voices,
    nodes: Vec<Node>,
    /// The GPUs of each node; empty on the CPU.
    gpus: Vec<String>,
    /// Added to [`OTHERS`] once the job has finished.
    time_to_finish: Duration,
}

/// Runs a group of nodes to its end.
pub(crate) fn standalone(
    args: &RunArgs,
    config: &Config,
    nodes: u32,
    gpus: Vec<String>,
) -> Result<Exit, ExitError> {
    let folder = PathBuf::from(&config.job.dump_folder);
    fs::create_dir_all(&folder).map_err(|error| uncreatable(&folder, &error))?;
    let _lock = lock(&folder)?;
    if args.fresh {
        start_anew(config)?;
    }
    supervisor::report(Report::StartedFresh);
    let token = token(args, &folder).map_err(ExitError::failed)?;
    super::interrupts::listen().map_err(ExitError::failed)?;
    let now = Instant::now();
    let node = |number: u32| Node {
        name: format!("n{number}"),
        child: None,
        voice: None,
        starts: 0,
        born: now,
        short_lives: 0,
        start_at: now,
        ended: None,
    };
    let (voices, nodes) = (Voices::default(), (1..=nodes).map(node).collect());
    let mut group = Group {
        args,
        config,
        folder,
        token,
        launch_id: supervisor::launch_id(),
        voices,
        nodes,
        gpus,
        time_to_finish: time_to_finish(config),
    };
    let exit = group.run();
    for node in &mut group.nodes {
        node.kill();
    }
    if exit == Exit::DoNotRequeue && explosion::has_finished_exploded(config) {
        let _ = leave_weights(config);
    }
    Ok(if exit == Exit::Finished { leave_result(config, config.checkpoint.enable) } else { exit })
}

impl Group<'_> {
    fn run(&mut self) -> Exit {
        let mut first_end: Option<Instant> = None;
        let mut interrupts = 0;
        loop {
            for index in 0..self.nodes.len() {
                if let Err(why) = self.tend(index) {
                    return fail(Exit::Failed, &describe(why));
                }
            }
            // It refuses the command line, which is everybody's.
            if self.nodes.iter().any(Node::is_refused) {
                return Exit::Usage;
            }
            let ends: Vec<Exit> = self.nodes.iter().filter_map(|node| node.ended).collect();
            if ends.len() == self.nodes.len() {
                return worst(&ends);
            }
            // A node that was drained is no reason to hurry the others.
            if ends.iter().any(|end| *end != Exit::Left) {
                let since = *first_end.get_or_insert_with(Instant::now);
                let has_finished = ends.contains(&Exit::Finished);
                if since.elapsed() > OTHERS + self.time_to_finish * u32::from(has_finished) {
                    return worst(&ends);
                }
            }
            let seen = super::interrupts::count();
            if seen > interrupts {
                interrupts = seen;
                match seen {
                    1 => self.stop_job(),
                    _ => return Exit::Interrupted,
                }
            }
            self.rest();
        }
    }

    /// Sleeps until there may be something to do: at once when a node ends.
    fn rest(&self) {
        let children: Vec<_> = self.nodes.iter().filter_map(|node| node.child.as_ref()).collect();
        let ends =
            children.iter().map(|child| pidfd_open(Pid::from_child(child), PidfdFlags::empty()));
        let ends: Vec<_> = ends.filter_map(Result::ok).collect();
        let all_run = self.nodes.iter().all(|node| node.child.is_some() || node.ended.is_some());
        let look = if all_run && ends.len() == children.len() { LOOKS.0 } else { LOOKS.1 };
        let look = Timespec { tv_sec: 0, tv_nsec: look.as_nanos() as i64 };
        let mut set: Vec<_> = ends.iter().map(|end| PollFd::new(end, PollFlags::IN)).collect();
        // It fails when a signal comes, which is a reason to look as well.
        let _ = poll(&mut set, Some(&look));
    }

    /// Starts a node that is due, and takes note of one that ended.
    fn tend(&mut self, index: usize) -> Result<()> {
        let waits_for_founder = |group: &Self| index > 0 && group.address(0).is_none();
        let due = self.nodes[index].child.is_none() && !waits_for_founder(self);
        let node = &mut self.nodes[index];
        if node.ended.is_some() {
            return Ok(());
        }
        match &mut node.child {
            None if Instant::now() >= node.start_at && due => {
                let command = self.command(index);
                let node = &mut self.nodes[index];
                node.start(command, &self.voices)
            }
            None => Ok(()),
            Some(child) => {
                if let Ok(Some(status)) = child.try_wait() {
                    node.exited(status);
                }
                Ok(())
            }
        }
    }

    fn command(&self, index: usize) -> Command {
        let args = self.args;
        // This very program, even if its file was replaced meanwhile.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("elastic");
        command.arg("run").env(STANDALONE, "1");
        if let Some(gpus) = self.gpus.get(index) {
            command.env(STANDALONE_CUDA, "1").env(VISIBLE_DEVICES, gpus);
        }
        if let Some(config) = &args.config {
            command.arg(config);
        }
        let name = &self.nodes[index].name;
        command.args(["--node-id", name, "--listen", "127.0.0.1:0"]);
        command.env(super::STANDALONE_NODES, self.nodes.len().to_string());
        command.env(super::STANDALONE_FLAGS, serde_json::json!(console::flags()).to_string());
        if index == 0 && self.nodes[0].starts == 0 {
            command.env(super::STANDALONE_OPENS, "1");
        }
        command.env(join_line::LAUNCHER_COMMAND, join_line::resuming());
        command.env(super::LAUNCH_ID, &self.launch_id);
        // Other users can read the arguments of a process.
        command.env("ELASTIC_TOKEN", &self.token);
        if args.token.is_none() {
            command.env(join_line::GENERATED_TOKEN, "1");
        }
        let mut join: Vec<String> = Vec::new();
        if index == 0 {
            // Whatever runs of this job runs under this launcher.
            command.env(FOUNDER, "1").arg("--reform");
            join.push(self.address(0).unwrap_or_else(|| "127.0.0.1:0".into()));
        }
        join.extend(
            (0..self.nodes.len())
                .filter(|other| *other != index)
                .filter_map(|other| self.address(other)),
        );
        command.args(["--join", &join.join(",")]);
        if let Some(summary) = &args.summary {
            command.arg("--summary").arg(node_summary(summary, index, name));
        }
        command.args(args.keys());
        die_with_launcher(&mut command);
        command
    }

    /// Where a node listens, or did when it ran last.
    fn address(&self, index: usize) -> Option<String> {
        let name = &self.nodes[index].name;
        let path = self.folder.join("nodes").join(name).join("address");
        let text = fs::read_to_string(path).ok()?;
        let text = text.trim();
        (!text.is_empty()).then(|| text.to_owned())
    }

    /// Asks any agent to save and stop the job. Under a notice, passes the signal on (STOP-4).
    fn stop_job(&self) {
        console::err(
            "elastic: saving a checkpoint and stopping; interrupt again to exit immediately",
        );
        let is_request = !has_notice(self.config);
        for node in self.nodes.iter().filter(|node| is_request && node.child.is_some()) {
            let folder = self.folder.join("nodes").join(&node.name);
            if admin::request_blocking(&folder, &admin::Request::Stop).is_ok() {
                return;
            }
        }
        // The machine is preempted, or no agent has joined the job yet.
        for child in self.nodes.iter().filter_map(|node| node.child.as_ref()) {
            let _ = rustix::process::kill_process(
                Pid::from_child(child),
                rustix::process::Signal::TERM,
            );
        }
    }
}

impl Node {
    fn start(&mut self, mut command: Command, voices: &Voices) -> Result<()> {
        self.born = Instant::now();
        self.starts += 1;
        let cannot = || format!("cannot start {}", self.name);
        let mut child = command.stderr(Stdio::piped()).spawn().with_context(cannot)?;
        self.voice =
            child.stderr.take().map(|node| voices.listen(node)).transpose().with_context(cannot)?;
        self.child = Some(child);
        Ok(())
    }

    /// Whether its very first start was refused.
    fn is_refused(&self) -> bool {
        self.starts == 1 && self.ended == Some(Exit::Usage)
    }

    fn exited(&mut self, status: ExitStatus) {
        self.child = None;
        // Its last words come before what is said about its end.
        if let Some(voice) = self.voice.take() {
            let _ = voice.join();
        }
        let final_ = status.code().and_then(Status::from_code).map(Status::to_exit);
        let final_ = final_.filter(|exit| *exit != Exit::Fenced);
        if final_.is_some() {
            self.ended = final_;
            return;
        }
        self.short_lives = if self.born.elapsed() < SHORT_LIFE { self.short_lives + 1 } else { 0 };
        let pause = |n| job::unstable::backoff(Duration::from_millis(100), LONGEST_PAUSE, n);
        let pause = self.short_lives.checked_sub(1).map_or(Duration::ZERO, pause);
        self.start_at = Instant::now() + pause;
        let how = match (status.signal(), status.code()) {
            (Some(signal), _) => format!("was killed by signal {signal}"),
            (None, Some(code)) => format!("exited with code {code}"),
            (None, None) => "ended".into(),
        };
        console::err(&format!("elastic: agent of {} {how}; restarting it", self.name));
    }

    fn kill(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The first node writes the summary under the given name, the others beside it.
fn node_summary(path: &Path, index: usize, name: &str) -> PathBuf {
    if index == 0 {
        return path.to_owned();
    }
    let stem = path.file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default();
    path.with_file_name(format!("{stem}.{name}.json"))
}

fn worst(ends: &[Exit]) -> Exit {
    let order = [Exit::DoNotRequeue, Exit::Usage, Exit::Failed, Exit::Interrupted, Exit::Finished];
    order.into_iter().find(|exit| ends.contains(exit)).unwrap_or(Exit::Left)
}

/// One launcher a folder: the lock goes with the process.
fn lock(folder: &Path) -> Result<nix::fcntl::Flock<fs::File>> {
    let path = folder.join("launcher.lock");
    let file =
        fs::File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock).map_err(
        |(_, error)| {
            if error != nix::errno::Errno::EWOULDBLOCK {
                let path = path.display();
                return anyhow!(
                    "cannot lock {path} ({error}): job.dump_folder needs a file system with flock"
                );
            }
            let line = join_line::printable(&folder.join("nodes/n1")).unwrap_or_default();
            anyhow!(
                "a job is running in {}; to add a node to it:\n  {}",
                folder.display(),
                line.trim()
            )
        },
    )
}

/// The group's join secret, the same over restarts of the launcher.
fn token(args: &RunArgs, folder: &Path) -> Result<String> {
    use std::{io::Write, os::unix::fs::OpenOptionsExt};
    if let Some(token) = &args.token {
        return Ok(token.clone());
    }
    let path = folder.join("token");
    if let Ok(token) = fs::read_to_string(&path) {
        return Ok(token.trim().to_owned());
    }
    let token = format!("E1.{}", uuid::Uuid::new_v4().simple());
    fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(&path)
        .and_then(|mut file| file.write_all(token.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(token)
}
