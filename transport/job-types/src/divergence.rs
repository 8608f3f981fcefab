//! A run whose loss or gradient stays non-finite (DIV-1).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Step;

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
    /// Whether `checkpoint` is safe to resume from, because a finite step followed it. The one just
    /// before `first` holds the very weights that gave the first non-finite result.
    #[must_use]
    pub fn is_healthy(self, checkpoint: Step) -> bool {
        checkpoint.next() < self.first
    }
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        write!(
            f,
            "training diverged: the loss or gradient was not finite from step {first} to step {last}"
        )
    }
}
