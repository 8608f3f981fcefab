//! How a trainer shows that it is making progress (LIVE-3).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use job::vocabulary::FromWorker;
use layouts::pipeline::Action;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::mpsc;

use super::stage;
use crate::clock;

/// The least time between two console lines about a task.
const TASK_INTERVAL: Duration = Duration::from_secs(10);

/// Reports a trainer's progress to the watchdog and to the pipeline stage actors.
///
/// Abort polls, finished collectives and checkpoint I/O already count as progress.
#[derive(Clone, Debug)]
pub struct Monitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    count: AtomicU64,
    aborted: AtomicBool,
    /// The time in [`Monitor::validating`] that has not been reported.
    validation_micros: AtomicU64,
    stages: Mutex<Stages>,
    /// The channel to the agent, and when the next line about a task is due.
    console: Mutex<(mpsc::WeakSender<FromWorker>, Duration)>,
}

#[derive(Debug, Default)]
struct Stages {
    /// The pipeline stages' actors, indexed by model chunk.
    actors: Vec<ActorRef<stage::Message>>,
    active: Option<usize>,
}

impl Monitor {
    pub(super) fn new(reports: mpsc::WeakSender<FromWorker>) -> Self {
        Self(Arc::new(Shared {
            count: AtomicU64::new(0),
            aborted: AtomicBool::new(false),
            validation_micros: AtomicU64::new(0),
            stages: Mutex::default(),
            console: Mutex::new((reports, Duration::ZERO)),
        }))
    }

    /// Some work was finished.
    pub fn progress(&self) {
        self.0.count.fetch_add(1, Ordering::Relaxed);
    }

    /// [`Self::progress`] of a long task, in bytes. The console shows it at once, and then at
    /// intervals, as in "`task`: 1.0 of 32.0 GB". Only one rank should call it.
    pub fn task_progress(&self, task: &str, done: u64, total: u64) {
        self.progress();
        let (reports, due) = &mut *self.0.console.lock();
        let now = clock::now();
        if now >= *due
            && let Some(reports) = reports.upgrade()
        {
            *due = now + TASK_INTERVAL;
            let _ = reports.try_send(FromWorker::TaskProgress { task: task.into(), done, total });
        }
    }

    /// Times a validation. A trainer calls it for that of [`Trainer::finish`](super::Trainer::finish).
    pub fn validating<T>(this: Option<&Self>, validate: impl FnOnce() -> T) -> T {
        let started = clock::now();
        let result = validate();
        let micros = clock::micros(clock::now().saturating_sub(started));
        this.inspect(|it| _ = it.0.validation_micros.fetch_add(micros, Ordering::Relaxed));
        result
    }

    pub(super) fn take_validation_time(&self) -> Duration {
        Duration::from_micros(self.0.validation_micros.swap(0, Ordering::Relaxed))
    }

    /// The next action of [`Trainer::schedule`](super::Trainer::schedule) begins.
    pub fn begin(&self, action: Action) {
        self.progress();
        self.0.stages.lock().active = Some(action.chunk as usize);
        if let Some(stage) = self.active_stage() {
            // A stage that has failed is its supervisor's concern.
            let _ = stage.send_message(stage::Message::Begin(action));
        }
    }

    /// Whether the generation is over. Loading and initialization should poll it.
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.0.aborted.load(Ordering::SeqCst)
    }

    pub(super) fn set_aborted(&self, aborted: bool) {
        self.0.aborted.store(aborted, Ordering::SeqCst);
    }

    pub(super) fn count(&self) -> u64 {
        self.0.count.load(Ordering::Relaxed)
    }

    pub(super) fn active_stage(&self) -> Option<ActorRef<stage::Message>> {
        let stages = self.0.stages.lock();
        stages.actors.get(stages.active?).cloned()
    }

    pub(super) fn end_step(&self) {
        self.0.stages.lock().active = None;
    }

    pub(super) fn replace_stages(&self, actors: Vec<ActorRef<stage::Message>>) {
        let old = std::mem::replace(&mut *self.0.stages.lock(), Stages { actors, active: None });
        old.actors.iter().for_each(|stage| stage.stop(None));
    }
}
