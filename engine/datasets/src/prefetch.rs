//! Fetches samples before they are needed, so that slow storage delays no step, and storage that
//! hangs blocks no thread that holds training state.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use crate::Error;

const ABORT_POLL: Duration = Duration::from_millis(20);
const FIRST_BACKOFF: Duration = Duration::from_millis(40);
const MAX_BACKOFF: Duration = Duration::from_millis(5120);

/// Holds the bytes of the samples that were last requested, and no others.
#[derive(Debug)]
pub struct Prefetcher(Arc<Shared>);

/// Why [`Prefetcher::wait`] gave up.
#[derive(Debug, PartialEq, Eq)]
pub enum WaitError {
    /// The caller's `abort` function returned true.
    Aborted,
    /// A sample did not arrive in time.
    TimedOut {
        /// The sample.
        sample: u64,
        /// The error of the latest read, if it failed.
        last_error: Option<String>,
    },
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    queued: Condvar,
    fetched: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// How often each sample was requested.
    wanted: HashMap<u64, usize>,
    queue: VecDeque<u64>,
    in_flight: HashSet<u64>,
    /// `None` after an error that retrying does not cure.
    done: HashMap<u64, Option<Vec<u8>>>,
    last_error: Option<String>,
    closed: bool,
}

impl Prefetcher {
    /// Starts the threads that call `fetch`. Fails if a thread cannot start.
    pub fn start(
        threads: usize,
        fetch: impl Fn(u64) -> Result<Vec<u8>, Error> + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let prefetcher = Self(Arc::default());
        for _ in 0..threads {
            let (shared, fetch) = (Arc::clone(&prefetcher.0), fetch.clone());
            thread::Builder::new().name("data-prefetch".into()).spawn(move || shared.run(fetch))?;
        }
        Ok(prefetcher)
    }

    /// Replaces the wanted samples. The most urgent come first.
    pub fn request(&self, samples: &[u64]) {
        let state = &mut *self.0.state.lock();
        state.wanted.clear();
        state.queue.clear();
        state.want(samples);
        state.done.retain(|sample, _| state.wanted.contains_key(sample));
        self.0.queued.notify_all();
    }

    /// Requests `new` samples after all others, and takes back one request for each `used` one.
    pub fn advance(&self, used: &[u64], new: &[u64]) {
        let state = &mut *self.0.state.lock();
        state.want(new);
        for sample in used {
            match state.wanted.get_mut(sample) {
                Some(count @ 2..) => *count -= 1,
                _ => _ = (state.wanted.remove(sample), state.done.remove(sample)),
            }
        }
        self.0.queued.notify_all();
    }

    /// Waits until the requested `samples` have arrived or failed. Fails on `abort`, or after
    /// waiting `timeout` for one sample.
    pub fn wait(
        &self,
        samples: &[u64],
        timeout: Duration,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), WaitError> {
        for &sample in samples {
            let started = Instant::now();
            loop {
                let mut state = self.0.state.lock();
                if state.done.contains_key(&sample) {
                    break;
                }
                if started.elapsed() > timeout {
                    let last_error = state.last_error.clone();
                    return Err(WaitError::TimedOut { sample, last_error });
                }
                self.0.fetched.wait_for(&mut state, ABORT_POLL);
                drop(state);
                if abort() {
                    return Err(WaitError::Aborted);
                }
            }
        }
        Ok(())
    }

    /// Returns a fetched sample. On `None`, the caller reads it directly, which reports any error.
    #[must_use]
    pub fn get(&self, sample: u64) -> Option<Vec<u8>> {
        self.0.state.lock().done.get(&sample)?.clone()
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.request(&[]);
    }
}

impl State {
    fn want(&mut self, samples: &[u64]) {
        for sample in samples {
            let count = self.wanted.entry(*sample).or_default();
            *count += 1;
            if *count == 1 && !self.in_flight.contains(sample) && !self.done.contains_key(sample) {
                self.queue.push_back(*sample);
            }
        }
    }
}

impl Shared {
    fn wait_for_work(&self) -> Option<u64> {
        let is_idle = |state: &mut State| state.queue.is_empty() && !state.closed;
        let mut state = self.state.lock();
        self.queued.wait_while(&mut state, is_idle);
        let sample = state.queue.pop_front()?;
        state.in_flight.insert(sample);
        Some(sample)
    }

    fn run(&self, fetch: impl Fn(u64) -> Result<Vec<u8>, Error>) {
        let mut failures = 0;
        while let Some(sample) = self.wait_for_work() {
            let result = fetch(sample);
            let transient = result.as_ref().err().filter(|error| error.is_transient());
            failures = if transient.is_some() { failures + 1 } else { 0 };
            if let Some(error) = transient {
                tracing::warn!(%error, "retrying a dataset read");
                thread::sleep(job_types::backoff(FIRST_BACKOFF, MAX_BACKOFF, failures - 1));
            }
            let mut state = self.state.lock();
            state.in_flight.remove(&sample);
            state.last_error = transient.map(|error| match error {
                Error::Io { source, .. } => source.to_string(),
                error => error.to_string(),
            });
            if !state.wanted.contains_key(&sample) {
                continue;
            }
            if failures > 0 {
                state.queue.push_front(sample);
            } else {
                state.done.insert(sample, result.ok());
                self.fetched.notify_all();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

    use super::*;

    #[test]
    fn an_outage_delays_only_samples_that_were_not_fetched_before_it() {
        static DOWN: AtomicBool = AtomicBool::new(false);
        static SERVED: AtomicU64 = AtomicU64::new(0);
        static REFUSED: AtomicU64 = AtomicU64::new(0);
        let fail = |kind: io::ErrorKind| Err(Error::Io { path: "".into(), source: kind.into() });
        let prefetcher = Prefetcher::start(2, move |sample| match sample {
            404 => fail(io::ErrorKind::NotFound),
            _ if DOWN.load(SeqCst) => {
                REFUSED.fetch_add(1, SeqCst);
                fail(io::ErrorKind::Other)
            }
            _ => {
                SERVED.fetch_add(1, SeqCst);
                Ok(vec![sample as u8])
            }
        })
        .expect("threads");
        prefetcher.request(&[1, 2, 2, 3, 404]);
        let long = Duration::from_secs(600);
        assert_eq!(prefetcher.wait(&[1, 2, 3, 404], long, &|| false), Ok(()));
        assert_eq!(prefetcher.get(404), None);
        DOWN.store(true, SeqCst);
        prefetcher.request(&[2, 3, 4]);
        assert_eq!(prefetcher.wait(&[2, 3], long, &|| true), Ok(()));
        let retried = || REFUSED.load(SeqCst) > 1;
        assert_eq!(prefetcher.wait(&[4], long, &retried), Err(WaitError::Aborted));
        let late = WaitError::TimedOut { sample: 4, last_error: Some("other error".into()) };
        assert_eq!(prefetcher.wait(&[3, 4], Duration::ZERO, &|| false), Err(late));
        DOWN.store(false, SeqCst);
        assert_eq!(prefetcher.wait(&[4], long, &|| false), Ok(()));
        assert_eq!([1, 3, 4].map(|it| prefetcher.get(it)), [None, Some(vec![3]), Some(vec![4])]);
        assert_eq!(SERVED.load(SeqCst), 4);
    }
}
