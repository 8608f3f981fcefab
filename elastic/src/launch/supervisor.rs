//! `elastic run --restart`: runs the same command as a child process, and starts it again if its
//! exit allows that.

use std::{
    collections::VecDeque,
    env, fs,
    io::{self, PipeWriter, Read, Write},
    os::{
        fd::AsRawFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Child, Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use common::{console, error::describe, exit::Exit, print::fail, process::die_with_launcher};
use rustix::process::{Pid, Signal, kill_process};

use super::{LAUNCH_ID, interrupts, role};
use crate::cli::RunArgs;

/// `PID:FD` of the supervisor's pipe. The node opens it by name, so its workers do not inherit it.
const PIPE: &str = "ELASTIC_SUPERVISOR_PIPE";
/// Set once `--fresh` has taken effect.
const RESUMES: &str = "ELASTIC_SUPERVISOR_RESUMES";

const MAX_RESTARTS: usize = 20;
const WINDOW: Duration = Duration::from_secs(24 * 3600);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// After a node has run for this long, the pause is the first one again.
const LONG_RUN: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);

/// What a node tells its supervisor, because its exit code does not.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Report {
    /// `--fresh` has taken effect, and must not do so again.
    StartedFresh,
    /// Do not restart: the node was drained, quarantined or told to leave, or its job was stopped.
    StaysOut,
}

/// Whether this process already has a supervisor.
pub(crate) fn is_supervised() -> bool {
    pipe_path().is_some()
}

/// Whether this is a restart of a node whose `--fresh` has taken effect.
pub(crate) fn resumes() -> bool {
    pipe_path().is_some() && env::var_os(RESUMES).is_some()
}

/// The ID that all starts of one command share: the supervisor's [`LAUNCH_ID`], or a new one.
pub(super) fn launch_id() -> String {
    let inherited = pipe_path().and_then(|_| env::var(LAUNCH_ID).ok());
    inherited.unwrap_or_else(|| uuid::Uuid::new_v4().to_string())
}

/// Does nothing without a supervisor.
pub(crate) fn report(report: Report) {
    let Some(path) = pipe_path() else { return };
    let pipe = fs::OpenOptions::new().write(true).open(&path);
    if let Err(error) = pipe.and_then(|mut pipe| pipe.write_all(&[report as u8])) {
        console::err(&format!("elastic: warning: --restart: cannot write to {path}: {error}"));
    }
}

/// The path of the pipe, if this process is the child of a supervisor, or one of its local nodes.
fn pipe_path() -> Option<String> {
    let value = env::var(PIPE).ok()?;
    let (pid, fd) = value.split_once(':')?;
    let is_parent = pid == std::os::unix::process::parent_id().to_string();
    (is_parent || role().group().is_some()).then(|| format!("/proc/{pid}/fd/{fd}"))
}

pub(crate) fn supervise(args: &RunArgs) -> Exit {
    if let Some(path) = &args.config
        && fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
    {
        let path = path.display();
        let why = format!("--restart reads {path} at each start: save it as a regular file");
        return fail(Exit::Usage, &why);
    }
    if let Err(error) = interrupts::listen() {
        return fail(Exit::Failed, &describe(error));
    }
    run().unwrap_or_else(|error| {
        fail(Exit::Failed, &format!("--restart: cannot run the node: {error}"))
    })
}

fn run() -> io::Result<Exit> {
    let (mut reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&reader, true)?;
    let mut restarts = Restarts::default();
    let mut resumes = false;
    let id = launch_id();
    loop {
        let started = Instant::now();
        let exit = wait(spawn(&writer, &id, resumes)?)?;
        let mut reports = Vec::new();
        // The pipe is nonblocking, so the read ends with `WouldBlock`.
        let _ = reader.read_to_end(&mut reports);
        resumes |= reports.contains(&(Report::StartedFresh as u8));
        let status = status_of(exit);
        let stays_out = reports.contains(&(Report::StaysOut as u8)) || interrupts::count() > 0;
        if stays_out || !allows_restart(status) {
            return Ok(status);
        }
        let how = match exit.signal() {
            Some(signal) => format!("was killed by signal {signal}"),
            None => format!("exited with code {}", exit.code().unwrap_or_default()),
        };
        let Some(pause) = restarts.next_pause(started, Instant::now()) else {
            let why = format!(
                "the node {how} after {MAX_RESTARTS} restarts in a day, so it is not restarted: fix \
                 the error above, or replace this machine"
            );
            return Ok(fail(status, &why));
        };
        console::err(&format!("elastic: the node {how}; restarting it in {} s", pause.as_secs()));
        let until = Instant::now() + pause;
        while Instant::now() < until {
            if interrupts::count() > 0 {
                return Ok(Exit::Left);
            }
            thread::sleep(POLL);
        }
    }
}

fn spawn(pipe: &PipeWriter, id: &str, resumes: bool) -> io::Result<Child> {
    // This very program, even if its file was replaced meanwhile.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("elastic").args(env::args_os().skip(1));
    command.env(PIPE, format!("{}:{}", std::process::id(), pipe.as_raw_fd()));
    match resumes {
        true => command.env(RESUMES, "1"),
        false => command.env_remove(RESUMES),
    };
    command.env(LAUNCH_ID, id);
    die_with_launcher(&mut command);
    command.spawn()
}

/// Waits for the node, and forwards stop signals: the first as SIGTERM, and later ones as SIGINT.
fn wait(mut node: Child) -> io::Result<ExitStatus> {
    let mut passed_on = 0;
    loop {
        let received = interrupts::count();
        // Wait before forwarding. If the node got the same SIGINT, that must arrive first: after
        // our SIGTERM, it would cut the save short.
        thread::sleep(POLL);
        if let Some(exit) = node.try_wait()? {
            return Ok(exit);
        }
        if passed_on < received {
            let signal = if passed_on == 0 { Signal::TERM } else { Signal::INT };
            kill_process(Pid::from_child(&node), signal)?;
            passed_on += 1;
        }
    }
}

fn status_of(exit: ExitStatus) -> Exit {
    match exit.code() {
        // The signal came before the node had a handler.
        None if interrupts::count() > 0 => Exit::Left,
        code => code.and_then(Exit::of_node).unwrap_or(Exit::Failed),
    }
}

fn allows_restart(status: Exit) -> bool {
    matches!(status, Exit::Failed | Exit::Left | Exit::Fenced)
}

/// Limits how often a node restarts.
#[derive(Default)]
struct Restarts {
    /// The times of the restarts within the last [`WINDOW`].
    recent: VecDeque<Instant>,
    short_runs: u32,
}

impl Restarts {
    /// The pause before the next start, if there is to be one.
    fn next_pause(&mut self, started: Instant, now: Instant) -> Option<Duration> {
        self.recent.retain(|restart| now - *restart < WINDOW);
        if self.recent.len() >= MAX_RESTARTS {
            return None;
        }
        self.recent.push_back(now);
        if now - started >= LONG_RUN {
            self.short_runs = 0;
        }
        self.short_runs += 1;
        Some(job_types::backoff(FIRST_PAUSE, LONGEST_PAUSE, self.short_runs - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses in seconds for a node whose every run takes so long, up to 100 of them.
    fn pauses(run: Duration) -> Vec<u64> {
        let mut restarts = Restarts::default();
        let mut started = Instant::now();
        let next = || {
            let pause = restarts.next_pause(started, started + run)?;
            started += run + pause;
            Some(pause.as_secs())
        };
        std::iter::from_fn(next).take(100).collect()
    }

    #[test]
    fn a_crash_loop_backs_off_and_ends_but_a_daily_crash_never_does() {
        let crash_loop = pauses(Duration::ZERO);
        assert_eq!(crash_loop[..10], [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);
        assert_eq!(crash_loop.len(), 20);
        assert_eq!(pauses(Duration::from_secs(1800)), [1; 20]);
        assert_eq!(pauses(WINDOW / 10), [1; 100]);
    }

    #[test]
    fn only_a_crash_and_three_exit_codes_allow_a_restart() {
        let restarts = |raw| allows_restart(status_of(ExitStatus::from_raw(raw)));
        let codes = [0, 1, 2, 3, 75, 76, 77, 130].into_iter();
        assert_eq!(Vec::from_iter(codes.filter(|code| restarts(code << 8))), [1, 75, 76]);
        assert!(restarts(Signal::KILL.as_raw()));
    }
}
