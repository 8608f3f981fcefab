//! Items for the other crates of this workspace. They may change in any release.

use std::time::Duration;

pub mod recovery;

/// Exponential backoff: `first` at retry 0, doubling with each retry up to `longest`.
#[must_use]
pub fn backoff(first: Duration, longest: Duration, retry: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(retry)).min(longest)
}
