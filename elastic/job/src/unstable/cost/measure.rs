//! What a node measures, and the speeds that follow from it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{Costs, Model, Speeds};
use crate::{Generation, mesh::Mesh, report::Progress, stragglers::median};

/// The steps whose median counts.
const WINDOW: usize = 9;
/// Traffic that needs this share of a step hides how long the compute takes.
const NETWORK_BOUND: f64 = 0.7;

/// What a worker knows before it trains.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    pub model: Model,
    /// What tensors can use of its GPU.
    pub gpu_bytes: Option<u64>,
    /// The memory that all ranks on its `machine` share.
    pub host_bytes: u64,
    pub machine: String,
    /// `elastic.failure_domain`
    pub zone: Option<String>,
}

/// A node's part of the cost model. It travels with each heartbeat, so a new leader has it at once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurements {
    pub(crate) profile: Profile,
    /// Bytes per second between two nodes.
    pub(crate) link: Option<u64>,
    pub(crate) timing: Option<Timing>,
    /// The most memory that a step has used, and in which layout.
    pub(crate) peak: Option<(Mesh, u64)>,
}

/// A typical step, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Timing {
    pub(crate) generation: Generation,
    pub(crate) mesh: Mesh,
    pub(crate) step: u64,
    /// Outside of collectives.
    pub(crate) busy: u64,
}

/// Collects a node's [`Measurements`].
#[derive(Debug, Default)]
pub struct Meter {
    /// `None` until a worker has sent its profile.
    pub latest: Option<Box<Measurements>>,
    /// The newest steps of one generation.
    steps: VecDeque<Progress>,
    most_memory: u64,
}

impl Meter {
    pub fn on_profile(&mut self, profile: Profile) {
        match &mut self.latest {
            Some(known) if known.profile.model.run == profile.model.run => {
                // The node's smallest GPU counts.
                let gpu_bytes = known.profile.gpu_bytes.min(profile.gpu_bytes);
                known.profile = Profile { gpu_bytes, ..profile };
            }
            unknown => {
                *unknown =
                    Some(Box::new(Measurements { profile, link: None, timing: None, peak: None }));
            }
        }
    }

    pub fn on_link(&mut self, bytes_per_s: u64) {
        self.latest.iter_mut().for_each(|known| known.link = Some(bytes_per_s.max(1)));
    }

    /// Takes a step of any of the node's workers.
    pub fn on_step(&mut self, mesh: Mesh, progress: Progress) {
        let Some(known) = &mut self.latest else { return };
        let Progress { generation, step, usage, .. } = progress;
        self.steps.retain(|of| of.generation == generation);
        // A worker reports the peak of its whole life, which in a first step may be the transfer's.
        let is_first = self.steps.front().is_none_or(|first| first.step == step);
        if known
            .peak
            .is_none_or(|(of, _)| (!is_first || of == mesh) && usage.memory > self.most_memory)
        {
            known.peak = Some((mesh, usage.memory));
        }
        self.most_memory = self.most_memory.max(usage.memory);
        if self.steps.back().is_some_and(|last| last.step >= step) {
            return;
        }
        self.steps.push_back(progress);
        self.steps.drain(..self.steps.len().saturating_sub(WINDOW + 1));
        // The oldest may be a generation's first step, which warms up.
        let typical = |of: fn(&Progress) -> u64| median(self.steps.iter().skip(1).map(of));
        let busy = typical(|of| of.micros.saturating_sub(of.communication_micros));
        if let (3.., Some(step), Some(busy)) = (self.steps.len(), typical(|of| of.micros), busy) {
            known.timing = Some(Timing { generation, mesh, step, busy });
        }
    }

    /// Generations are counted anew.
    pub fn on_new_era(&mut self) {
        self.steps.clear();
        let timing = self.latest.iter_mut().flat_map(|known| &mut known.timing);
        timing.for_each(|timing| timing.generation = Generation(0));
    }
}

impl Costs {
    /// The speeds at which the model predicts the measured step, given a probe's `link` rate.
    ///
    /// Waiting has other causes too, such as a slow rank. So a long step can make the link look at
    /// most twice as slow as the probe found it.
    pub(crate) fn calibrate(&self, timing: Timing, link: f64) -> Speeds {
        let (price, step) = (self.price(timing.mesh), timing.step.max(1) as f64 / 1e6);
        let seconds = |turn, link| price.seconds(Speeds { turn, link });
        let (wire, longest) = (seconds(0.0, link), step / price.turns);
        let turn = match self.model.gpu {
            None => (timing.mesh.width() == 1).then(|| timing.busy as f64 / 1e6 / price.turns),
            // The host waits for its GPU in collectives too.
            Some(_) => self.model.turn.filter(|_| wire > NETWORK_BOUND * step),
        };
        if let Some(turn) = turn.map(|turn| turn.min(longest)) {
            let fastest = 4.0 * link * (wire / step).max(1.0);
            return Speeds {
                turn,
                link: bisect(link / 2.0, fastest, |at| seconds(turn, at) < step),
            };
        }
        // In doubt the time is compute, which keeps more nodes training.
        let link = link * (wire / (0.9 * step)).max(1.0);
        Speeds { turn: bisect(0.0, longest, |turn| seconds(turn, link) > step), link }
    }
}

/// Where `is_above` begins to hold, or the nearest bound.
fn bisect(mut low: f64, mut high: f64, is_above: impl Fn(f64) -> bool) -> f64 {
    for _ in 0..16 {
        let middle = low.midpoint(high);
        *(if is_above(middle) { &mut high } else { &mut low }) = middle;
    }
    high
}
