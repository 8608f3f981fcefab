//! Finds a smaller layout after a rank has run out of memory. No choice here changes the results.

use serde::{Deserialize, Serialize};

use super::{Costs, Evaluation, Machine};
use crate::mesh::Mesh;

/// The share of a failed layout's estimate that the next one may take.
const CAP_SHARE: f64 = 0.8;
/// A layout that saves less than this share of the memory is not worth a try.
const MIN_SAVING: f64 = 0.01;

/// The ways in which a layout spends memory to save time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tradeoffs {
    shards: u32,
    round: u32,
    reshards: bool,
    recomputes: bool,
}

/// What a rank concludes from a failed allocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retreat {
    /// The new [`Machine::cap`].
    pub cap: Option<u64>,
    /// The failed layout, if there is a smaller one.
    pub from: Option<Tradeoffs>,
}

impl Retreat {
    /// For a script, which has already tried its own ways to need less: from the replicas of
    /// `mesh` to shards on all ranks.
    #[must_use]
    pub fn from_replicas(mesh: Mesh) -> Self {
        let from = Tradeoffs { shards: mesh.shards, round: 1, reshards: true, recomputes: true };
        Self { cap: Some(0), from: Some(from) }
    }
}

impl Evaluation {
    #[must_use]
    pub fn tradeoffs(&self) -> Tradeoffs {
        let Self { mesh, round, reshards, recomputes, .. } = *self;
        Tradeoffs { shards: mesh.shards, round, reshards, recomputes }
    }
}

impl Tradeoffs {
    /// Says what the `next` layout does differently, as the predicate of "the job".
    #[must_use]
    pub fn given_up(self, next: Self) -> String {
        let shards =
            format!("shards its state over {} ranks instead of {}", next.shards, self.shards);
        let round = format!("runs micro-batches in rounds of {}, not {}", next.round, self.round);
        let changes = [
            (next.recomputes && !self.recomputes, "recomputes activations"),
            (next.shards > self.shards, &shards),
            (next.reshards && !self.reshards && self.shards > 1, "frees gathered weights"),
            (next.round < self.round, &round),
        ];
        let changes = Vec::from_iter(changes.iter().filter(|(is, _)| *is).map(|(_, text)| *text));
        if changes.is_empty() { "leaves more memory free".into() } else { changes.join(", and ") }
    }
}

impl Costs {
    /// The cap falls geometrically, so the retreats of a mesh are bounded.
    #[must_use]
    pub fn retreat(&self, failed: &Evaluation) -> Retreat {
        let (peak, cap) = (failed.peak.total(), self.machine.cap.unwrap_or(u64::MAX) as f64);
        let machine = Machine { cap: Some(0), ..self.machine };
        let smallest = Self::new(self.model.clone(), machine, self.parallel, self.micro_batches);
        let sharded = self.configured(failed.mesh.ranks()).filter(|_| self.model.auto);
        let least = smallest.price(sharded.unwrap_or(failed.mesh)).peak.total();
        Retreat {
            cap: Some((CAP_SHARE * peak.min(cap)) as u64),
            from: (least < cap.min((1.0 - MIN_SAVING) * peak)).then(|| failed.tradeoffs()),
        }
    }
}
