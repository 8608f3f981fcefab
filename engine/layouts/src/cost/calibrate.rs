//! Corrects the estimated speeds with a measured step.

use super::{Costs, Speeds};
use crate::mesh::Mesh;

/// Traffic that needs this share of a step hides how long the compute takes.
const NETWORK_BOUND: f64 = 0.7;

impl Costs {
    /// The speeds at which the model predicts a measured `step`, given a probe's `link` rate.
    /// A rank was `busy` outside of collectives for so many of its seconds.
    ///
    /// Waiting has other causes too, such as a slow rank. So a long step can make the link look at
    /// most twice as slow as the probe found it.
    #[must_use]
    pub fn calibrate(&self, mesh: Mesh, [step, busy]: [f64; 2], link: f64) -> Speeds {
        let price = self.price(mesh);
        let seconds = |turn, link| price.seconds(Speeds { turn, link });
        let (wire, longest) = (seconds(0.0, link), step / price.turns);
        let turn = match self.model.gpu {
            None => (mesh.width() == 1).then(|| busy / price.turns),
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
