//! A run whose loss or gradient stays non-finite (DIV-1).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Step;

const PREFIX: &str = "training diverged: the loss or gradient was not finite from step ";

/// Consecutive non-finite steps. A trainer reports them as a fatal error of the kind
/// `FailureKind::Diverged`, which fails the job instead of evicting the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The first non-finite step.
    pub first: Step,
    /// The step at which the run gave up.
    pub last: Step,
}

impl Divergence {
    /// The divergence that an error message reports, if any.
    #[must_use]
    #[deprecated(note = "use `JobState::failure` and `FailureKind::divergence`")]
    pub fn find_in(message: &str) -> Option<Self> {
        // The text that older releases stored. It stays the same if `PREFIX` is reworded.
        const STORED: &str = "training diverged: the loss or gradient was not finite from step ";
        let (first, rest) = message.split_once(STORED)?.1.split_once(" to step ")?;
        let last = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(Self { first: Step(first.parse().ok()?), last: Step(last.parse().ok()?) })
    }

    /// Whether `checkpoint` is safe to resume from, because a finite step followed it. The one just
    /// before `first` holds the very weights that gave the first non-finite result.
    #[must_use]
    pub fn is_healthy(self, checkpoint: Step) -> bool {
        checkpoint.next() < self.first
    }
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{} to step {}", self.first, self.last)
    }
}
