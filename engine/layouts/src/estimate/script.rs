//! The memory of a rank that trains a Python script's model. A *round* of micro-batches shares each
//! all-gather, and each *wave* in it a reduce-scatter. `mesh.cuts()` is the number of shards.

use job_types::shares::{Shares, covering};
use serde::{Deserialize, Serialize};

use super::{
    Estimator, F32, Memory,
    peak::highest_peak,
    rounds::{SEARCHED_ROUNDS, replicas},
};
use crate::{
    mesh::Mesh,
    recompute::Keeps,
    scatter::{self, Wave},
    stragglers::Workload,
};

/// Bytes for each logit of transformers' loss: the log-probabilities, their gradient and that of
/// the logits, in float32.
const PER_LOGIT: f64 = 12.0;

/// The bytes of some weights as the model computes with them, and of their gradients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitBytes {
    pub weights: u64,
    pub gradients: u64,
}

/// The activation memory of one micro-batch, which is measured while the script runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activations {
    /// The bytes that it holds from its forward to its backward pass.
    pub kept: u64,
    /// The further bytes that it needs while it computes, as for logits.
    pub working: u64,
}

/// The sizes of a script's model, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptMemory {
    /// Weights and optimizer state of all ranks.
    pub state: u64,
    pub whole: UnitBytes,
    /// The weights outside all units, and the largest unit.
    pub root: UnitBytes,
    pub unit: UnitBytes,
    /// The root's largest gradient, which is usually the head's.
    pub head: u64,
    /// Zero until they are measured.
    pub activations: Activations,
    /// The largest round that the script can run, whatever the configuration allows.
    pub max_round: u32,
}

impl Activations {
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self { kept: self.kept.max(other.kept), working: self.working.max(other.working) }
    }
}

impl ScriptMemory {
    /// Estimates the sizes of a built-in model, as if transformers ran it with AdamW.
    #[must_use]
    pub fn like(run: &Estimator) -> Self {
        let model = &run.model;
        let compute = f64::from(run.compute_bytes);
        let bytes = |elements: f64| {
            let bytes = (compute * elements) as u64;
            UnitBytes { weights: bytes, gradients: bytes }
        };
        let embedding = model.embedding.part(1);
        let head = model.head.part(1);
        let tokens = run.tokens(Mesh::SOLO);
        let blocks = run.recompute.blocks(model, 1);
        let on_gpu = true;
        let kept = |keeps: &Keeps| run.kept_bytes(*keeps, Mesh::SOLO, on_gpu);
        // The gradient that flows between units, and the input and output of the last norm.
        let outside_blocks = 3.0 * compute * tokens * model.facts.dim as f64;
        Self {
            state: (3.0 * F32 * model.parameters as f64) as u64,
            whole: bytes(model.parameters as f64),
            root: bytes(embedding + head),
            unit: bytes(model.block.part(1)),
            head: bytes(embedding.max(head)).gradients,
            activations: Activations {
                kept: (blocks.iter().map(kept).sum::<f64>() + outside_blocks) as u64,
                working: (PER_LOGIT * tokens * model.facts.vocab_size as f64) as u64,
            },
            max_round: u32::MAX,
        }
    }

    /// A rank's weights and optimizer state.
    #[must_use]
    pub fn state_on(&self, mesh: Mesh) -> f64 {
        self.state as f64 / f64::from(mesh.cuts())
    }

    /// The highest peak of any rank, with `size` micro-batches per round. In the result,
    /// `optimizer` counts the rank's whole state, and `weights` only the gathered units.
    #[must_use]
    pub fn peak(&self, run: &Estimator, mesh: Mesh, workload: &Workload, size: u32) -> Memory {
        let optimizer = self.state_on(mesh);
        if !run.sharding.cuts_gradients() {
            let gradients = self.replicated_gradients(run, &workload.shares);
            return Memory { optimizer, gradients, ..Memory::default() };
        }
        // One unit computes while the next is gathered.
        let weights = (self.root.weights + 2 * self.unit.weights) as f64;
        let shard = elements(run, self.whole.gradients) / f64::from(mesh.cuts());
        let mut peaks = Vec::new();
        for (own, ranks) in replicas(mesh, workload) {
            let mut before = 0.0;
            let rounds = scatter::rounds(own.clone(), run.micro_batches, ranks, size);
            for round in rounds.iter().take(SEARCHED_ROUNDS) {
                let end = round[round.len() - 1].micro_batches.end;
                let sums = covering(own.start..end, run.micro_batches).count() as f64;
                let mut after = sums * run.sum_bytes() * shard;
                if end == own.end {
                    // The complete sum is widened to float32.
                    after = after.max(F32 * shard);
                }
                peaks.extend(self.peaks(run, mesh, round, [before, after.max(before)]));
                before = after;
            }
        }
        highest_peak(Memory { weights, optimizer, ..Memory::default() }, peaks)
    }

    /// The peak of a rank that keeps all units gathered, and runs its micro-batches one after the
    /// other. `None` if the trained weights are most of the traffic, which is better overlapped.
    #[must_use]
    pub fn kept_peak(&self, run: &Estimator, mesh: Mesh) -> Option<Memory> {
        let UnitBytes { weights, gradients } = self.whole;
        let without_rounds = self.peak(run, mesh, &run.sampled(mesh), 1);
        if mesh.cuts() == 1 {
            // The model computes on the rank's own frozen weights.
            return Some(Memory { weights: gradients as f64, ..without_rounds });
        }
        // A partial sum on each level of the tree, and one that is being sent.
        let sums = f64::from(run.turns(mesh).max(1).ilog2() + 2) * run.sum_bytes();
        let kept = Memory {
            weights: weights as f64,
            gradients: without_rounds.gradients + sums * elements(run, gradients),
            ..without_rounds
        };
        (gradients <= weights / 2).then_some(kept)
    }

    /// Candidate peaks as (gradient bytes, activation bytes): at the head, the last block, the
    /// first block and the round's end. `before` and `after` are the bytes of accumulated sums.
    fn peaks(
        &self,
        run: &Estimator,
        mesh: Mesh,
        round: &[Wave],
        [before, after]: [f64; 2],
    ) -> [(f64, f64); 4] {
        let [root, unit, head] =
            [self.root.gradients, self.unit.gradients, self.head].map(|bytes| elements(run, bytes));
        let count: u32 = round.iter().map(|wave| wave.size).sum();
        let kept = f64::from(count) * self.activations.kept as f64;

        // The following values are in bytes per gradient element.
        let compute = f64::from(run.compute_bytes);
        let is_single = count == 1;
        let wave_buffer = |wave: &Wave| if wave.size > 1 { run.sum_bytes() } else { compute };
        let all_waves: f64 = round.iter().map(wave_buffer).sum();
        let widest = round.iter().map(wave_buffer).fold(0.0, f64::max);
        let tree_depth = round.iter().map(|wave| wave.size.ilog2()).max().unwrap_or(0);
        let partial = run.sum_bytes() * f64::from(tree_depth.saturating_sub(1));
        let adding = if is_single { 0.0 } else { partial + compute };
        let later_hops = if mesh.cuts() > 1 { run.relay_bytes(mesh) } else { 0.0 };
        let in_flight = 2.0 * all_waves + later_hops * round.len() as f64;

        let at_head = if is_single { 0.0 } else { (all_waves + partial) * head };
        let at_block = all_waves * head + (all_waves + adding.max(widest) + in_flight) * unit;
        // The root's waves are packed and sent one after the other.
        let at_end = all_waves * root + (adding * head).max((widest + later_hops) * root);
        [
            (before + at_head, kept + self.activations.working as f64),
            (before + at_block, kept),
            (after + at_block, 0.0),
            (after + at_end, 0.0),
        ]
    }

    /// One micro-batch's gradient, and the most partial sums that a rank holds at once.
    fn replicated_gradients(&self, run: &Estimator, shares: &Shares) -> f64 {
        let of_rank = |rank: usize| {
            let levels = shares.of(rank).len().max(1).ilog2() as usize;
            shares.pieces(rank).len().max(levels)
        };
        let sums = (0..shares.ranks()).map(of_rank).max().unwrap_or(1) as f64;
        let gradients = self.whole.gradients;
        gradients as f64 + elements(run, gradients) * (sums * run.sum_bytes()).max(F32)
    }
}

fn elements(run: &Estimator, gradient_bytes: u64) -> f64 {
    gradient_bytes as f64 / f64::from(run.compute_bytes)
}
