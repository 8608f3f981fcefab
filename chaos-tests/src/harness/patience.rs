//! Waits that follow a job's progress, so that a slow or busy machine fails no test.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// A job may train for ever without doing what a test waits for, so a wait ends after so many
/// periods even with progress.
const MAX_PERIODS: u32 = 8;

/// A time limit that starts again if a node has logged a step or an event meanwhile.
#[derive(Debug)]
pub struct Patience {
    folder: PathBuf,
    period: Duration,
    since: Instant,
    logged: u64,
    periods: u32,
}

impl Patience {
    /// Follows the nodes whose folders are anywhere below `folder`.
    #[must_use]
    pub fn new(folder: &Path, period: Duration) -> Self {
        let (since, logged) = (Instant::now(), logged(folder));
        Self { folder: folder.into(), period, since, logged, periods: 1 }
    }

    /// Whether a whole period has passed without progress, or the last one with it.
    pub fn is_over(&mut self) -> bool {
        self.since.elapsed() >= self.period && !self.renew()
    }

    /// Repeats a wait of one period until it succeeds or the patience is over.
    pub(super) fn repeat<T>(
        mut self,
        mut wait: impl FnMut(Duration) -> Result<T, String>,
    ) -> Result<T, String> {
        loop {
            match wait(self.period) {
                Err(_) if self.renew() => {}
                Err(why) if self.periods > 1 => {
                    return Err(format!("{why}, in the last of {} such waits", self.periods));
                }
                result => return result,
            }
        }
    }

    fn renew(&mut self) -> bool {
        let logged = logged(&self.folder);
        if logged == self.logged || self.periods == MAX_PERIODS {
            return false;
        }
        (self.since, self.logged, self.periods) = (Instant::now(), logged, self.periods + 1);
        true
    }
}

/// The bytes of steps and events below a folder. Other logs also grow while a job is stuck.
fn logged(folder: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_dir() => logged(&entry.path()),
        Ok(file) if ["metrics.jsonl", "events.jsonl"].iter().any(|it| entry.file_name() == *it) => {
            file.len()
        }
        _ => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The periods for which both kinds of waits last, if `file` grows in the first `growing`.
    fn periods(file: &str, growing: u32) -> [u32; 2] {
        [false, true].map(|repeats| {
            let folder = tempfile::tempdir().unwrap();
            let node = folder.path().join("outputs/nodes/n1");
            fs::create_dir_all(&node).unwrap();
            let (mut patience, mut count) = (Patience::new(folder.path(), Duration::ZERO), 0);
            let mut wait = |_| {
                count += 1;
                fs::write(node.join(file), "\n".repeat(count.min(growing) as usize)).unwrap();
                Err::<(), _>(String::new())
            };
            if repeats {
                patience.repeat(wait).unwrap_err();
            } else {
                while wait(Duration::ZERO).is_err() && !patience.is_over() {}
            }
            count
        })
    }

    #[test]
    fn a_wait_ends_with_the_first_period_without_a_step_or_an_event() {
        assert_eq!(periods("metrics.jsonl", 0), [1; 2]);
        assert_eq!(periods("metrics.jsonl", 3), [4; 2]);
        assert_eq!(periods("events.jsonl", 3), [4; 2]);
        assert_eq!(periods("agent.log", 3), [1; 2]);
    }

    #[test]
    fn a_job_that_trains_for_ever_ends_a_wait_too() {
        assert_eq!(periods("metrics.jsonl", u32::MAX), [MAX_PERIODS; 2]);
    }
}
