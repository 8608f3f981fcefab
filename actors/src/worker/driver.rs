//! Performs the protocol's effects in a worker process.
//!
//! The `Rank` actor and the device thread share the protocol under a lock, so a step goes from
//! one operation to the next without a thread switch. Nothing blocks under that lock.

use std::{
    sync::{Arc, mpsc as blocking},
    time::Duration,
};

use job::{plan::Plan, vocabulary::FromWorker};
use job_types::place as log_context;
use parking_lot::{Mutex, MutexGuard};
use ractor::ActorRef;
use tokio::sync::mpsc;
use transport::collective::{AbortHandle, PeerWatch, Recorder, State};

use super::{
    Monitor,
    background::{Connecting, Dialer},
    protocol::{
        Operation, Protocol, Sample,
        io::{Effect, Input},
    },
    rank,
};
use crate::clock;

/// Reports that may wait for the agent. Half of the queue is reserved for those that can be
/// neither dropped nor delayed.
pub(super) const REPORT_QUEUE: usize = 512;

pub(super) struct Driver {
    protocol: Mutex<Protocol>,
    mesh: Mutex<Mesh>,
    leavers: Mutex<Vec<u32>>,
    to_probe: Mutex<Option<(job_types::Era, job_types::Generation)>>,
    background: Mutex<Background>,
    operations: blocking::Sender<Operation>,
    reports: mpsc::Sender<FromWorker>,
    rank: ActorRef<rank::Message>,
    pub(super) monitor: Monitor,
}

/// What other threads need of the device thread's communicators.
#[derive(Default)]
pub(super) struct Mesh {
    aborts: Vec<AbortHandle>,
    pub(super) recorder: Recorder,
    pub(super) peers: Option<PeerWatch>,
    /// The backend connects peers on first use and takes long to abort, as NCCL does.
    pub(super) lazy_backend: bool,
}

/// Creates the next generation's communicators while the current one still trains.
#[derive(Default)]
pub(super) struct Background {
    pub(super) dialer: Option<Dialer>,
    pub(super) connecting: Option<Connecting>,
}

impl Driver {
    pub(super) fn new(
        protocol: Protocol,
        operations: blocking::Sender<Operation>,
        reports: mpsc::Sender<FromWorker>,
        rank: ActorRef<rank::Message>,
    ) -> Self {
        Self {
            protocol: Mutex::new(protocol),
            mesh: Mutex::default(),
            leavers: Mutex::default(),
            to_probe: Mutex::default(),
            background: Mutex::default(),
            operations,
            monitor: Monitor::new(reports.downgrade()),
            reports,
            rank,
        }
    }

    pub(super) fn handle(&self, input: Input) {
        let mut protocol = self.protocol.lock();
        protocol.on_input(input, clock::now()).into_iter().for_each(|effect| self.perform(effect));
    }

    /// The device thread cannot notice that a peer has left while it computes, or while it is
    /// blocked in a CUDA call behind a collective that the peer never starts.
    pub(super) fn check_peers(&self) {
        // Locked first, so that the mesh is that of the protocol's generation.
        let mut protocol = self.protocol.lock();
        let has_left = self.mesh().peers.as_ref().is_some_and(PeerWatch::has_left);
        if has_left {
            let effects = protocol.on_input(Input::PeerLeft, clock::now());
            effects.into_iter().for_each(|effect| self.perform(effect));
        }
    }

    fn connect_next(&self, plan: Arc<Plan>, rank: u32, timeout: Duration) {
        let (actor, era, generation) = (self.rank.clone(), plan.era, plan.generation);
        let report = move |succeeded| {
            let _ = actor.send_message(rank::Message::Connected(era, generation, succeeded));
        };
        let Background { dialer: Some(dialer), connecting } = &mut *self.background() else {
            return report(false);
        };
        match dialer.clone().start((plan, rank, timeout), connecting.take(), report.clone()) {
            Ok(started) => *connecting = Some(started),
            Err(error) => {
                tracing::warn!(%error, "cannot connect in the background");
                report(false);
            }
        }
    }

    fn perform(&self, effect: Effect) {
        match effect {
            Effect::Report(FromWorker::Activity(activity)) => {
                // `Rank` lets the active pipeline stage add its position, and then it is reported.
                self.tell_rank(rank::Message::Sampled(activity));
            }
            Effect::Report(report) => self.report(report),
            Effect::Run(operation) => {
                if matches!(operation, Operation::Connect { .. }) {
                    self.monitor.set_aborted(false);
                }
                // The device thread is gone only while the process exits.
                let _ = self.operations.send(operation);
            }
            Effect::Abort(reason) => {
                self.monitor.set_aborted(true);
                for handle in &self.mesh().aborts {
                    handle.abort(&reason);
                }
            }
            Effect::Exit(code) => self.tell_rank(rank::Message::Exit(code)),
            Effect::ProbeLinks(era, generation) => *self.to_probe() = Some((era, generation)),
            Effect::CancelWrite(save) => dcp::staging::cancel::cancel_write(save.staging_name()),
            Effect::Leavers(ranks) => *self.leavers() = ranks,
            Effect::Connect { plan, rank, timeout } => self.connect_next(plan, rank, timeout),
            Effect::CancelConnect => {
                if let Some(connecting) = &self.background().connecting {
                    connecting.abort.abort("the background connect was cancelled");
                }
            }
        }
    }

    pub(super) fn tell_rank(&self, message: rank::Message) {
        // Sending fails only while the process exits.
        let _ = self.rank.send_message(message);
    }

    /// Queues a report for the agent. Under congestion, it drops those that a later one supersedes.
    /// No other report may be lost, so the worker exits if the queue is full.
    pub(super) fn report(&self, report: FromWorker) {
        match &report {
            FromWorker::Step(progress) => log_context::change(|log| log.step = Some(progress.step)),
            FromWorker::Beat
            | FromWorker::Activity(_)
            | FromWorker::ReadStall(_)
            | FromWorker::TurnedAway { .. }
                if self.is_congested() =>
            {
                return;
            }
            _ => {}
        }
        if self.reports.try_send(report).is_err() {
            self.tell_rank(rank::Message::Exit(1));
        }
    }

    /// Backpressure for the device thread.
    pub(super) fn wait_for_agent(&self) {
        while self.is_congested() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_congested(&self) -> bool {
        self.reports.capacity() < REPORT_QUEUE / 2
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.monitor.is_aborted()
    }

    /// Registers a new generation's abort handle. The abort may already have been requested.
    pub(super) fn arm(&self, handle: &AbortHandle) {
        self.mesh().aborts.push(handle.clone());
        if self.is_aborted() {
            handle.abort("a newer generation was planned");
        }
    }

    pub(super) fn mesh(&self) -> MutexGuard<'_, Mesh> {
        self.mesh.lock()
    }

    pub(super) fn background(&self) -> MutexGuard<'_, Background> {
        self.background.lock()
    }

    /// The generation that must probe its links, because a collective failed for an unknown reason.
    pub(super) fn to_probe(
        &self,
    ) -> MutexGuard<'_, Option<(job_types::Era, job_types::Generation)>> {
        self.to_probe.lock()
    }

    /// See [`Protocol::has_run_out`].
    pub(super) fn has_run_out(&self) -> bool {
        self.protocol.lock().has_run_out()
    }

    /// The leaving ranks of the newest sealed generation.
    pub(super) fn leavers(&self) -> MutexGuard<'_, Vec<u32>> {
        self.leavers.lock()
    }

    pub(super) fn sample(&self) -> Sample {
        let mesh = self.mesh();
        let records = mesh.recorder.records();
        let finished = records.iter().filter(|record| record.state == State::Done);
        Sample {
            // Only a change matters. `number` is a recent collective's sequence number, from 0.
            compute: self.monitor.count() + finished.map(|record| record.number + 1).sum::<u64>(),
            storage: dcp::storage::bytes_transferred(),
            in_collective: records
                .iter()
                .any(|record| matches!(record.state, State::Running | State::Queued)),
            lazy_backend: mesh.lazy_backend,
        }
    }
}
