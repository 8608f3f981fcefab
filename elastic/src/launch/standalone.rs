//! `elastic run --standalone N`: N nodes on this machine. The launcher is not a
//! node: it starts the agents, starts those again that die, and sees all of them
//! to their end. Its end ends all.

use std::{
    fs,
    os::{
        fd::RawFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use common::{console, error::describe, exit::Exit, print::fail, process::die_with_launcher};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, pidfd_open},
};

use super::{
    gpus::VISIBLE_DEVICES,
    role::{Inherited, Role},
    supervisor,
    voices::Voices,
};
use crate::cli::RunArgs;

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

/// The nodes to run, and what they are told.
pub(crate) struct Group<'a> {
    pub(crate) args: &'a RunArgs,
    pub(crate) nodes: u32,
    /// The job's output folder.
    pub(crate) folder: &'a Path,
    pub(crate) token: String,
    /// The GPUs of each node; empty on the CPU.
    pub(crate) gpus: Vec<String>,
    pub(crate) resume_command: String,
    /// See [`Inherited::stderr`].
    pub(crate) stderr: Option<RawFd>,
    /// Added to [`OTHERS`] once the job has finished.
    pub(crate) time_to_finish: Duration,
    /// Whether this machine has a preemption notice now.
    pub(crate) has_notice: &'a dyn Fn() -> bool,
}

struct Launcher<'a> {
    group: Group<'a>,
    launch_id: String,
    voices: Voices,
    nodes: Vec<Node>,
}

impl Group<'_> {
    /// Runs the nodes to their end.
    pub(crate) fn run(self) -> Result<Exit> {
        super::interrupts::listen()?;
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
        let nodes = (1..=self.nodes).map(node).collect();
        let launch_id = supervisor::launch_id();
        let mut launcher = Launcher { group: self, launch_id, voices: Voices::default(), nodes };
        let exit = launcher.run();
        launcher.nodes.iter_mut().for_each(Node::kill);
        Ok(exit)
    }
}

impl Launcher<'_> {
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
                if since.elapsed() > OTHERS + self.group.time_to_finish * u32::from(has_finished) {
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
        let Group { args, nodes, token, gpus, resume_command, .. } = &self.group;
        // This very program, even if its file was replaced meanwhile.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("elastic");
        command.arg("run").envs(gpus.get(index).map(|gpus| (VISIBLE_DEVICES, gpus)));
        if let Some(config) = &args.config {
            command.arg(config);
        }
        let name = &self.nodes[index].name;
        command.args(["--node-id", name, "--listen", "127.0.0.1:0"]);
        let inherited = Inherited {
            nodes: *nodes,
            is_founder: index == 0,
            is_restart: self.nodes[index].starts > 0,
            uses_gpus: !gpus.is_empty(),
            has_generated_token: args.token.is_none(),
            resume_command: resume_command.clone(),
            flags: console::flags().to_vec(),
            stderr: self.group.stderr,
        };
        Role::InGroup(inherited).assign(&mut command);
        command.env(super::LAUNCH_ID, &self.launch_id);
        // Other users can read the arguments of a process.
        command.env("ELASTIC_TOKEN", token);
        let mut join: Vec<String> = Vec::new();
        if index == 0 {
            // Whatever runs of this job runs under this launcher.
            command.arg("--reform");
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
        let path = self.group.folder.join("nodes").join(name).join("address");
        let text = fs::read_to_string(path).ok()?;
        let text = text.trim();
        (!text.is_empty()).then(|| text.to_owned())
    }

    /// Asks any agent to save and stop the job. Under a notice, passes the signal on (STOP-4).
    fn stop_job(&self) {
        console::err(
            "elastic: saving a checkpoint and stopping; interrupt again to exit immediately",
        );
        let is_request = !(self.group.has_notice)();
        for node in self.nodes.iter().filter(|node| is_request && node.child.is_some()) {
            let folder = self.group.folder.join("nodes").join(&node.name);
            if actors::agent::request_blocking(&folder, &actors::agent::Request::Stop).is_ok() {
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
        let final_ = match status.code().and_then(Exit::of_node) {
            // The group has no other machine.
            Some(Exit::NodeUnfit) => Some(Exit::DoNotRequeue),
            exit => exit,
        };
        let final_ = final_.filter(|exit| *exit != Exit::Fenced);
        if final_.is_some() {
            self.ended = final_;
            return;
        }
        self.short_lives = if self.born.elapsed() < SHORT_LIFE { self.short_lives + 1 } else { 0 };
        let pause = |n| job_types::backoff(Duration::from_millis(100), LONGEST_PAUSE, n);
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
