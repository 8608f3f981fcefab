//! The thread that notices an abort request, a deadline or an NCCL error while the launching
//! thread computes, or is blocked behind a hung collective.

use std::{sync::Arc, thread::JoinHandle, time::Duration};

use rustix::event::{PollFd, PollFlags, poll};

use super::registry::Registry;
use crate::collective::{
    Error,
    host::{bootstrap::dial::Wake, wire::exchange::timespec},
};

/// An abort request wakes the thread at once.
const INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Watchdog {
    stop: Arc<Wake>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    pub(super) fn start(registry: &Arc<Registry>) -> Result<Self, Error> {
        let (registry, stop) = (Arc::clone(registry), Arc::new(Wake::new()?));
        let stopped = Arc::clone(&stop);
        let run = move || {
            if let Err(error) = watch(&registry, &stopped) {
                registry.fail(error);
            }
        };
        let thread = std::thread::Builder::new().name("nccl-watchdog".into()).spawn(run);
        Ok(Self { stop, thread: Some(thread.map_err(|error| Error::system("spawn", error))?) })
    }

    pub(super) fn stop(&mut self) {
        self.stop.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop();
    }
}

fn watch(registry: &Registry, stop: &Wake) -> Result<(), Error> {
    loop {
        registry.pending()?;
        let mut set =
            [PollFd::new(stop, PollFlags::IN), PollFd::new(&registry.abort, PollFlags::IN)];
        // An interruption only shortens the interval.
        let _ = poll(&mut set, Some(&timespec(INTERVAL)));
        if !set[0].revents().is_empty() {
            return Ok(());
        }
    }
}
