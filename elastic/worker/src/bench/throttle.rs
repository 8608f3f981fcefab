//! CPU quotas without privileges: a process is stopped while it is over its quota.
//!
//! A fixed schedule of pauses would instead add a whole period to every barrier of a collective.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::processes::processor_time;

const TICK: Duration = Duration::from_millis(2);
/// A waiting process saves up its quota of at most this many seconds.
const BURST: f64 = 0.05;

/// A token bucket of CPU seconds. The process is stopped while its `credit` is negative.
struct Bucket {
    process: u32,
    quota: f64,
    used: f64,
    credit: f64,
}

/// Runs `work` while each process gets at most its share of one CPU.
pub(super) fn throttled<T>(processes: &[u32], quotas: &[f64], work: impl FnOnce() -> T) -> T {
    let bucket = |(&process, &quota)| {
        let used = processor_time(&[process]);
        Bucket { process, quota, used, credit: 0.0 }
    };
    let mut buckets: Vec<_> = processes.iter().zip(quotas).map(bucket).collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut last = Instant::now();
            while !done.load(Ordering::Relaxed) {
                std::thread::sleep(TICK);
                let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                buckets.iter_mut().for_each(|bucket| bucket.charge(elapsed));
            }
            buckets.iter().for_each(|bucket| bucket.signal(Signal::SIGCONT));
        });
        let result = work();
        done.store(true, Ordering::Relaxed);
        result
    })
}

impl Bucket {
    fn charge(&mut self, elapsed: Duration) {
        let (used, was_stopped) = (processor_time(&[self.process]), self.credit < 0.0);
        self.credit += self.quota * elapsed.as_secs_f64() - (used - self.used);
        (self.used, self.credit) = (used, self.credit.min(self.quota * BURST));
        if was_stopped != (self.credit < 0.0) {
            self.signal(if was_stopped { Signal::SIGCONT } else { Signal::SIGSTOP });
        }
    }

    fn signal(&self, signal: Signal) {
        // If the process has ended, the throttled work reports the failure.
        let _ = kill(Pid::from_raw(self.process.cast_signed()), signal);
    }
}
