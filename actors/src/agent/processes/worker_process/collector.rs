//! The agent's thread that fetches one worker's stack traces from the [`Lifeline`], their shared
//! memory. It is a thread because symbol tables are large and may be on a slow disk.

use std::{
    collections::BTreeMap,
    fs, io,
    sync::mpsc::{SyncSender, sync_channel},
    time::Duration,
};

use job_types::Generation;
use tokio::sync::oneshot;

use crate::{
    agent::processes::supervisor::{Report, Supervisor},
    clock,
    lifeline::Lifeline,
    observer::stacks::{ALL_THREADS, Cause, DEVICE_THREAD, Stacks, Thread},
};

/// How long a worker has to write its stacks.
pub(super) const DEADLINE: Duration = Duration::from_millis(1200);

/// The most exceptions and panics that are recorded for one process.
const MAX_ERRORS: u32 = 8;

pub(super) enum Order {
    /// Takes the stacks of a rank that waits, and keeps them in memory.
    Sample,
    /// Records the stacks that the last `Sample` took.
    Keep(Cause),
    /// Takes and records all stacks. The sender is dropped once the process may be killed.
    Hung(oneshot::Sender<()>),
    /// Only records a crash that the worker has dumped by itself, as every order does first.
    Fetch,
}

/// A generation, and the worker's rank in it.
pub(super) type Place = (Generation, Option<u32>);

pub(super) fn spawn(
    pid: u32,
    lifeline: Lifeline,
    agent: Supervisor,
) -> io::Result<SyncSender<(Order, Place)>> {
    let (sender, orders) = sync_channel(8);
    let record = move |cause, (generation, rank): Place, dump: &str, threads| {
        let mut stacks = Stacks { generation, rank, cause, ..Stacks::default() };
        stacks.parse(dump, pid, threads);
        agent.send(Report::Stacks(Box::new(stacks)));
    };
    std::thread::Builder::new().name("stacks".into()).spawn(move || {
        let (mut sample, mut errors) = (None::<(Place, String)>, 0);
        for (order, place) in orders {
            let dump = lifeline.take_dump();
            if let Some(at) = dump.find("@error ").filter(|_| errors < MAX_ERRORS) {
                errors += 1;
                record(Cause::Crashed, place, &dump[at..], BTreeMap::new());
            }
            match order {
                Order::Sample => {
                    request_dump(&lifeline, DEVICE_THREAD);
                    let dump = lifeline.take_dump();
                    match dump.find("@error ") {
                        Some(at) => record(Cause::Crashed, place, &dump[at..], BTreeMap::new()),
                        None => sample = Some((place, dump)).filter(|(_, dump)| !dump.is_empty()),
                    }
                }
                Order::Keep(cause) => {
                    if let Some((place, dump)) = sample.take() {
                        record(cause, place, &dump, BTreeMap::new());
                    }
                }
                Order::Hung(taken) => {
                    let threads = thread_states(pid);
                    let state = threads.get(&pid).and_then(|main| main.state.as_ref());
                    // A stopped, traced or zombie process cannot answer.
                    if state.is_some_and(|state| !state.starts_with(['T', 't', 'Z'])) {
                        request_dump(&lifeline, ALL_THREADS);
                    }
                    drop(taken);
                    sample = None;
                    record(Cause::Hung, place, &lifeline.take_dump(), threads);
                }
                Order::Fetch => {}
            }
        }
    })?;
    Ok(sender)
}

fn request_dump(lifeline: &Lifeline, request: u32) {
    let (dump_count, deadline) = (lifeline.dumps(), clock::now() + DEADLINE);
    lifeline.request(request);
    // A worker that can answer raises the count at its start, so do not wait if the count is 0.
    while dump_count > 0 && lifeline.dumps() == dump_count && clock::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    lifeline.request(0); // Withdraws the request.
}

/// Each thread's name, state and wait channel from `/proc`, even if the thread cannot run.
fn thread_states(pid: u32) -> BTreeMap<u32, Thread> {
    let thread = |entry: fs::DirEntry| {
        let read = |name| fs::read_to_string(entry.path().join(name)).unwrap_or_default();
        let (stat, channel) = (read("stat"), read("wchan"));
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let state = format!("{rest:.1} {}", channel.trim_start_matches('0')).trim_end().into();
        let thread = Thread { name: name.into(), state: Some(state), frames: Vec::new() };
        Some((entry.file_name().to_str()?.parse().ok()?, thread))
    };
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(thread).collect()
}
