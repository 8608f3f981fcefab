//! A training step and a validation pass, with results that do not depend on the mesh (TRAJ-1).

use std::time::Instant;

use actors::worker::{Applied, TrainerError};
use job::{
    codec,
    report::Usage,
    shares::{Shares, TreeNode},
    tree::{self, Counter},
};
use sha2::{Digest, Sha256};
use shards::{
    Buffer,
    accumulator::BufferSpec,
    unstable::{all_reduce::AllReduce, vote::cast},
};
use trajectory::vote::{Ballot, Verdict};
use transport::collective::{Communicator, Dtype};

use crate::{
    block::Memory,
    exceptions::Task,
    trainer::{Progress, Result, ScriptTrainer, failed, fatal},
};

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

impl ScriptTrainer {
    /// The task of a micro-batch of the next step, whose samples it records (DATA-1).
    pub(crate) fn micro_batch(
        &mut self,
        index: u32,
        merges: u32,
        consumed: &mut Vec<(u32, [u8; 32])>,
    ) -> Result<Task> {
        let (step, samples) = (self.progress().step, self.samples(index)?);
        let digest = Sha256::digest(codec::encode(&samples)).into();
        if let Some(ledger) = &mut self.ledger {
            ledger.record(step, index, &samples, &digest).map_err(fatal)?;
        }
        consumed.push((index, digest));
        Ok(Task::Backward { step: step.next().0, index, samples, merges })
    }

    pub(crate) fn compute_gradient(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        let (own, total) = (self.shares.of(self.rank), self.shares.total());
        let (mut losses, mut consumed) = (Vec::<Loss>::new(), Vec::new());
        // Mirrors the replica's stack of partial sums.
        let mut sums = Counter::new(total);
        self.prefetch()?;
        for index in own.clone() {
            if abort() {
                return Err(TrainerError::Aborted);
            }
            if self.failed.is_some() {
                break;
            }
            let mut merges = 0;
            sums.push(index..index + 1, (), |(), ()| merges += 1);
            let (task, began) = (self.micro_batch(index, merges, &mut consumed)?, Instant::now());
            losses.extend(self.attempt(task));
            self.record_compute_time(began.elapsed());
        }
        self.settle(mesh, deadline)?;
        self.share_positions(mesh, deadline)?;
        if mesh.size() > 1 {
            self.all_reduce(mesh, deadline)?;
        }
        let parameters = self.sizes.parameters;
        let blocks = Shares::even(parameters, mesh.size() as u32).of(self.rank);
        let squares: Vec<f64> = self.replica.call("squared_norms", (blocks.start, blocks.end))?;
        let weighted = losses.iter().map(|loss| self.scaling.weigh(*loss));
        let ballot = Ballot {
            step: self.progress().step,
            norms: tree::partials(blocks.start, parameters, squares, |a, b| a + b),
            part: 0,
            losses: tree::partials(own.start, total, weighted, |a, b| a + b),
            max_loss: losses.iter().fold(0.0, |max: f32, (loss, _)| max.max(*loss as f32)),
            tokens: losses.iter().map(|(_, weight)| weight).sum(),
            consumed,
        };
        cast(&ballot, (total, 1), parameters, mesh, deadline).map_err(failed)
    }

    /// Replaces the first partial sum by the sum of all ranks. Going piece by piece saves the memory
    /// of a whole gradient.
    fn all_reduce(&self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let routes = self.routes.as_ref().ok_or_else(|| fatal("the ranks have not met"))?;
        let count = self.shares.pieces(self.rank).len();
        let buffers: Vec<(bool, Vec<Memory>)> = self.replica.call("partial_sums", ())?;
        for (is_bfloat16, sums) in buffers {
            let kind = if is_bfloat16 { Dtype::Bf16 } else { Dtype::F32 };
            let sums = sums.into_iter().map(|sum| sum.block(kind).pieces());
            let sums = sums.collect::<Result<Vec<_>, _>>().map_err(failed)?;
            for (at, mut total) in sums[0].iter().cloned().enumerate() {
                let partials = sums[..count].iter().map(|pieces| pieces[at].clone()).collect();
                let buffer = (BufferSpec::new(total.len(), total.device(), false), kind);
                let started = AllReduce::start(partials, buffer, (routes, None), mesh, deadline);
                let sum = started.and_then(|started| started.finish(mesh, deadline));
                sum.and_then(|sum| total.copy_from(&sum)).map_err(failed)?;
            }
        }
        mesh.synchronize(deadline)?;
        Ok(self.replica.run("keep_first_sum", ())?)
    }

    /// There is no collective here, so an exception is settled by the next operation.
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
        let mut planned = Ok(());
        if self.steps_optimizer {
            let committed = (step.0, loss, grad_norm, scale, updates, max_norm);
            match self.replica.call::<Option<f32>>("before_update", committed) {
                Ok(chosen) => clip = chosen.unwrap_or(clip),
                Err(raised) => planned = Err(raised),
            }
        }
        let scale = if updates && planned.is_ok() { scale } else { None };
        if let Some(shards) = &mut self.shards {
            let plan =
                scale.map(|scale| Ok((self.replica.call("plan_update", ())?, [scale, clip])));
            let plan = plan.transpose().map_err(|raised| planned = Err(raised));
            // HEAL-1: if the device fails halfway, the rank has no state.
            self.progress = None;
            shards.apply(step, plan.ok().flatten()).map_err(failed)?;
        }
        let arguments = (step.0, scale.map(|scale| scale * clip), self.shares.total());
        let updated = planned.and_then(|()| self.replica.call("update", arguments));
        type GpuMemory = Option<(u64, u64)>;
        let updated: Option<(f64, u64, GpuMemory)> =
            self.note(Task::Update { step: step.0 }, updated);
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
            gpu_memory.unwrap_or_else(|| (common::machine::most_used(), self.host_memory));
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

    pub(crate) fn validation_loss(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<f64> {
        let size = u64::from(self.config.training.local_batch_size);
        let batches = u64::try_from(self.config.validation.steps).unwrap_or(u64::MAX);
        let count = self.sizes.validation_samples.min(batches.saturating_mul(self.global_batch()));
        let total = u32::try_from(count.div_ceil(size)).map_err(fatal)?;
        let own = Shares::even(total, mesh.size() as u32).of(self.rank);
        let mut sums = Vec::new();
        // With shards, a rank that has had its batches serves the others.
        for turn in 0..total.div_ceil(mesh.size() as u32) {
            if abort() {
                return Err(TrainerError::Aborted);
            }
            let first = own.clone().nth(turn as usize).map(|index| u64::from(index) * size);
            let task = first.map(|first| Task::Evaluate {
                samples: (first..count.min(first + size)).collect(),
            });
            let loss = self.run_together(task, deadline)?;
            sums.extend(loss.map(|(loss, weight)| (loss * weight as f64, weight)));
        }
        self.settle(mesh, deadline)?;
        let add = |a: Loss, b: Loss| (a.0 + b.0, a.1 + b.1);
        let partials = codec::encode(&tree::partials(own.start, total, sums, add));
        let mut pieces = Vec::new();
        for bytes in mesh.all_gather_bytes(&partials, 1 << 16, deadline)? {
            pieces.extend(codec::decode::<Vec<(TreeNode, Loss)>>(&bytes).map_err(fatal)?);
        }
        let (sum, weight) = tree::combine(total, pieces, add).map_err(fatal)?.unwrap_or_default();
        Ok(sum / weight.max(1) as f64)
    }
}
