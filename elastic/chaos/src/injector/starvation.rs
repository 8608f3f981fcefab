//! CPU starvation without loading the machine: each process is stopped most of the time.

use std::{
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use rustix::process::{Signal, pidfd_send_signal};

use crate::Random;

pub(super) struct Starvation {
    /// Each process's pidfd, and until when it is stopped, or `None` while it runs.
    processes: Vec<(OwnedFd, Option<Instant>)>,
    latency: Duration,
    random: Random,
}

impl Starvation {
    /// Each process is stopped for random periods of up to `latency`.
    pub(super) fn new(processes: Vec<OwnedFd>, latency: Duration, seed: u64) -> Self {
        let processes = processes.into_iter().map(|process| (process, None)).collect();
        Self { processes, latency, random: Random::from(seed) }
    }

    /// Stops the running processes, and resumes those whose wait is over until the next call.
    pub(super) fn advance(&mut self, now: Instant) {
        for (process, stopped_until) in &mut self.processes {
            *stopped_until = match *stopped_until {
                None => Some(now + self.random.pause(0, self.latency.as_millis() as usize)),
                Some(until) => Some(until).filter(|until| now < *until),
            };
            let signal = if stopped_until.is_some() { Signal::STOP } else { Signal::CONT };
            _ = pidfd_send_signal(&*process, signal);
        }
    }

    pub(super) fn end(self) {
        self.processes.iter().for_each(|(process, _)| _ = pidfd_send_signal(process, Signal::CONT));
    }
}
