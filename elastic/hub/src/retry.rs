//! Retries requests to the Hugging Face Hub, with backoff and with waits for rate limits.

use std::time::Duration;

use common::{console, error::describe};
use reqwest::{StatusCode, header::HeaderMap};

/// Attempts for a request, or for a download that makes no progress.
const ATTEMPTS: u32 = 5;
/// How long a request waits for rate limits: three of the hub's windows of five minutes, each with
/// a margin.
const MAX_WAIT: Duration = Duration::from_secs(16 * 60);
/// The wait for a rate limit that does not say when it ends.
const DEFAULT_WAIT: Duration = Duration::from_secs(60);

/// A failure of the hub or the cache.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) retry: Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Never,
    Backoff,
    After(Duration),
}

impl Failure {
    pub(super) fn is_transient(&self) -> bool {
        self.retry != Retry::Never
    }

    pub(super) fn context(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, retry: Retry::Never }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        describe(error).into()
    }
}

/// Reads `RateLimit: "api";r=0;t=55` or else `Retry-After: 55`. Like the Python client, it adds a
/// second for rounding, and ignores a date.
pub(super) fn requested_wait(status: StatusCode, headers: &HeaderMap) -> Retry {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let is_limited = status == StatusCode::TOO_MANY_REQUESTS;
    let limits = if is_limited { header("ratelimit") } else { None };
    let limits = limits.unwrap_or_default().replace(' ', "");
    let exhausted = limits.split(',').filter(|limit| limit.split(';').any(|part| part == "r=0"));
    let reset = |limit: &str| limit.split(';').find_map(|p| p.strip_prefix("t=")?.parse().ok());
    let seconds: Option<u64> =
        exhausted.filter_map(reset).max().or_else(|| header("retry-after")?.trim().parse().ok());
    match seconds {
        Some(seconds) => Retry::After(Duration::from_secs(seconds.saturating_add(1))),
        None if is_limited => Retry::After(DEFAULT_WAIT),
        None => Retry::Backoff,
    }
}

/// Repeats an attempt within the limits, which start over whenever `progress` grows.
pub(super) fn retry<T>(
    progress: impl Fn() -> u64,
    attempt: impl Fn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let (mut spent, mut furthest) = (Spent::default(), progress());
    loop {
        let failure = match attempt() {
            Ok(value) => return Ok(value),
            Err(failure) => failure,
        };
        if progress() > furthest {
            (spent, furthest) = (Spent::default(), progress());
        }
        let Some(pause) = spent.pause(failure.retry) else { return Err(failure) };
        if matches!(failure.retry, Retry::After(_)) {
            console::err(&format!("elastic: {failure}: retrying in {} s", pause.as_secs()));
        }
        std::thread::sleep(pause);
    }
}

#[derive(Default)]
struct Spent {
    failures: u32,
    waited: Duration,
}

impl Spent {
    /// Records a failure, and returns the pause before the next attempt, or `None` to give up.
    fn pause(&mut self, retry: Retry) -> Option<Duration> {
        match retry {
            Retry::Never => None,
            Retry::Backoff => {
                let pause = job_types::backoff(Duration::from_secs(1), MAX_WAIT, self.failures);
                self.failures += 1;
                (self.failures < ATTEMPTS).then_some(pause)
            }
            Retry::After(wait) => {
                self.waited = self.waited.saturating_add(wait);
                (self.waited <= MAX_WAIT).then_some(wait)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(seconds: u64) -> Retry {
        Retry::After(Duration::from_secs(seconds))
    }

    #[test]
    fn the_headers_say_how_long_to_wait() {
        for (status, limit, retry_after, expected) in [
            (429, r#""api";r=0;t=55"#, "7", after(56)),
            (429, r#""a"; r=0; t=5, "b"; t=9; r=0, "c";r=1;t=99"#, "", after(10)),
            (429, r#""api";r=3;t=55"#, "7", after(8)),
            (429, "", "Wed, 21 Oct 2015 07:28:00 GMT", after(60)),
            (429, "", "18446744073709551615", after(u64::MAX)),
            (503, "", "7", after(8)),
            (503, r#""api";r=0;t=55"#, "-1", Retry::Backoff),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("ratelimit", limit.parse().unwrap());
            headers.insert("retry-after", retry_after.parse().unwrap());
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(requested_wait(status, &headers), expected, "{status} {headers:?}");
        }
    }

    #[test]
    fn every_kind_of_retry_ends() {
        for (retry, pauses) in [
            (Retry::Never, 0),
            (Retry::Backoff, 4),
            (after(301), 3),
            (after(1), 960),
            (after(u64::MAX), 0),
        ] {
            let mut spent = Spent::default();
            assert_eq!((0..9999).map_while(|_| spent.pause(retry)).count(), pauses, "{retry:?}");
        }
    }
}
