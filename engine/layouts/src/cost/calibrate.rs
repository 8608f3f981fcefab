//! Fits the speeds of the link and of a *turn* (one micro-batch's compute) to a measured step.

use super::{Costs, Speeds};
use crate::mesh::Mesh;

/// If traffic takes more than this share of a step, the step time does not reveal the compute time.
const NETWORK_BOUND: f64 = 0.7;

impl Costs {
    /// Finds the speeds at which the cost model predicts the measured `step` seconds, of which a
    /// rank spent `busy` outside collectives. `link` is the probed rate in bytes per second.
    ///
    /// Waiting has other causes too, such as a slow rank. So a long step can make the link look at
    /// most twice as slow as the probe found it.
    #[must_use]
    pub fn calibrate(&self, mesh: Mesh, [step, busy]: [f64; 2], link: f64) -> Speeds {
        let price = self.price(mesh);
        let seconds = |turn, link| price.seconds(Speeds { turn, link });
        let network_only = seconds(0.0, link);
        let max_turn = step / price.turns;
        let known_turn = match self.model.gpu {
            // On CPUs `busy` is the compute time, if each rank runs its micro-batches alone.
            None => (mesh.width() == 1).then(|| busy / price.turns),
            // On GPUs `busy` is not the compute time: the host awaits kernels in collectives too.
            Some(_) => self.model.turn.filter(|_| network_only > NETWORK_BOUND * step),
        };
        if let Some(turn) = known_turn.map(|turn| turn.min(max_turn)) {
            let fastest = 4.0 * link * (network_only / step).max(1.0);
            let link = bisect(link / 2.0, fastest, |rate| seconds(turn, rate) < step);
            return Speeds { turn, link };
        }
        // Traffic gets at most 90% of the step. The rest is compute, which keeps more nodes in use.
        let link = link * (network_only / (0.9 * step)).max(1.0);
        Speeds { turn: bisect(0.0, max_turn, |turn| seconds(turn, link) > step), link }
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
