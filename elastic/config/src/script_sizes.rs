//! What a script's model costs a rank. Activations are not counted: only a run shows them.

use job::mesh::Mesh;
use serde::Deserialize;

use super::Config;

/// What `elastic.fit` reports in `job.script_sizes`. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Deserialize)]
#[non_exhaustive]
pub struct ScriptSizes {
    /// All parameters.
    pub parameters: u64,
    /// Those that an optimizer updates.
    pub trained: u64,
    /// Those that are gathered together, the root included. 0 without sharding.
    pub units: u32,
    /// Weights and optimizer state. Only an estimate without sharding.
    state: u64,
    /// The weights as the model computes with them.
    weights: u64,
    /// Their gradients, in the same dtype.
    gradients: u64,
    /// Weights and gradients of the root unit, and of the largest other one.
    root: [u64; 2],
    unit: [u64; 2],
}

/// Bytes of one rank.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ScriptCost {
    /// Its weights and optimizer state.
    pub state: f64,
    /// One float32 sum of its gradients.
    pub gradient: f64,
    /// Gathered weights, and gradients that are not summed yet.
    pub working: f64,
    /// What it sends for each of its micro-batches, and once a step.
    pub sent: [f64; 2],
    /// The whole checkpoint.
    pub checkpoint: f64,
}

impl ScriptSizes {
    pub(super) fn is_sharded_in_float32(&self) -> bool {
        self.units > 0 && self.gradients == self.trained.saturating_mul(4)
    }

    /// On a rank of `mesh`.
    #[must_use]
    pub fn cost(&self, mesh: Mesh) -> ScriptCost {
        let [state, weights, gradients] =
            [self.state, self.weights, self.gradients].map(|of| of as f64);
        let (ranks, sum) = (f64::from(mesh.ranks()), 4.0 * self.trained as f64);
        let (others, checkpoint) = (1.0 - 1.0 / ranks, state);
        if self.units == 0 {
            let sent = [0.0, 2.0 * sum * others];
            return ScriptCost { state, gradient: sum, working: gradients, sent, checkpoint };
        }
        // One unit computes while the next is gathered. A gradient is packed before it is sent.
        let working = self.root[0] + 2 * self.unit[0] + 2 * self.root[1] + 4 * self.unit[1];
        let root = self.root[0] as f64;
        ScriptCost {
            state: state / ranks,
            gradient: sum / ranks,
            working: working as f64,
            sent: [(2.0 * (weights - root) + gradients) * others, root * others],
            checkpoint,
        }
    }
}

impl ScriptCost {
    /// A peer copy with its inbox.
    #[must_use]
    pub fn copy(&self) -> f64 {
        self.state + self.gradient
    }

    /// As for the built-in engine: the old and the new copy, the rank's own new shard, a
    /// checkpoint's staging, and what a CPU rank needs besides.
    pub(super) fn host_bytes_of_a_copy(&self, uses_gpus: bool) -> f64 {
        let own = if uses_gpus { 0.0 } else { self.copy() + self.working };
        4.0 * self.state + self.gradient + own
    }
}

impl Config {
    /// The sizes that the script reported.
    ///
    /// # Errors
    /// When it has not.
    #[doc(hidden)]
    pub fn script_sizes(&self) -> Result<ScriptSizes, String> {
        let text = self.job.script_sizes.as_deref().unwrap_or_default();
        serde_json::from_str(text).map_err(|_| {
            format!("job.script_sizes = {text:?} is not what elastic.fit reports: leave it unset")
        })
    }
}
