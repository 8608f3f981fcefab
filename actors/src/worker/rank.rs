//! The root actor of a worker process. It feeds the protocol with the agent's messages and
//! supervises the pipeline stages, the checkpoint writer and the device thread. If one of them
//! fails, it reports the cause and exits, and the agent starts a new worker.

use std::{
    net::SocketAddr,
    os::unix::net::UnixStream,
    process::ExitCode,
    sync::{Arc, mpsc as blocking},
    time::Duration,
};

use job::{
    activity::Activity,
    failure::FailureKind,
    vocabulary::{FromWorker, ToWorker},
};
use job_types::{Era, Generation, place};
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::mpsc;
use transport::collective::{Listener, ListenerStats, ListenerWatch};

use super::{
    Factory, Start,
    checkpoint_writer::CheckpointWriter,
    device_thread::DeviceThread,
    driver::{Driver, REPORT_QUEUE},
    protocol::{BEATS_PER_SAMPLE, Protocol, io::Input},
    stage::{self, Schedule, Stage},
    start_of,
};
use crate::pipe::{self, OTHER_BUILD};

/// The exit code of a Rust program that panicked.
const PANICKED: i32 = 101;

/// Time for the last report to reach the agent before the exit does.
const LAST_REPORT: Duration = Duration::from_millis(100);

/// Samples between two reports of rejected connections, so that a flood of them is not recorded
/// one by one.
const SAMPLES_PER_PORT_REPORT: u64 = 3;

struct Rank {
    exit: mpsc::Sender<i32>,
}

struct Arguments {
    start: Start,
    listener: Listener,
    address: SocketAddr,
    reports: mpsc::Sender<FromWorker>,
    beat: Duration,
    spawn: Box<dyn FnOnce(DeviceThread) -> std::io::Result<()> + Send>,
}

pub(super) enum Message {
    Agent(ToWorker),
    Sampled(Activity),
    /// An attempt in the background has ended.
    Connected(Era, Generation, bool),
    StartStages(Vec<Schedule>, blocking::SyncSender<()>),
    /// The device thread panicked.
    Panicked(String),
    Exit(i32),
}

/// Serves until the agent says so or is gone. The agent kills a worker whose pipe closes, so the
/// pipe stays open until the logs and the sample ledger are flushed.
pub(super) async fn serve(stream: UnixStream, factory: impl Factory) -> ExitCode {
    let (reports, outbox) = mpsc::channel(REPORT_QUEUE);
    let code = match run(stream, reports.clone(), outbox, factory).await {
        Ok(code) => ExitCode::from(code as u8),
        Err(error) => {
            tracing::error!(%error, "the worker cannot start");
            ExitCode::FAILURE
        }
    };
    appender::flush_all();
    drop(reports);
    code
}

async fn run(
    stream: UnixStream,
    reports: mpsc::Sender<FromWorker>,
    mut outbox: mpsc::Receiver<FromWorker>,
    factory: impl Factory,
) -> Result<i32, ActorProcessingErr> {
    stream.set_nonblocking(true)?;
    let stream = tokio::net::UnixStream::from_std(stream)?;
    let (mut to_agent, mut from_agent) = pipe::split::<FromWorker, ToWorker>(stream);
    to_agent.greet().await?;
    tokio::spawn(async move {
        while let Some(report) = outbox.recv().await {
            if to_agent.send(report).await.is_err() {
                return;
            }
        }
    });
    let first = from_agent.receive().await;
    if first.is_err() {
        // The agent may be about to refuse this worker, with a better reason than its exit.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let first = first.map_err(|error| format!("{OTHER_BUILD}: {error}"))?;
    let (start, tensors, beat) =
        first.and_then(start_of).ok_or("the agent's first message is not a start")?;
    place::change(|place| place.node = Some(start.node.clone()));
    let listener = match Listener::bind(tensors.bind) {
        Ok(listener) => listener,
        Err(error) => {
            let why = format!("no port for tensors: {error}");
            reports.send(FromWorker::Failed(FailureKind::Other, why)).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(1);
        }
    };
    let listener = if tensors.shares_memory { listener } else { listener.over_tcp_only() };
    let listener = if start.spec.encrypt_tensors { listener.encrypted() } else { listener };
    let address = SocketAddr::new(tensors.advertise, listener.local_addr().port());
    let (exit, mut exited) = mpsc::channel(1);
    let spawn = Box::new(|thread: DeviceThread| thread.spawn(factory));
    let arguments = Arguments { start, listener, address, reports, beat, spawn };
    let (rank, _) = Actor::spawn(None, Rank { exit }, arguments).await?;
    tokio::spawn(async move {
        loop {
            match from_agent.receive().await {
                // The actor never waits for the device, so its mailbox stays short.
                Ok(Some(message)) => _ = rank.send_message(Message::Agent(message)),
                Ok(None) => break tracing::warn!(why = "the agent is gone", "worker ends"),
                Err(error) => break tracing::error!(%error, "{OTHER_BUILD}"),
            }
        }
        // LS-3: a worker exits when its agent's socket closes.
        let _ = rank.send_message(Message::Exit(1));
    });
    // The channel closes without a code if the actor itself failed.
    Ok(exited.recv().await.unwrap_or(PANICKED))
}

/// Samples the device's progress, which also is the heartbeat while no lease arrives.
async fn sample(driver: Arc<Driver>, port: ListenerWatch, beat: Duration) {
    let mut reported = ListenerStats::default();
    let mut ticks = tokio::time::interval(beat * BEATS_PER_SAMPLE);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for count in 1_u64.. {
        ticks.tick().await;
        driver.check_peers();
        let percent = dcp::staging::cancel::unwritten_percent();
        driver.handle(Input::Unwritten(percent, dcp::storage::write_count()));
        driver.handle(Input::ReadStall(dcp::storage::stall::read_stall()));
        driver.handle(Input::Sample(driver.sample()));
        if !count.is_multiple_of(SAMPLES_PER_PORT_REPORT) {
            continue;
        }
        let stats = ListenerStats { welcomed: 0, ..port.stats().unwrap_or(reported) };
        if std::mem::replace(&mut reported, stats) != stats {
            let ListenerStats { welcomed: _, strangers, stale, late, crowded } = stats;
            driver.report(FromWorker::TurnedAway { strangers, stale, late, crowded });
        }
    }
}

impl Rank {
    async fn crash(&self, driver: &Driver, why: String) {
        tracing::error!(why, "the worker failed");
        driver.report(FromWorker::Crashed(why));
        tokio::time::sleep(LAST_REPORT).await;
        let _ = self.exit.try_send(PANICKED);
    }
}

impl Actor for Rank {
    type Msg = Message;
    type State = Arc<Driver>;
    type Arguments = Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<Message>,
        Arguments { start, listener, address, reports, beat, spawn }: Arguments,
    ) -> Result<Arc<Driver>, ActorProcessingErr> {
        let (run, operations) = blocking::channel();
        let protocol = Protocol::new(start.spec.clone());
        let driver = Arc::new(Driver::new(protocol, run, reports, myself.clone()));
        let writer = CheckpointWriter(Arc::clone(&driver));
        let (writer, _) = Actor::spawn_linked(None, writer, (), myself.get_cell()).await?;
        tokio::spawn(sample(Arc::clone(&driver), listener.watch(), beat));
        spawn(DeviceThread {
            start,
            listener: Arc::new(listener),
            address,
            operations,
            driver: Arc::clone(&driver),
            writer,
        })?;
        Ok(driver)
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        driver: &mut Arc<Driver>,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Agent(message) => {
                if let ToWorker::Plan { plan, rank } = &message {
                    place::change(|place| {
                        (place.generation, place.rank) = (Some(plan.generation), *rank)
                    });
                }
                driver.handle(Input::Agent(message));
            }
            Message::Sampled(activity) => match driver.monitor.active_stage() {
                Some(stage) => _ = stage.send_message(stage::Message::Sampled(activity)),
                None => driver.report(FromWorker::Activity(activity)),
            },
            Message::Connected(era, generation, succeeded) => {
                driver.handle(Input::Connected(era, generation, succeeded))
            }
            Message::StartStages(schedules, started) => {
                let mut stages = Vec::new();
                for schedule in schedules {
                    let stage = Stage(Arc::clone(driver));
                    stages.push(
                        Actor::spawn_linked(None, stage, schedule, myself.get_cell()).await?.0,
                    );
                }
                driver.monitor.replace_stages(stages);
                started.send(())?;
            }
            Message::Panicked(why) => match driver.monitor.active_stage() {
                Some(stage) => _ = stage.send_message(stage::Message::Panicked(why)),
                None => self.crash(driver, format!("panic: {why}")).await,
            },
            Message::Exit(code) => {
                if code != 0 {
                    tokio::time::sleep(LAST_REPORT).await;
                }
                _ = self.exit.try_send(code);
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Message>,
        event: SupervisionEvent,
        driver: &mut Arc<Driver>,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(_, error) = event {
            self.crash(driver, error.to_string()).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Read, Write},
        net::Shutdown,
    };

    use super::*;
    use crate::worker::{Settings, Trainer};

    /// A test double that is never built. Dropping it tells that the worker is ending.
    struct UnusedFactory {
        _ending: blocking::Sender<()>,
    }

    impl Factory for UnusedFactory {
        fn build(
            self,
            _: &Start,
        ) -> Result<(Box<dyn Trainer>, Settings), crate::worker::BuildError> {
            Err("unused".into())
        }
    }

    /// A test double of a disk that is slow until the worker ends, and then inspects the pipe.
    struct SlowDisk {
        ending: blocking::Receiver<()>,
        agent: UnixStream,
        pipe_was_open: blocking::Sender<bool>,
    }

    impl Write for SlowDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _ = self.ending.recv();
            self.agent.set_read_timeout(Some(Duration::from_millis(50)))?;
            let _ = self.pipe_was_open.send(self.agent.read_to_end(&mut Vec::new()).is_err());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn data_1_queued_lines_are_written_before_the_pipe_closes() {
        let (agent, worker) = UnixStream::pair().unwrap();
        agent.shutdown(Shutdown::Write).unwrap();
        let ((_ending, ending), (pipe_was_open, answer)) =
            (blocking::channel(), blocking::channel());
        let log = appender::Appender::stream("log", SlowDisk { ending, agent, pipe_was_open });
        log.as_ref().unwrap().append(b"line\n");
        serve(worker, UnusedFactory { _ending }).await;
        assert!(answer.recv().unwrap());
    }
}
