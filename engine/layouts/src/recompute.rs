//! What blocks keep from their forward to their backward pass: memory for time. No bit
//! depends on it (TRAJ-1), for what is computed again is what it was.

use serde::{Deserialize, Serialize};

use crate::model::Footprint;

/// What a block keeps of its activations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeps {
    /// All.
    All,
    /// What products of matrices, attention and sums between ranks gave. Norms, gates and
    /// gathers are computed again.
    Expensive,
    /// Its input. Everything is computed again.
    Input,
}

/// Which blocks keep less than all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Recompute {
    /// None.
    #[default]
    Never,
    /// Every n-th, counted from 1, keeps its input.
    Every(u32),
    /// Every one keeps what is expensive.
    Cheap,
    /// As many as it takes, by what costs least time, until this share of all activations is
    /// left: 1 is all, 0 as few as there can be.
    Budget(f64),
}

impl Recompute {
    /// What each block keeps on a rank that has one of `tensor` parts of its matrices.
    #[must_use]
    pub fn blocks(self, model: &Footprint, tensor: u32) -> Vec<Keeps> {
        let layers = model.layers;
        match self {
            Self::Never => vec![Keeps::All; layers],
            Self::Cheap => vec![Keeps::Expensive; layers],
            Self::Every(n) => {
                let again = |block: usize| block.is_multiple_of(n.max(1) as usize);
                let keeps = |block| if again(block) { Keeps::Input } else { Keeps::All };
                (1..=layers).map(keeps).collect()
            }
            Self::Budget(share) => {
                let kept = |keeps| model.kept(keeps, tensor);
                let budget = share * kept(Keeps::All);
                let (more, less) = match budget >= kept(Keeps::Expensive) {
                    true => (Keeps::All, Keeps::Expensive),
                    false => (Keeps::Expensive, Keeps::Input),
                };
                let saved = (kept(more) - budget) / (kept(more) - kept(less));
                let count = (saved * layers as f64).ceil().clamp(0.0, layers as f64) as usize;
                // Evenly over the model, and so over the stages of a pipeline.
                let is_one = |block: usize| (block + 1) * count / layers > block * count / layers;
                (0..layers).map(|block| if is_one(block) { less } else { more }).collect()
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::model::find;

    #[test]
    fn a_budget_takes_what_costs_least() {
        let model = Footprint::of(&find("llama3", "8B").unwrap().outline().unwrap());
        let of = |share| Recompute::Budget(share).blocks(&model, 1);
        let count = |blocks: &[Keeps], keeps| blocks.iter().filter(|own| **own == keeps).count();
        let all = |blocks: &[Keeps]| blocks.iter().map(|keeps| model.kept(*keeps, 1)).sum::<f64>();
        assert_eq!(of(1.0), Recompute::Never.blocks(&model, 1));
        assert_eq!(of(0.0), Recompute::Every(1).blocks(&model, 1));
        let most = all(&of(1.0));
        for share in [0.9, 0.8, 0.6, 0.5, 0.25, 0.1] {
            let blocks = of(share);
            assert!(all(&blocks) <= share * most, "{share}");
            // One block more would keep too much.
            let spare = most / 32.0;
            assert!(all(&blocks) + spare > share * most, "{share}");
            let mixed = [Keeps::All, Keeps::Input].map(|keeps| count(&blocks, keeps) > 0);
            assert_ne!(mixed, [true, true], "blocks run again only when norms are not enough");
        }
        // No stage has all of them.
        let half = of(0.4);
        let [first, last] = [&half[..16], &half[16..]].map(|half| count(half, Keeps::Input));
        assert!(first.abs_diff(last) <= 1 && first > 0, "{first} {last}");
    }

    #[test]
    fn every_second_is_counted_from_one() {
        let model = Footprint::of(&find("llama3", "byte-1M").unwrap().outline().unwrap());
        let (all, input) = (Keeps::All, Keeps::Input);
        assert_eq!(Recompute::Every(2).blocks(&model, 1), [all, input, all, input]);
    }
}
