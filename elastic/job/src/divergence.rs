//! A run whose loss or gradient stays non-finite (DIV-1).

use std::fmt;

use crate::Step;

const PREFIX: &str = "training diverged: the loss or gradient was not finite from step ";

/// Consecutive non-finite steps. A trainer reports them as a fatal error with this text, which
/// fails the job instead of evicting the node, and becomes the job's recorded failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The first non-finite step.
    pub first: Step,
    /// The step at which the run gave up.
    pub last: Step,
}

impl Divergence {
    /// The divergence that an error message reports, if any.
    #[must_use]
    pub fn find_in(message: &str) -> Option<Self> {
        let (first, rest) = message.split_once(PREFIX)?.1.split_once(" to step ")?;
        let last = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(Self { first: Step(first.parse().ok()?), last: Step(last.parse().ok()?) })
    }

    /// Whether a finite step followed this checkpoint. The checkpoint just before `first` holds
    /// the very weights that gave the first non-finite result.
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
