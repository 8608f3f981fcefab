//! The actor that owns one worker process: its socket pair, its lifeline, its
//! exit status, its end. Death is noticed by whichever of the three is first (LS-4); a
//! process counts as gone when it has been reaped. It never outlives the actor.

mod collector;

use std::{
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Child, ExitStatus},
    sync::{Arc, mpsc::SyncSender},
};

use job::vocabulary::{FromWorker, ToWorker};
use job_types::WorkerId;
use parking_lot::Mutex;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    oom::OomMonitor,
    spawner::{self, Program, Started},
    supervisor::{Report, Supervisor},
};
use crate::{
    agent::core::io::{Death, WorkerEvent},
    clock,
    lifeline::Lifeline,
    observer::stacks::{Cause, printable},
    pipe,
};
use collector::{Order, Place};

pub(super) struct WorkerProcess;

pub(crate) struct Arguments {
    pub(crate) worker: WorkerId,
    pub(super) program: Program,
    /// The first message.
    pub(crate) start: ToWorker,
    pub(crate) agent: Supervisor,
}

pub(crate) enum Message {
    Send(ToWorker),
    Kill,
    SampleStacks,
    RecordStacks(Cause),
    FromWorker(FromWorker),
    PipeClosed,
    OtherRelease(String),
    Dying,
    Died(std::io::Result<ExitStatus>),
    #[cfg(test)]
    Panic,
}

pub(crate) struct State {
    worker: WorkerId,
    agent: Supervisor,
    pid: u32,
    /// Locked to kill and to reap, so that no signal can reach a later process with this pid. A
    /// pidfd would do that too, but old kernels and sandboxes have none.
    child: Arc<Mutex<Child>>,
    outbox: mpsc::Sender<ToWorker>,
    oom: OomMonitor,
    log: PathBuf,
    lifeline: Lifeline,
    collector: SyncSender<(Order, Place)>,
    /// In its latest plan, and in the latest that was sealed. A hung worker still gets plans.
    planned: Place,
    place: Place,
    /// The lifeline's count at the latest fetch.
    dumps: u32,
    program: PathBuf,
    /// Why the process was killed for being of another release.
    refusal: Option<String>,
}

/// A running worker, as its agent holds it.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    actor: ActorRef<Message>,
    /// Closes when the process has been reaped.
    alive: watch::Receiver<()>,
}

impl Handle {
    pub(crate) fn id(&self) -> ActorId {
        self.actor.get_id()
    }

    pub(super) async fn reaped(mut self) {
        let _ = self.alive.changed().await;
    }

    #[cfg(test)]
    pub(crate) fn panic(&self) {
        let _ = self.actor.send_message(Message::Panic);
    }

    pub(crate) fn send(&self, message: ToWorker) {
        let _ = self.actor.send_message(Message::Send(message));
    }

    pub(crate) fn kill(&self) {
        let _ = self.actor.send_message(Message::Kill);
    }

    pub(crate) fn sample_stacks(&self) {
        let _ = self.actor.send_message(Message::SampleStacks);
    }

    pub(crate) fn record_stacks(&self, cause: Cause) {
        let _ = self.actor.send_message(Message::RecordStacks(cause));
    }
}

/// Messages that a worker may be behind; leases and plans are small and rare.
const OUTBOX: usize = 256;

impl WorkerProcess {
    /// Starts the process and the actor, linked to the agent.
    pub(crate) async fn start(
        Arguments { worker, program, start, agent }: Arguments,
    ) -> Result<(), String> {
        let paths = (program.path.clone(), program.log.clone());
        let supervisor = agent.cell();
        let spawn = move || {
            let oom = OomMonitor::new(&program.log);
            spawner::spawn(program).map(|started| (started, oom))
        };
        let (started, oom) = tokio::task::spawn_blocking(spawn)
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
        let prepared =
            prepare(started, oom, worker, paths, agent).map_err(|error| error.to_string())?;
        prepared.state.outbox.try_send(start).map_err(|error| error.to_string())?;
        let spawned = Actor::spawn_linked(None, Self, prepared, supervisor).await;
        spawned.map(drop).map_err(|error| error.to_string())
    }
}

pub(super) struct Prepared {
    state: State,
    receiver: pipe::Receiver<FromWorker>,
}

fn prepare(
    Started { mut child, stream, lifeline }: Started,
    oom: OomMonitor,
    worker: WorkerId,
    (program, log): (PathBuf, PathBuf),
    agent: Supervisor,
) -> std::io::Result<Prepared> {
    let parts = (|| {
        stream.set_nonblocking(true)?;
        let collector = collector::spawn(child.id(), lifeline.clone(), agent.clone())?;
        Ok((tokio::net::UnixStream::from_std(stream)?, collector))
    })();
    let (stream, collector) = match parts {
        Ok(parts) => parts,
        Err(error) => {
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
    };
    let (mut sender, receiver) = pipe::split::<ToWorker, FromWorker>(stream);
    let (outbox, mut messages) = mpsc::channel::<ToWorker>(OUTBOX);
    tokio::spawn(async move {
        while let Some(message) = messages.recv().await {
            if sender.send(message).await.is_err() {
                return;
            }
        }
    });
    let (pid, place, dumps) = (child.id(), Place::default(), 0);
    let state = State {
        worker,
        agent,
        pid,
        child: Arc::new(Mutex::new(child)),
        outbox,
        oom,
        log,
        lifeline,
        collector,
        place,
        dumps,
        planned: place,
        program,
        refusal: None,
    };
    Ok(Prepared { state, receiver })
}

impl Actor for WorkerProcess {
    type Msg = Message;
    type State = State;
    type Arguments = Prepared;

    async fn pre_start(
        &self,
        myself: ActorRef<Message>,
        Prepared { state, mut receiver }: Prepared,
    ) -> Result<State, ActorProcessingErr> {
        // The agent must learn of the process before it hears from it.
        let (reaped, alive) = watch::channel(());
        let handle = Handle { actor: myself.clone(), alive };
        state.agent.send(Report::Spawned(state.worker, handle));
        state.tell(WorkerEvent::Spawned { pid: state.pid, log: state.log.display().to_string() });
        let mailbox = myself.clone();
        tokio::spawn(async move {
            if let Some(why) = receiver.check_greeting().await {
                let _ = mailbox.send_message(Message::OtherRelease(why));
                return;
            }
            let unreadable =
                |error: &std::io::Error| tracing::error!(%error, "{}", pipe::OTHER_BUILD);
            while let Ok(Some(message)) = receiver.receive().await.inspect_err(unreadable) {
                if mailbox.send_message(Message::FromWorker(message)).is_err() {
                    return;
                }
            }
            let _ = mailbox.send_message(Message::PipeClosed);
        });
        let lifeline = state.lifeline.clone();
        let (mailbox, watched) = (myself.clone(), lifeline.clone());
        let watch = std::thread::Builder::new().name("lifeline".into());
        watch.spawn(move || {
            watched.wait();
            let _ = mailbox.send_message(Message::Dying);
        })?;
        let child = Arc::clone(&state.child);
        let reaper = std::thread::Builder::new().name("reaper".into());
        reaper.spawn(move || {
            let _ = myself.send_message(Message::Died(reap(&child)));
            lifeline.cut();
            drop(reaped);
        })?;
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Send(message) => {
                match &message {
                    ToWorker::Plan { plan, rank: rank @ Some(_) } => {
                        state.planned = (plan.generation, *rank)
                    }
                    ToWorker::Seal { seal, .. } if seal.generation == state.planned.0 => {
                        state.place = state.planned
                    }
                    _ => {}
                }
                if state.outbox.try_send(message).is_err() {
                    // It has not read for hundreds of messages: it is stopped.
                    state.kill();
                }
            }
            Message::Kill => state.kill(),
            Message::SampleStacks => state.collect(Order::Sample),
            Message::RecordStacks(Cause::Hung) => {
                // Holds up the kill behind it. The job has left the worker out already.
                let (taken, wait) = oneshot::channel();
                state.collect(Order::Hung(taken));
                let _ = tokio::time::timeout(collector::DEADLINE, wait).await;
            }
            Message::RecordStacks(cause) => state.collect(Order::Keep(cause)),
            Message::FromWorker(message) => {
                let dumps = state.lifeline.dumps();
                if std::mem::replace(&mut state.dumps, dumps) != dumps {
                    state.collect(Order::Fetch);
                }
                state.oom.sample(state.pid, clock::now());
                state.tell(WorkerEvent::Message(message));
            }
            // A worker without a pipe cannot be told anything (LIVE-2).
            Message::PipeClosed => state.kill(),
            Message::OtherRelease(why) => {
                state.refusal = Some(format!(
                    "{} {why}: install the same release, or rebuild the worker with it",
                    state.program.display()
                ));
                state.kill();
            }
            Message::Dying if state.refusal.is_some() => {}
            Message::Dying => {
                // Certain by then, whoever wrote into the page.
                state.kill();
                state.tell(WorkerEvent::Dying(state.with_reason(cause(state.pid, &state.oom))));
                state.collect(Order::Fetch);
            }
            Message::Died(status) => {
                state.collect(Order::Fetch);
                state.tell(match (status, state.refusal.clone()) {
                    (_, Some(why)) => WorkerEvent::NotLoaded(why),
                    (Ok(status), None) if status.code() == Some(NOT_LOADED) => {
                        let log = state.log.clone();
                        WorkerEvent::NotLoaded(
                            tokio::task::spawn_blocking(move || loader_error(&log)).await?,
                        )
                    }
                    (Ok(status), None) => {
                        WorkerEvent::Exited(state.with_reason(describe(status, &state.oom)))
                    }
                    (Err(error), None) => {
                        WorkerEvent::Exited(Death::crash(format!("cannot be waited for: {error}")))
                    }
                });
                myself.stop(None);
            }
            #[cfg(test)]
            Message::Panic => panic!("injected"),
        }
        Ok(())
    }
}

/// Also runs when the actor panics or its supervisor fails.
impl Drop for State {
    fn drop(&mut self) {
        self.kill();
    }
}

impl State {
    fn tell(&self, event: WorkerEvent) {
        self.agent.send(Report::Worker(self.worker, event));
    }

    /// Adds the worker's own reason for its exit, such as a Python exception.
    fn with_reason(&self, mut death: Death) -> Death {
        if let Some(reason) = self.lifeline.exit_reason() {
            death.status = format!("{}: {}", death.status, printable(&reason));
        }
        death
    }

    fn collect(&self, order: Order) {
        let _ = self.collector.try_send((order, self.place));
    }

    fn kill(&mut self) {
        // Fails only when it is dead already.
        let _ = self.child.lock().kill();
    }
}

/// Waits without the lock, so that the process can still be killed.
fn reap(child: &Mutex<Child>) -> std::io::Result<ExitStatus> {
    let pid = Pid::from_child(&child.lock());
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), options))?;
    child.lock().wait()
}

/// The exit code of the dynamic loader when a library is missing.
const NOT_LOADED: i32 = 127;

fn loader_error(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let line = text.lines().next_back().unwrap_or("its log is empty");
    format!("{line}; add libtorch's lib folder to LD_LIBRARY_PATH, or rebuild with LIBTORCH set")
}

/// Why a process is dying that cannot be waited for yet: the last field of its
/// `stat`, as `wait(2)` will give it.
fn cause(pid: u32, oom: &OomMonitor) -> Death {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    match stat.split_whitespace().next_back().and_then(|status| status.parse().ok()) {
        None | Some(0) => Death::crash("died"),
        Some(status) => describe(ExitStatus::from_raw(status), oom),
    }
}

fn describe(status: ExitStatus, oom: &OomMonitor) -> Death {
    if let Some(why) = oom.explain(status) {
        return Death::blameless(why);
    }
    match (status.signal(), status.code()) {
        (Some(signal), _) => match nix::sys::signal::Signal::try_from(signal) {
            Ok(signal) => Death::crash(signal.as_str()),
            Err(_) => Death::crash(format!("signal {signal}")),
        },
        (None, Some(crate::worker::STUCK)) => Death::crash("exited because its GPU hangs"),
        (None, Some(code)) => Death { status: format!("exit code {code}"), is_crash: code != 0 },
        (None, None) => Death::crash("ended"),
    }
}
