//! The vote that ends a step (ST-2). Each rank sends a [`Ballot`] with its partial sums of the loss
//! and the gradient norm. The [`Verdict`] has the totals. It is a pure function of all ballots, so
//! every rank reaches the same one, on any mesh (TRAJ-1).

use job_types::{
    Step, codec,
    shares::TreeNode,
    tree::{self, combine},
};
use serde::{Deserialize, Serialize};
use sha2::Digest;

use crate::count::Count;

/// One rank's part of the vote of a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ballot {
    /// The step that the gradient is for.
    pub step: Step,
    /// Sums of squares of the rank's shard of the summed gradient, by node of the reduction tree.
    pub norms: Vec<(TreeNode, f64)>,
    /// Which part of the sequences the losses cover, if ranks split them.
    pub part: u32,
    /// Loss sums of the rank's micro-batches.
    pub losses: Vec<(TreeNode, f32)>,
    /// The largest mean loss of one of the rank's micro-batches.
    pub max_loss: f32,
    /// Target tokens of the rank's micro-batches.
    pub tokens: u64,
    /// The index of each micro-batch that the rank reports, and the SHA-256 of its tokens (DATA-1).
    pub consumed: Vec<(u32, [u8; 32])>,
}

/// The outcome of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The step voted on.
    pub step: Step,
    /// Mean loss over the target tokens of the global batch; 0 without any.
    pub loss: f32,
    /// The largest mean loss of a micro-batch, or of a part of its sequences that ranks share.
    pub max_loss: f32,
    /// Global gradient norm before clipping.
    pub grad_norm: f64,
    /// Target tokens of the global batch.
    pub tokens: u64,
    /// SHA-256 over the digests of all micro-batches in order: equal for every
    /// attempt at the step, on any mesh (GN-5).
    pub consumed: [u8; 32],
}

/// Why the ballots cannot be combined.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Not a ballot, or not a verdict.
    #[error(transparent)]
    Decode(#[from] codec::DecodeError),
    /// A rank votes on another step.
    #[error("rank {rank} votes on step {given}, this is the vote on step {expected}")]
    Step {
        /// The rank.
        rank: usize,
        /// The step of its ballot.
        given: Step,
        /// The step of the vote.
        expected: Step,
    },
    /// The parts do not make a whole.
    #[error("the {what} of all ranks are not those of the whole batch: {source}")]
    Incomplete {
        /// What is incomplete.
        what: &'static str,
        /// Where.
        source: tree::Error,
    },
    /// The ballots do not list each of the step's micro-batches exactly once.
    #[error("{given} micro-batches were consumed, the step has 0 to {expected}, each once")]
    MicroBatches {
        /// Micro-batches of the step.
        expected: u32,
        /// Digests in the ballots.
        given: usize,
    },
}

impl Ballot {
    pub(crate) fn check_step(self, step: Step, rank: usize) -> Result<Self, Error> {
        let given = self.step;
        (given == step).then_some(self).ok_or(Error::Step { rank, given, expected: step })
    }
}

impl Verdict {
    /// Combines the encoded ballots in tree order, whichever rank sent each sum. Sequences are
    /// split into `parts`, losses were divided by `divisor`, and the norm's tree has `blocks`
    /// leaves. Fails if the ballots are malformed or inconsistent.
    pub fn of(
        ballots: &[Vec<u8>],
        step: Step,
        (micro_batches, parts): (u32, u32),
        divisor: f64,
        blocks: u32,
    ) -> Result<Self, Error> {
        let mut count = Count::default();
        let decoded = match ballots {
            // A large vote is tallied beforehand (`relay.rs`), and only rank 0 sends the result.
            [first, rest @ ..] if !rest.is_empty() && rest.iter().all(Vec::is_empty) => {
                count = codec::decode(first)?;
                std::mem::take(&mut count.ballots)
            }
            _ => ballots.iter().map(|bytes| codec::decode(bytes)).collect::<Result<_, _>>()?,
        };
        let checked = (0..).zip(decoded).map(|(rank, ballot)| ballot.check_step(step, rank));
        // This hashes the micro-batches' digests in order, and refuses gaps and duplicates.
        count.add(checked.collect::<Result<_, _>>()?, micro_batches)?;
        let Count { ballots, hashed, hash } = count;
        if hashed != micro_batches as usize {
            return Err(Error::MicroBatches { expected: micro_batches, given: hashed });
        }
        let incomplete = |what| move |source| Error::Incomplete { what, source };
        // Like gradients: over the micro-batches, then over the parts of the sequences.
        let loss_of = |part| {
            let ballots = ballots.iter().filter(|ballot| ballot.part == part);
            let losses = by_leaf(micro_batches, ballots.flat_map(|b| b.losses.iter().copied()));
            combine(micro_batches, losses, |a, b| a + b).map_err(incomplete("losses"))
        };
        let losses = (0..parts).map(loss_of).collect::<Result<Vec<_>, _>>()?;
        let loss = losses.into_iter().flatten().reduce(|a, b| a + b);
        let norms = by_leaf(blocks, ballots.iter().flat_map(|b| b.norms.iter().copied()));
        let squares = combine(blocks, norms, |a, b| a + b).map_err(incomplete("gradient norms"))?;
        let norm = squares.unwrap_or(0.0).sqrt();

        let tokens = ballots.iter().fold(0, |sum: u64, b| sum.saturating_add(b.tokens));
        let max_loss = ballots.iter().fold(0.0, |most: f32, ballot| most.max(ballot.max_loss));
        let consumed = hash.0.finalize().into();
        let verdict = Self { step, loss: 0.0, max_loss, grad_norm: 0.0, tokens, consumed };
        let Some(scale) = verdict.scale(divisor) else { return Ok(verdict) };
        let loss = loss.unwrap_or(0.0) * scale;
        Ok(Self { loss, grad_norm: norm * f64::from(scale), ..verdict })
    }

    /// What the summed gradient is multiplied by: it was divided by `divisor` instead of by the
    /// number of target tokens, which is known only now. None without target tokens.
    pub fn scale(&self, divisor: f64) -> Option<f32> {
        (self.tokens > 0).then(|| (divisor / self.tokens as f64) as f32)
    }

    /// Whether the step updates the weights.
    #[must_use]
    pub fn updates(&self) -> bool {
        self.tokens > 0 && self.is_finite()
    }

    /// Whether loss and gradient are finite.
    #[must_use]
    pub fn is_finite(&self) -> bool {
        self.loss.is_finite() && self.grad_norm.is_finite()
    }

    /// Decodes a verdict, as `Trainer::tally` returns it.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        Ok(codec::decode(bytes)?)
    }
}

/// Sorts partial sums by their first leaf.
fn by_leaf<T>(total: u32, pieces: impl Iterator<Item = (TreeNode, T)>) -> Vec<(TreeNode, T)> {
    let mut pieces: Vec<_> = pieces.collect();
    pieces.sort_by_key(|(node, _)| node.range(total).start);
    pieces
}
