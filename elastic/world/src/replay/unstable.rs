//! Extensions of [`Replay`] outside the stable API: paused ranks, and times from a cost model.

use std::sync::Arc;

use super::{Options, Replay, Replayed};
use crate::{Micros, hardware::Hardware};

/// SIGSTOP to a rank that the seed chooses, and later SIGCONT.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// When it begins.
    pub at: Micros,
    /// How long it lasts.
    pub length: Micros,
    /// Whether its agent and the other workers of its node pause too.
    pub whole_node: bool,
}

/// Like [`Replay::run_with`], but also injects `pauses`, which must be sorted by time. If given,
/// `hardware` determines the durations of steps, saves and transfers. Fails if the job fails.
pub fn run_replay(
    replay: &Replay,
    hardware: Option<Arc<Hardware>>,
    options: Options,
    pauses: &[Pause],
) -> Result<Replayed, String> {
    replay.play(hardware, options, pauses, /* skips_idle */ true)
}

/// The goodput of completing `steps` in the trace, where a step takes `seconds` on `max_nodes`.
#[must_use]
pub fn replay_goodput(replay: &Replay, steps: u64, seconds: f64) -> f64 {
    replay.goodput(steps, seconds)
}
