//! Streams and events: a thread for each stream, which does its tasks in order.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Condvar, LazyLock, Mutex, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
        mpsc::{Sender, channel},
    },
};

use crate::{
    counters::Counter,
    lock,
    memory::{self, Range},
    races::{Access, Clock, Stamp},
    transfer,
};

pub type Task = Box<dyn FnOnce() + Send>;

/// Every stream that was created; its index is its number.
static STREAMS: Mutex<Vec<Weak<Queue>>> = Mutex::new(Vec::new());

/// What the host has waited for. It precedes all work that is queued afterwards.
static HOST: LazyLock<Mutex<Clock>> = LazyLock::new(Mutex::default);

/// All-gathers that compute has not waited for, each with the matmul count at its start.
static GATHERS: Mutex<Vec<(Stamp, u64)>> = Mutex::new(Vec::new());

static IGNORED_WAIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Hides the Nth stream wait from now, counted from 0, from the race checker. The stream still
/// waits, so the results stay valid and one process can try each wait in turn.
#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleIgnoreWait(nth: u64) {
    IGNORED_WAIT.store(Counter::StreamWaits.get() + nth, SeqCst);
}

#[derive(Clone, Debug)]
pub struct Stream(Arc<Queue>);

#[derive(Debug)]
struct Queue {
    device: u32,
    is_default: bool,
    tasks: Sender<Task>,
    unfinished: Arc<AtomicUsize>,
    position: Mutex<Stamp>,
}

/// Set once, and waited for.
#[derive(Debug, Default)]
pub struct Flag(Mutex<bool>, Condvar);

impl Flag {
    pub fn set(&self) {
        *lock(&self.0) = true;
        self.1.notify_all();
    }

    pub fn is_set(&self) -> bool {
        *lock(&self.0)
    }

    pub fn wait(&self) {
        let mut set = lock(&self.0);
        while !*set {
            set = self.1.wait(set).unwrap_or_else(std::sync::PoisonError::into_inner);
        }
    }
}

/// One recording of an event.
#[derive(Clone, Debug)]
pub struct Recording {
    stamp: Stamp,
    done: Arc<Flag>,
}

impl Recording {
    pub fn query(&self) -> bool {
        let done = self.done.is_set();
        if done {
            transfer::complete_until(&self.stamp);
        }
        done
    }
}

/// Blocks the host until all these events have happened.
pub fn synchronize(events: impl IntoIterator<Item = Recording>) {
    Counter::HostWaits.add(1);
    for event in events {
        crate::trace::position("synchronize", &event.stamp);
        event.done.wait();
        lock(&HOST).include(&event.stamp);
        lock(&GATHERS).retain(|(gather, _)| !gather.precedes(&event.stamp));
        transfer::complete_until(&event.stamp);
    }
}

/// Blocks the host until all streams of a device are done.
pub fn synchronize_device(device: u32) {
    let queues: Vec<_> = lock(&STREAMS).iter().filter_map(Weak::upgrade).collect();
    let own = queues.into_iter().filter(|queue| queue.device == device);
    synchronize(own.map(|queue| Stream(queue).record()));
}

impl Stream {
    pub fn start(device: u32) -> Self {
        Self::spawn(device, false)
    }

    fn spawn(device: u32, is_default: bool) -> Self {
        let (tasks, todo) = channel::<Task>();
        let unfinished = Arc::new(AtomicUsize::new(0));
        let left = Arc::clone(&unfinished);
        let run = move || {
            for task in todo {
                // A stream that silently stopped would look like a hung peer.
                if std::panic::catch_unwind(std::panic::AssertUnwindSafe(task)).is_err() {
                    std::process::abort();
                }
                left.fetch_sub(1, SeqCst);
            }
        };
        let thread = std::thread::Builder::new().name("double-stream".into()).spawn(run);
        thread.expect("a thread for a stream");
        let mut streams = lock(&STREAMS);
        let position = Stamp { stream: streams.len(), tick: 0, after: Clock::default() }.into();
        let queue = Arc::new(Queue { device, is_default, tasks, unfinished, position });
        streams.push(Arc::downgrade(&queue));
        Self(queue)
    }

    /// The default stream of a device.
    pub fn of_device(device: u32) -> Self {
        static DEFAULT: Mutex<BTreeMap<u32, Stream>> = Mutex::new(BTreeMap::new());
        lock(&DEFAULT).entry(device).or_insert_with(|| Self::spawn(device, true)).clone()
    }

    pub fn push(&self, task: impl FnOnce() + Send + 'static) {
        self.0.unfinished.fetch_add(1, SeqCst);
        // The thread ends after the last sender.
        let _ = self.0.tasks.send(Box::new(task));
    }

    /// Like `push`, for a task that never blocks: an idle stream runs it on the calling thread.
    pub fn run(&self, task: impl FnOnce() + Send + 'static) {
        if self.is_idle() { task() } else { self.push(task) }
    }

    fn is_idle(&self) -> bool {
        self.0.unfinished.load(SeqCst) == 0
    }

    pub fn mark(&self) -> Arc<Flag> {
        // Setting a flag is a system call, and the stand-in marks its stream for each operand.
        if self.is_idle() {
            return Arc::new(Flag(Mutex::new(true), Condvar::new()));
        }
        let flag = Arc::new(Flag::default());
        let set = Arc::clone(&flag);
        self.push(move || set.set());
        flag
    }

    pub fn record(&self) -> Recording {
        let stamp = self.stamp();
        crate::trace::position("record", &stamp);
        Recording { stamp, done: self.mark() }
    }

    /// Makes later work of this stream wait for an event.
    pub fn wait_for(&self, event: Recording) {
        if Counter::StreamWaits.get() != IGNORED_WAIT.load(SeqCst) {
            lock(&self.0.position).after.include(&event.stamp);
        }
        Counter::StreamWaits.add(1);
        crate::trace::wait(self, &event.stamp);
        if self.0.is_default {
            let mut gathers = lock(&GATHERS);
            let awaited = gathers.extract_if(.., |(gather, _)| gather.precedes(&event.stamp));
            let overlapped = awaited.filter(|(_, matmuls)| *matmuls < Counter::Matmuls.get());
            Counter::OverlappedGathers.add(overlapped.count() as u64);
        }
        if !event.done.is_set() {
            self.push(move || event.done.wait());
        }
    }

    /// The position of the work that is being queued.
    pub fn stamp(&self) -> Stamp {
        let mut position = lock(&self.0.position);
        position.tick += 1;
        position.after.join(&lock(&HOST));
        position.clone()
    }

    /// Tells the race checker what the work that is being queued reads and writes.
    pub fn declare(&self, what: &'static str, reads: &[Range], writes: &[Range]) {
        let stamp = self.stamp();
        for (ranges, writes) in [(reads, false), (writes, true)] {
            for &range in ranges.iter().filter(|range| range.bytes > 0) {
                let access = Access { what, range, writes, stamp: stamp.clone() };
                match memory::find(range.address) {
                    Some(allocation) => allocation.record(access),
                    None => crate::races::report(format_args!("{access} uses freed memory")),
                }
            }
        }
    }

    /// Notes that the work that is being queued is an all-gather.
    pub fn declare_gather(&self) {
        Counter::Gathers.add(1);
        let gather = (self.stamp(), Counter::Matmuls.get());
        lock(&GATHERS).push(gather);
    }
}
