//! A bounded queue with a thread that delivers it, so that a slow destination delays nothing else.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use common::console;
use parking_lot::{Condvar, Mutex};

const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// A destination. It may block.
pub(super) trait Sink: Send + 'static {
    type Item: Send + 'static;
    /// What warnings call the destination and its items, such as `("MLflow", "points")`.
    const NAMES: (&'static str, &'static str);
    /// With more items waiting, the oldest is dropped.
    const CAPACITY: usize;
    /// The most items of one delivery.
    const BATCH: usize = 1;
    /// The most attempts at one delivery. The pause between them doubles.
    const ATTEMPTS: u32;

    fn deliver(&mut self, items: &[Self::Item], status: &Status) -> Result<(), Failure>;
}

/// Why a delivery failed. The text is printed, so it holds no secret.
#[derive(Debug)]
pub(super) enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    /// These items are dropped.
    Rejected(String),
    /// Nothing more can be delivered.
    Unavailable(String),
}

/// What the producer and the thread share besides the items.
#[derive(Default)]
pub(super) struct Status {
    flags: Mutex<Flags>,
    changed: Condvar,
}

#[derive(Default)]
struct Flags {
    /// Items that are queued, and that are being delivered.
    waiting: usize,
    in_flight: usize,
    dropped: u64,
    /// The queue has overflowed since it was last empty.
    overflows: bool,
    stage: Stage,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Open,
    /// No more items come, and a failed delivery is repeated only once.
    Closed,
    /// Nothing more is delivered: the process is about to exit, or the sink is unavailable.
    Abandoned,
    /// The thread has ended.
    Done,
}

impl Status {
    pub(super) fn dropped(&self) -> u64 {
        self.flags.lock().dropped
    }

    /// Sleeps, and returns early with `false` if the process is about to exit.
    pub(super) fn sleep(&self, time: Duration) -> bool {
        !self.wait_for(Stage::Abandoned, time)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.wait_for(Stage::Closed, Duration::ZERO)
    }

    /// Returns whether the stage was reached.
    fn wait_for(&self, stage: Stage, time: Duration) -> bool {
        let mut flags = self.flags.lock();
        self.changed.wait_while_for(&mut flags, |it| it.stage < stage, time);
        flags.stage >= stage
    }

    fn advance(&self, stage: Stage) {
        let mut flags = self.flags.lock();
        flags.stage = flags.stage.max(stage);
        self.changed.notify_all();
    }
}

/// The producer's end.
pub(super) struct Outbox<S: Sink> {
    /// Lock `status.flags` before this.
    items: Arc<Mutex<VecDeque<S::Item>>>,
    status: Arc<Status>,
}

/// A handle to the thread of a destination, through which an exiting node shuts it down.
#[derive(Clone)]
pub(super) struct Closer {
    names: (&'static str, &'static str),
    status: Arc<Status>,
}

impl<S: Sink> Outbox<S> {
    pub(super) fn start(sink: S) -> Result<Self> {
        let items = Arc::default();
        let theirs = Arc::clone(&items);
        let run = move |status: &Arc<Status>| {
            Self { items: theirs, status: Arc::clone(status) }.run(sink)
        };
        Ok(Self { items, status: Closer::spawn(S::NAMES, run)?.status })
    }

    /// Queues `item` without waiting. If the queue is full, it drops the oldest item.
    pub(super) fn push(&self, item: S::Item) {
        let mut flags = self.status.flags.lock();
        if flags.stage > Stage::Open {
            return;
        }
        let mut items = self.items.lock();
        items.push_back(item);
        let is_full = items.len() > S::CAPACITY && items.pop_front().is_some();
        let is_first_overflow = is_full && !std::mem::replace(&mut flags.overflows, true);
        flags.waiting = items.len();
        flags.dropped += u64::from(is_full);
        drop((items, flags));
        self.status.changed.notify_all();
        if is_first_overflow {
            let (name, items) = S::NAMES;
            warn(&format!("{name} is {} {items} behind: the oldest are dropped", S::CAPACITY));
        }
    }

    pub(super) fn closer(&self) -> Closer {
        Closer { names: S::NAMES, status: Arc::clone(&self.status) }
    }

    fn run(&self, mut sink: S) {
        let (name, status) = (S::NAMES.0, &*self.status);
        // An outage gets one warning, and so does a repeated rejection.
        let mut warned: Option<String> = None;
        while let Some(batch) = self.take() {
            let mut result = sink.deliver(&batch, status);
            for attempt in 1..S::ATTEMPTS {
                let Err(Failure::Transient(why)) = &result else { break };
                if warned.replace(why.clone()).is_none() {
                    warn(&format!("{name}: {why}; retrying, and training continues"));
                }
                let pause = job_types::backoff(FIRST_PAUSE, MAX_PAUSE, attempt - 1);
                let is_closed = status.wait_for(Stage::Closed, pause);
                result = sink.deliver(&batch, status);
                if is_closed && matches!(result, Err(Failure::Transient(_))) {
                    return;
                }
            }
            match result {
                Ok(()) => warned = None,
                Err(Failure::Unavailable(why)) => {
                    let mut flags = status.flags.lock();
                    (flags.waiting, flags.in_flight, flags.stage) = (0, 0, Stage::Abandoned);
                    drop(flags);
                    return warn(&why);
                }
                Err(Failure::Transient(why) | Failure::Rejected(why)) => {
                    let mut flags = status.flags.lock();
                    flags.dropped += std::mem::take(&mut flags.in_flight) as u64;
                    drop(flags);
                    if warned.replace(why.clone()).as_ref() != Some(&why) {
                        warn(&format!("{name}: {why}"));
                    }
                }
            }
        }
    }

    /// Waits for the next batch. There is none once the queue is closed and empty.
    fn take(&self) -> Option<Vec<S::Item>> {
        let mut flags = self.status.flags.lock();
        flags.in_flight = 0;
        flags.overflows &= flags.waiting > 0;
        let is_idle = |flags: &mut Flags| flags.waiting == 0 && flags.stage == Stage::Open;
        self.status.changed.wait_while(&mut flags, is_idle);
        if flags.waiting == 0 || flags.stage >= Stage::Abandoned {
            return None;
        }
        flags.in_flight = flags.waiting.min(S::BATCH);
        flags.waiting -= flags.in_flight;
        Some(self.items.lock().drain(..flags.in_flight).collect())
    }
}

impl Closer {
    /// Starts a destination's thread. `names` are as in [`Sink::NAMES`].
    pub(super) fn spawn(
        names: (&'static str, &'static str),
        run: impl FnOnce(&Arc<Status>) + Send + 'static,
    ) -> Result<Self> {
        let status = Arc::<Status>::default();
        let theirs = Arc::clone(&status);
        let thread = std::thread::Builder::new().name("outbox".into()).spawn(move || {
            run(&theirs);
            theirs.advance(Stage::Done);
        });
        thread.context("cannot start a thread")?;
        Ok(Self { names, status })
    }

    /// Lets the thread end once it has delivered what is queued.
    pub(super) fn close(&self) {
        self.status.advance(Stage::Closed);
    }

    pub(super) fn is_done(&self) -> bool {
        self.status.wait_for(Stage::Done, Duration::ZERO)
    }

    /// Gives up on the rest, and reports what was lost. A sink gets `grace` to clean up.
    pub(super) fn abandon(&self, grace: Duration) {
        self.status.advance(Stage::Abandoned);
        self.status.wait_for(Stage::Done, grace);
        let flags = self.status.flags.lock();
        let lost = flags.dropped + (flags.waiting + flags.in_flight) as u64;
        drop(flags);
        if lost > 0 {
            let (name, items) = self.names;
            warn(&format!("{name}: {items} that failed or were dropped: {lost}"));
        }
    }
}

/// Prints a warning as one line, and logs it. It may quote a server or a user's program.
pub(super) fn warn(text: &str) {
    let line = format!("{text:.1000}").replace(char::is_control, " ");
    tracing::warn!("{line}");
    console::err(&format!("elastic: warning: {line}"));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// Reports each attempt, and then waits for its result.
    struct Scripted(Sender<(Vec<u32>, u64)>, Receiver<Result<(), Failure>>);

    impl Sink for Scripted {
        type Item = u32;
        const NAMES: (&'static str, &'static str) = ("the sink", "items");
        const CAPACITY: usize = 3;
        const BATCH: usize = 2;
        const ATTEMPTS: u32 = 2;

        fn deliver(&mut self, items: &[u32], status: &Status) -> Result<(), Failure> {
            self.0.send((items.to_vec(), status.dropped())).unwrap();
            self.1.recv().unwrap()
        }
    }

    #[test]
    fn a_blocked_sink_costs_the_oldest_items_and_retries_are_bounded() {
        let ((report, attempts), (answer, results)) = (channel(), channel());
        let outbox = Outbox::start(Scripted(report, results)).unwrap();
        outbox.push(0);
        assert_eq!(attempts.recv().unwrap(), (vec![0], 0));
        (1..=10).for_each(|item| outbox.push(item));
        let down = || Err(Failure::Transient("down".into()));
        [down(), down(), Ok(()), Ok(())].into_iter().for_each(|it| answer.send(it).unwrap());
        let seen = Vec::from_iter(attempts.iter().take(3));
        assert_eq!(seen, [(vec![0], 7), (vec![8, 9], 8), (vec![10], 8)]);
        outbox.closer().close();
        assert!(attempts.recv().is_err(), "the thread has ended");
    }
}
