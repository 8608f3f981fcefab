//! Applies a script's step and computes its validation loss, independently of the mesh (TRAJ-1).

use actors::worker::Applied;
use job::report::Usage;
use job_types::{codec, shares::Shares, tree};
use sha2::{Digest, Sha256};
use shards::policy::Context;
use startup::machine;
use trajectory::vote::Verdict;

use crate::{
    control::gather,
    exceptions::Task,
    failure::{Failure, fatal},
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer},
};

/// A script's sequences are not split between ranks, so each micro-batch has one loss in the vote.
pub(crate) const SEQUENCE_PARTS: u32 = 1;

/// A mean loss and its weight.
pub(crate) type Loss = (f64, u64);

/// What the script has done to the gradients of a step. Python's `Scaling`.
#[derive(Clone, Copy, pyo3::FromPyObject)]
pub(crate) struct Scaling {
    /// Each gradient is that of its mean loss, times its weight, divided by this.
    pub(crate) divisor: f64,
    /// A non-finite gradient only means that the float16 loss scale is too large.
    may_overflow: bool,
}

impl Default for Scaling {
    fn default() -> Self {
        Self { divisor: 1.0, may_overflow: false }
    }
}

impl Scaling {
    /// A micro-batch's term of the step's loss, in the scale of its gradient.
    pub(crate) fn weigh(self, (loss, weight): Loss) -> f32 {
        (loss * weight as f64 / self.divisor) as f32
    }
}

/// The factor that clips a gradient of `norm` to `max_norm`.
#[pyo3::pyfunction]
pub(crate) fn clip_coefficient(norm: f64, max_norm: f64) -> f32 {
    trajectory::clip_coefficient(norm, max_norm)
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Records that this rank trains on these samples in the next step (DATA-1). Returns their
    /// entry of the ballot.
    pub(crate) fn consume(&mut self, index: u32, samples: &[u64]) -> Result<(u32, [u8; 32])> {
        let step = self.progress().step;
        let digest = Sha256::digest(codec::encode(&samples)).into();
        if let Some(ledger) = &mut self.ledger {
            ledger.record(step, index, samples, &digest).map_err(fatal)?;
        }
        Ok((index, digest))
    }

    /// Applies the vote's result. It has no collective, so the next operation settles an exception.
    pub(crate) fn update(&mut self, verdict: &Verdict) -> Result<Applied> {
        let Verdict { loss, max_loss, grad_norm, tokens, .. } = *verdict;
        let Progress { step, non_finite, mut loss_chain, tokens: seen, .. } = self.progress();
        let seen = seen.map(|seen| seen.saturating_add(tokens));
        let (step, samples) = (step.next(), self.cursor().wrapping_add(self.global_batch()));
        let is_ordinary = verdict.is_finite() || self.scaling.may_overflow && loss.is_finite();
        let non_finite = if is_ordinary { 0 } else { non_finite + 1 };
        loss_chain.append(loss);
        let max_norm = self.config.training.max_norm;
        let mut clip = trajectory::clip_coefficient(grad_norm, max_norm);
        self.skipped_spike = self.losses.is_spike(self.spikes(), verdict);
        self.losses.observe(self.spikes(), verdict, self.data_identity);
        let updates = verdict.updates() && !self.skipped_spike;
        let scale = verdict.scale(self.scaling.divisor);
        let mut outcome = Ok(());
        if self.steps_optimizer {
            match self.replica.before_update(step.0, loss, grad_norm, scale, updates, max_norm) {
                Ok(chosen) => clip = chosen.unwrap_or(clip),
                Err(raised) => outcome = Err(raised),
            }
        }
        // The strategy updates its shards, then Python the rest. A `None` scale drops the gradient.
        let scale = if updates && outcome.is_ok() { scale } else { None };
        let outcome = outcome.and(S::update(self, step, scale.map(|scale| [scale, clip]))?);
        let scale = scale.map(|scale| scale * clip);
        let updated =
            outcome.and_then(|()| self.replica.update(step.0, scale, self.shares.total()));
        let updated = self.note(Task::Update { step: step.0 }, updated);
        let progress = Progress {
            step,
            samples,
            non_finite,
            tokens: seen,
            loss,
            loss_chain,
            body: self.body.reset(),
            ..Progress::default()
        };
        self.progress = updated.map(|_| progress);
        self.modified = true;
        let (lr, data_micros, gpu_memory) = updated.unwrap_or_default();
        if self.rank == 0 || self.body.exists {
            let counts = (tokens, seen, self.epochs_at(samples));
            self.attempt(Task::OnStep { step: step.0, loss, grad_norm, lr, counts });
        }
        self.note_stop();
        let (memory, memory_total) =
            gpu_memory.unwrap_or_else(|| (machine::most_used(), self.host_memory));
        self.spare_memory = memory_total.saturating_sub(memory);
        Ok(Applied {
            step,
            loss,
            max_loss,
            grad_norm: grad_norm as f32,
            learning_rate: lr as f32,
            tokens,
            usage: Usage { data_micros, memory, memory_total, peak_flops: 0.0 },
        })
    }

    pub(crate) fn validation_loss(&mut self, cx: &mut Context) -> Result<f64> {
        let size = u64::from(self.config.training.local_batch_size);
        let batches = u64::try_from(self.config.validation.steps).unwrap_or(u64::MAX);
        let count = self.sizes.validation_samples.min(batches.saturating_mul(self.global_batch()));
        let total = u32::try_from(count.div_ceil(size)).map_err(fatal)?;
        let own = Shares::even(total, cx.comm.size() as u32).of(self.rank);
        let mut sums = Vec::new();
        // All ranks take equally many turns: a rank without a batch still serves its shards.
        for turn in 0..total.div_ceil(cx.comm.size() as u32) {
            if (cx.abort)() {
                return Err(Failure::aborted());
            }
            let first = own.clone().nth(turn as usize).map(|index| u64::from(index) * size);
            let task = first.map(|first| Task::Evaluate {
                samples: (first..count.min(first + size)).collect(),
            });
            let loss = self.run_together(task, cx.deadline)?;
            sums.extend(loss.map(|(loss, weight)| (loss * weight as f64, weight)));
        }
        self.settle(cx.comm, cx.deadline)?;
        let add = |a: Loss, b: Loss| (a.0 + b.0, a.1 + b.1);
        let partials = tree::partials(own.start, total, sums, add);
        let pieces = gather(&partials, 1 << 16, cx.comm, cx.deadline)?.concat();
        let (sum, weight) = tree::combine(total, pieces, add).map_err(fatal)?.unwrap_or_default();
        Ok(sum / weight.max(1) as f64)
    }
}
