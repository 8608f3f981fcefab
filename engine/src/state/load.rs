//! Training state from a checkpoint that any mesh saved, we or torchtitan
//! (CKPT-2): every rank reads its own shard. Weights alone are a state of step 0.

use std::{ops::Range, path::Path};

use dcp::{Checkpoint, Dtype, Region, Value, convert};
use job_types::{Step, shard::Shard};
use shards::{
    layout::{Layout, Param},
    load::{self, Saved},
    needs::Needs,
    save::{regions, shape, state_key},
};
use tch::{Device, Kind};
use trajectory::{LossChain, spikes::LossMonitor};

use super::{
    cursor::{BestValidation, Cursor},
    save::{CHECKED_STEP, CURSOR, LOSS, LOSS_CHAIN, LOSS_SCALE, UPCAST},
};
use crate::{Engine, Error, Progress, config::Training, device::Flat, optimizer::LossScale};

impl Engine {
    /// Takes the state of a checkpoint, for this rank's place in the generation
    /// entered, or all of it before one is. Returns its step.
    ///
    /// # Errors
    /// [`Error::Mismatch`] when it is another model's or not a training
    /// checkpoint: the state is then what it was. [`Error::Checkpoint`] when
    /// its files are damaged: the rank may then be fresh.
    pub fn load(&mut self, folder: &Path) -> Result<Step, Error> {
        self.load_abortable(folder, &|| false)
    }

    /// [`Self::load`], polling `abort` between tensors.
    ///
    /// # Errors
    /// As [`Self::load`]. After an abort the rank is fresh.
    pub fn load_abortable(
        &mut self,
        folder: &Path,
        abort: &dyn Fn() -> bool,
    ) -> Result<Step, Error> {
        let needs = self.needs(self.target());
        let checkpoint = dcp::partial::open_part(folder, &|fqn, saved| needs.meets(fqn, saved))?;
        let source = Source { checkpoint: checkpoint.with_torchtitan_names()?, folder };
        let saved = Saved::new(&source.checkpoint, folder, abort);
        let slots =
            if source.has_moments() { self.state.store.slots().to_vec() } else { Vec::new() };
        saved.check(&self.layout, &slots)?;
        saved.check_no_other(&self.layout)?;
        let progress = source.progress(&self.layout)?;
        let cursor = source.cursor(&progress, &self.config.training)?;
        let last_loss = source.loss()?.map(f32::to_bits);
        let cursor = Cursor {
            losses: source.loss_monitor()?,
            last_loss,
            best: source.best_validation()?,
            ..cursor
        };
        let checked = format!("train_state.{CHECKED_STEP}");
        let is_unchecked = source.checkpoint.objects().any(|fqn| fqn == checked);
        let trusted = if is_unchecked { Step(source.count(&checked)?) } else { progress.step };
        self.discard();
        let layout = &self.layout;
        self.state.rebuild(self.target(), progress, abort, |tensors| {
            Ok(saved.read(layout, &slots, tensors)?)
        })?;
        let upcasts =
            source.checkpoint.objects().any(|fqn| fqn.strip_prefix("train_state.") == Some(UPCAST));
        self.state.compute.choose_kernels((progress.step.0 > 0).then_some(upcasts));
        self.cursor = cursor;
        self.state.store.checked.trusted = trusted.min(progress.step);
        Ok(progress.step)
    }

    /// Makes the state of step 0 from weights in any floating-point dtype, reading only this
    /// rank's shard of them. `origin` names them in errors.
    ///
    /// # Errors
    /// [`Error::Mismatch`] when they are another model's, or cannot be read. After the latter, and
    /// after an abort, the rank is fresh.
    pub fn import(
        &mut self,
        weights: &dyn convert::Source,
        origin: &Path,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        let weights = convert::cast(weights, Some(Dtype::F32));
        let saved = Saved::new(&weights, origin, abort);
        saved.check(&self.layout, &[])?;
        saved.check_no_other(&self.layout)?;
        self.discard();
        self.cursor = Cursor::default();
        self.state.compute.choose_kernels(None);
        let layout = &self.layout;
        self.state.rebuild(self.target(), Progress::default(), abort, |tensors| {
            // No checkpoint is at fault, so none may be quarantined.
            saved.read(layout, &[], tensors).map_err(|error| match error {
                shards::Error::Checkpoint(error) => {
                    mismatch(origin, format!("cannot be read: {error}"))
                }
                error => error.into(),
            })
        })
    }

    /// What the holder of a shard reads of a checkpoint.
    pub(crate) fn needs(&self, shard: Shard) -> Needs {
        Needs::new(&self.layout, &self.placement.portion(shard), self.state.store.slots())
    }
}

fn mismatch(folder: &Path, detail: String) -> Error {
    load::mismatch(folder, detail).into()
}

struct Source<'a> {
    checkpoint: Checkpoint,
    folder: &'a Path,
}

impl Source<'_> {
    /// Whether the optimizer's state is there: what a job starts from may be weights
    /// alone, whose moments are zero.
    fn has_moments(&self) -> bool {
        self.checkpoint.tensors().any(|tensor| tensor.fqn.starts_with("optimizer."))
    }

    fn progress(&self, layout: &Layout) -> Result<Progress, Error> {
        let step = self.count("train_state.step")?;
        let tokens = self.count("train_state.ntokens_seen")?;
        let chain = format!("train_state.{LOSS_CHAIN}");
        // torchtitan keeps no chain: it begins anew.
        let loss_chain = if self.checkpoint.objects().any(|fqn| fqn == chain) {
            match self.checkpoint.object(&chain)? {
                Value::Str(text) => LossChain::from_hex(&text)
                    .map_err(|error| self.mismatch(format!("{chain}: {error}")))?,
                other => return Err(self.mismatch(format!("{chain} is {other:?}, not a text"))),
            }
        } else {
            LossChain::default()
        };
        let updates = match layout.params().first() {
            Some(param) if self.has_moments() => self.updates(&state_key(&param.name, "step").0)?,
            _ => 0,
        };
        let loss_scale = self.loss_scale()?;
        Ok(Progress { step: Step(step), updates, tokens, loss_chain, loss_scale })
    }

    fn cursor(&self, progress: &Progress, training: &Training) -> Result<Cursor, Error> {
        let fqn = format!("train_state.{CURSOR}");
        if self.checkpoint.objects().any(|known| known == fqn) {
            let value = self.checkpoint.object(&fqn)?;
            return Cursor::from_value(&value)
                .ok_or_else(|| self.mismatch(format!("{fqn} is {value:?}, not a data position")));
        }
        // In our older checkpoints, the token count tells the batch size that they were trained
        // with. torchtitan counts the tokens of one rank.
        let Progress { step, tokens, loss_chain, .. } = *progress;
        let seq_len = training.seq_len as u64;
        let is_ours = loss_chain != LossChain::default();
        let samples = match is_ours && tokens.is_multiple_of(step.0.saturating_mul(seq_len)) {
            true => tokens / seq_len,
            false => step.0.saturating_mul(training.global_batch_size as u64),
        };
        Ok(Cursor { samples, ..Cursor::default() })
    }

    /// torchtitan keeps none, nor did older versions.
    fn loss(&self) -> Result<Option<f32>, Error> {
        let fqn = format!("train_state.{LOSS}");
        if !self.checkpoint.objects().any(|known| known == fqn) {
            return Ok(None);
        }
        Ok(self.checkpoint.object(&fqn)?.as_float().map(|loss| loss as f32))
    }

    fn best_validation(&self) -> Result<Option<BestValidation>, Error> {
        let fqn = format!("train_state.{}", BestValidation::KEY);
        if !self.checkpoint.objects().any(|known| known == fqn) {
            return Ok(None);
        }
        let best =
            self.checkpoint.object(&fqn)?.as_str().and_then(|it| serde_json::from_str(it).ok());
        best.ok_or_else(|| self.mismatch(format!("{fqn} is not a validation")))
    }

    /// Without one, the history of the loss begins anew.
    fn loss_monitor(&self) -> Result<LossMonitor, Error> {
        let fqn = format!("train_state.{}", LossMonitor::KEY);
        if !self.checkpoint.objects().any(|known| known == fqn) {
            return Ok(LossMonitor::default());
        }
        let monitor = self.checkpoint.object(&fqn)?.as_str().and_then(LossMonitor::from_json);
        monitor.ok_or_else(|| self.mismatch(format!("{fqn} is not a history of the loss")))
    }

    /// torchtitan keeps none, nor did older versions: it begins anew.
    fn loss_scale(&self) -> Result<LossScale, Error> {
        let fqn = format!("train_state.{LOSS_SCALE}");
        if !self.checkpoint.objects().any(|known| known == fqn) {
            return Ok(LossScale::default());
        }
        let value = self.checkpoint.object(&fqn)?;
        let small = |value: &Value| value.as_int().and_then(|count| u32::try_from(count).ok());
        match &value {
            Value::List(counts) => match counts.as_slice() {
                [exponent, steps, overflows] => {
                    small(exponent).zip(small(steps)).and_then(|(e, s)| {
                        let overflows = u64::try_from(overflows.as_int()?).ok()?;
                        Some(LossScale { exponent: e, steps: s, overflows })
                    })
                }
                _ => None,
            },
            _ => None,
        }
        .ok_or_else(|| self.mismatch(format!("{fqn} is {value:?}, not three counts")))
    }

    /// A count, which weights alone do not have: they are those of step 0.
    fn count(&self, fqn: &str) -> Result<u64, Error> {
        if !self.checkpoint.objects().any(|known| known == fqn) {
            return Ok(0);
        }
        let value = self.checkpoint.object(fqn)?;
        let count = value.as_int().and_then(|count| u64::try_from(count).ok());
        count.ok_or_else(|| self.mismatch(format!("{fqn} is {value:?}, not a count")))
    }

    /// The optimizer's own count of its updates, which is a float in PyTorch.
    fn updates(&self, fqn: &str) -> Result<u64, Error> {
        match self.checkpoint.tensor(fqn) {
            Some(tensor) if tensor.dtype == Dtype::F32 && tensor.shape.is_empty() => {}
            other => return Err(self.mismatch(format!("{fqn} is {other:?}, not a float32"))),
        }
        let mut bytes = [0; 4];
        self.checkpoint.read(fqn, &Region::whole(&[]), &mut bytes)?;
        Ok(f32::from_le_bytes(bytes) as u64)
    }

    fn mismatch(&self, detail: String) -> Error {
        mismatch(self.folder, detail)
    }
}

/// Reads rows of a parameter into a host buffer, from any floating-point dtype.
pub(crate) fn read_converted(
    (checkpoint, folder): (&Checkpoint, &Path),
    param: &Param,
    rows: &Range<usize>,
    out: &mut Flat,
) -> Result<(), Error> {
    let (fqn, expected) = (param.key(), shape(param));
    let kind = match checkpoint
        .tensor(fqn)
        .filter(|tensor| tensor.shape == expected)
        .map(|tensor| tensor.dtype)
    {
        Some(Dtype::F32) => Kind::Float,
        Some(Dtype::BF16) => Kind::BFloat16,
        Some(Dtype::F16) => Kind::Half,
        _ => {
            let detail = format!("has no floating-point tensor {fqn} of shape {expected:?}");
            return Err(Error::Mismatch { folder: folder.display().to_string(), detail });
        }
    };
    let mut stored = Flat::empty(out.len(), kind, Device::Cpu)?;
    read_rows(checkpoint, fqn, param, rows, &mut stored)?;
    Ok(out.copy_from(&stored)?)
}

fn read_rows(
    checkpoint: &Checkpoint,
    fqn: &str,
    param: &Param,
    rows: &Range<usize>,
    out: &mut Flat,
) -> Result<(), Error> {
    let mut at = 0;
    for (elements, region) in regions(param, rows.clone()) {
        checkpoint.read(fqn, &region, out.slice(at..at + elements.len())?.bytes_mut())?;
        at += elements.len();
    }
    Ok(())
}
