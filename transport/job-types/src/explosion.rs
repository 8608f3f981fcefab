//! A loss that rises far above its best level (DIV-2).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Step, WorkerId, divergence::Divergence};

/// A run of steps with a high loss. It is an explosion once it has lasted.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rise {
    /// The first step with a high loss.
    pub first: Step,
    /// The lowest level at which the loss had stayed before the rise. It is finite.
    pub baseline: f32,
    /// The step at which the rise had lasted for `training.max_high_loss_steps`.
    pub exploded: Option<Step>,
}

impl Eq for Rise {}

/// The rises that a node's workers are in.
pub type NodeRises = Vec<(WorkerId, Rise)>;

impl Rise {
    /// A rise that has just begun.
    #[must_use]
    pub fn new(first: Step, baseline: f32) -> Self {
        Self { first, baseline, exploded: None }
    }

    /// The loss up to which no step counts as high. Noise or a short history raise the limit.
    #[must_use]
    pub fn limit(baseline: f32) -> f32 {
        baseline + (baseline.abs() / 2.0).max(1.0)
    }

    /// The steps that a rollback leaves out, if the loss has exploded.
    #[must_use]
    pub fn divergence(self) -> Option<Divergence> {
        self.exploded.map(|last| Divergence { first: self.first, last })
    }
}

impl fmt::Display for Rise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, baseline, .. } = self;
        let limit = Self::limit(self.baseline);
        write!(
            f,
            "training diverged: the loss had fallen to {baseline:.2}, and has been above \
             {limit:.2} since step {first}"
        )
    }
}
