//! A copy of what one rank saves, in memory that the next copy uses again.
//!
//! A CPU rank waits for the copy. A GPU copies on a side stream, and only the next optimizer
//! step waits for that. Writing needs neither the
//! engine nor libtorch and belongs on another thread. Ranks that hold the same
//! elements save a cut of them each, so that a checkpoint holds everything once
//! and is written by all (CKPT-1, CKPT-2).
//!
//! Keys, types and paths are torchtitan's: the model at top level,
//! `optimizer.state.*` and `optimizer.param_groups.*` flattened by parameter,
//! `lr_scheduler.*`, `train_state.*`. Of the last, torchtitan has only `step` and `ntokens_seen`.

use dcp::{
    Dtype, Region, Value,
    staging::{Buffers, Snapshot},
};
use shards::{
    layout::Param,
    save::{self, Download, state_key},
};
use trajectory::spikes::LossMonitor;

use crate::{
    Engine, Error, Progress,
    config::Config,
    device::Flat,
    optimizer::{LossScale, rules::Optimizers},
    state::cursor::BestValidation,
};

/// A [`Snapshot`] that a GPU may still be writing to.
#[derive(Debug)]
pub struct PendingSnapshot(save::PendingSnapshot);

impl PendingSnapshot {
    /// Waits for the download. Any thread may call it, whatever the engine does meanwhile.
    ///
    /// # Errors
    /// [`Error::Model`] when the GPU has failed.
    pub fn wait(self) -> Result<Snapshot, Error> {
        Ok(self.0.wait()?)
    }
}

/// What torchtitan saves besides tensors.
struct Scalars<'a> {
    config: &'a Config,
    optimizers: &'a Optimizers,
    /// Of the learning rates.
    factor: f64,
}

impl Engine {
    /// Copies this rank's share of a checkpoint: its cut by its place in the
    /// generation entered. No other rank is needed. `staging` is the memory for such
    /// copies; it is taken anew when the share has another size, or when a copy that
    /// is still there has it.
    ///
    /// # Errors
    /// [`Error::Fresh`], [`Error::NotEntered`], [`Error::Shard`] when the rank does not
    /// hold its cut, or [`Error::Staging`] without memory.
    pub fn snapshot(&self, staging: &mut Option<Buffers>) -> Result<Snapshot, Error> {
        self.stage(staging)?.0.wait()
    }

    /// [`Self::snapshot`] without waiting for a GPU. Training may go on: whatever changes the
    /// state next waits for the download, on the GPU.
    ///
    /// # Errors
    /// As [`Self::snapshot`].
    pub fn start_snapshot(
        &mut self,
        staging: &mut Option<Buffers>,
    ) -> Result<PendingSnapshot, Error> {
        let (pending, download) = self.stage(staging)?;
        self.state.store.hold(download);
        Ok(pending)
    }

    fn stage(
        &self,
        staging: &mut Option<Buffers>,
    ) -> Result<(PendingSnapshot, Option<Download<Flat>>), Error> {
        let progress = self.progress().ok_or(Error::Fresh)?;
        let (rank, needed) = (self.place()?.rank, self.target());
        if self.state.shard() != needed {
            return Err(Error::Shard { held: self.state.shard(), needed });
        }
        let pieces = self.state.store.pieces(&self.spoken_for()?)?;
        // What every rank has is written once.
        let whole = if rank == 0 { self.layout.lane(0) } else { &[] };
        let whole = Vec::from_iter(whole.iter().enumerate().filter(|(_, param)| !param.is_copy()));

        let room = whole.len() * save::room(size_of::<f32>());
        let options = (self.state.store.device(), self.config.pinned_staging);
        let (pending, download) = save::stage(pieces, room, staging, options, |copy| {
            if rank > 0 {
                return Ok::<_, Error>(());
            }
            let factor = self.schedule.factor(progress.step);
            let scalars = Scalars { config: &self.config, optimizers: &self.optimizers, factor };
            scalars.write(&whole, &progress, copy)?;
            let path = ["train_state".into(), CURSOR.into()];
            copy.object(&format!("train_state.{CURSOR}"), &path, self.cursor.to_value());
            if let Some(loss) = super::cursor::last_loss(self) {
                let path = ["train_state".into(), LOSS.into()];
                copy.object(&format!("train_state.{LOSS}"), &path, Value::Float(loss.into()));
            }
            if let Some(text) = self.cursor.losses.to_json() {
                let path = ["train_state".into(), LossMonitor::KEY.into()];
                copy.object(&format!("train_state.{}", LossMonitor::KEY), &path, Value::Str(text));
            }
            if let Some(text) = self.cursor.best.and_then(|it| serde_json::to_string(&it).ok()) {
                let path = ["train_state".into(), BestValidation::KEY.into()];
                copy.object(
                    &format!("train_state.{}", BestValidation::KEY),
                    &path,
                    Value::Str(text),
                );
            }
            if self.state.compute.model().upcasts {
                copy.object(
                    &format!("train_state.{UPCAST}"),
                    &["train_state".into(), UPCAST.into()],
                    Value::Int(1),
                );
            }
            let trusted = self.state.store.checked.trusted;
            if self.checks_integrity() && trusted != progress.step {
                let (path, step) =
                    (["train_state".into(), CHECKED_STEP.into()], trusted.0.cast_signed());
                copy.object(&format!("train_state.{CHECKED_STEP}"), &path, Value::Int(step));
            }
            Ok(())
        })?;
        Ok((PendingSnapshot(pending), download))
    }
}

/// The counters and the optimizer's options that rank 0 saves at step 0.
pub fn saved_scalars(engine: &Engine) -> Result<Snapshot, Error> {
    let params = engine.layout.lane(0).iter().enumerate();
    let params = Vec::from_iter(params.filter(|(_, param)| !param.is_copy()));
    let scalars = Scalars { config: &engine.config, optimizers: &engine.optimizers, factor: 1.0 };
    let write = |copy: &mut Snapshot| scalars.write(&params, &Progress::default(), copy);
    let room = params.len() * save::room(size_of::<f32>());
    let options = (tch::Device::Cpu, false);
    Ok(save::stage::<Flat, _>(Vec::new(), room, &mut None, options, write)?.0.wait()?)
}

impl Scalars<'_> {
    fn write(
        &self,
        params: &[(usize, &Param)],
        progress: &Progress,
        copy: &mut Snapshot,
    ) -> Result<(), Error> {
        let mut object = |group: &str, key: &str, value: Value| {
            copy.object(&format!("{group}.{key}"), &[group.into(), key.into()], value);
        };
        let int = |value: u64| Value::Int(i64::try_from(value).unwrap_or(i64::MAX));
        object("train_state", "step", int(progress.step.0));
        object("train_state", "ntokens_seen", int(progress.tokens));
        object("train_state", LOSS_CHAIN, Value::Str(progress.loss_chain.to_string()));
        let LossScale { exponent, steps, overflows } = progress.loss_scale;
        let scale = [exponent.into(), steps.into(), overflows].map(int);
        object("train_state", LOSS_SCALE, Value::List(scale.into()));

        let floats = |value: f64| Value::List(vec![Value::Float(value)]);
        object("lr_scheduler", "base_lrs", floats(self.config.optimizer.lr));
        object("lr_scheduler", "last_epoch", int(progress.step.0));
        object("lr_scheduler", "_step_count", int(progress.step.0 + 1));
        object("lr_scheduler", "_last_lr", floats(self.config.optimizer.lr * self.factor));
        object("lr_scheduler", "_is_initial", Value::Bool(false));
        object("lr_scheduler", "_get_lr_called_within_step", Value::Bool(false));

        for (index, param) in params {
            let chosen = self.optimizers.of(*index);
            let lr = [("lr", Value::Float(chosen.lr * self.factor))].into_iter();
            let initial = [("initial_lr", Value::Float(chosen.lr))];
            for (key, value) in lr.chain(chosen.optimizer.options()).chain(initial) {
                object("optimizer", &format!("param_groups.{}.{key}", param.name), value);
            }
        }
        let number = (progress.updates as f32).to_le_bytes();
        for (_, param) in params {
            let (fqn, path) = state_key(&param.name, "step");
            copy.tensor(&fqn, &path, Dtype::F32, &[], &Region::whole(&[]), &number)?;
        }
        Ok(())
    }
}

/// Of the saved step.
pub(super) const LOSS: &str = "loss";
pub(crate) const LOSS_CHAIN: &str = "loss_chain";
pub(crate) const LOSS_SCALE: &str = "loss_scale";
pub(super) const CURSOR: &str = "cursor";
/// When an integrity check last passed, if that was before the saved step (SDC-1).
pub(super) const CHECKED_STEP: &str = "checked_step";
/// Present if the job computes 16-bit matmuls and attention in float32 on CPUs.
pub(super) const UPCAST: &str = "upcast";
