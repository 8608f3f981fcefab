//! The threads that notice an abort request, a deadline or an NCCL error while the launching
//! thread computes, or is blocked behind a hung collective.
//!
//! The poller queries CUDA events, so the driver can block it too. The watchdog never calls CUDA:
//! it serves abort requests, and checks errors and deadlines (`poll_blind`) for a blocked poller.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, poll};

use super::registry::Registry;
use crate::collective::{
    Error,
    host::{bootstrap::dial::Wake, wire::exchange::timespec},
};

/// The time between checks. An abort request wakes the threads at once.
const INTERVAL: Duration = Duration::from_millis(20);

/// The poller counts as blocked after missing this many intervals. Unlike a time, the count
/// does not grow while the whole process is stopped.
const MAX_MISSED: u32 = 50;

#[derive(Debug)]
pub(super) struct Watchdog {
    registry: Arc<Registry>,
    stop: Arc<Wake>,
    threads: Vec<JoinHandle<()>>,
}

impl Watchdog {
    pub(super) fn start(registry: &Arc<Registry>) -> Result<Self, Error> {
        let (registry, stop) = (Arc::clone(registry), Arc::new(Wake::new()?));
        let mut watchdog = Self { registry, stop, threads: Vec::new() };
        let missed = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&missed);
        watchdog.spawn("nccl-watchdog", move |registry| {
            registry.check()?;
            if counted.fetch_add(1, Relaxed) < MAX_MISSED { Ok(()) } else { registry.poll_blind() }
        })?;
        watchdog.spawn("nccl-poller", move |registry| {
            registry.pending().map(|_| missed.store(0, Relaxed))
        })?;
        Ok(watchdog)
    }

    /// Starts a thread that repeats `check`, and fails the generation with its error.
    fn spawn(
        &mut self,
        name: &str,
        check: impl Fn(&Registry) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let (registry, stop) = (Arc::clone(&self.registry), Arc::clone(&self.stop));
        let run = move || {
            loop {
                if let Err(error) = check(&registry) {
                    registry.fail_outside_operation(error);
                    return;
                }
                let mut set = [
                    PollFd::new(&*stop, PollFlags::IN),
                    PollFd::new(&registry.abort, PollFlags::IN),
                ];
                // An interruption only shortens the interval.
                let _ = poll(&mut set, Some(&timespec(INTERVAL)));
                if !set[0].revents().is_empty() {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(run);
        self.threads.push(thread.map_err(|error| Error::system("spawn", error))?);
        Ok(())
    }

    /// Ends the threads. After a failure it does not wait, because the driver may never return.
    pub(super) fn stop(&mut self) {
        self.stop.wake();
        for thread in self.threads.drain(..).filter(|_| self.registry.check().is_ok()) {
            let _ = thread.join();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop();
    }
}
