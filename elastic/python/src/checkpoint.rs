//! Saves and loads a script's checkpoints. Tensors have the same keys as the built-in engine's.

use std::{collections::BTreeSet, path::Path};

use actors::worker::Snapshot;
use dcp::{Dtype, Region, Value};
use job::failure::FailureKind;
use job_types::Step;
use script_export::{DESCRIPTION, OMITTED};
use shards::{
    Buffer, Checked,
    save::{self, Piece},
};
use trajectory::{LossChain, spikes::LossMonitor};

use crate::{
    block::Block,
    body::Stage,
    control::Stop,
    failure::{Failure, failed, fatal},
    replica::Entry,
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer, restart},
};

/// The required objects under `train_state`. `skeleton` is Python's state without its tensors.
const KEYS: [&str; 6] = ["step", "samples", "non_finite", "loss", "loss_chain", "skeleton"];
/// This object and the following ones are optional. Older checkpoints lack the token count.
const TOKENS: &str = "ntokens_seen";
/// The validation loss of this step, if the callbacks have already received it.
const VALIDATED: &str = "validation_loss";
/// After an early stop, the value of `training.steps`. A restart with another value trains on.
const STOPPED: &str = "stopped_before";
/// Present if that stop was a `sys.exit(0)`.
const EXITED: &str = "exited";
/// Present if the loop body of this step has yet to run.
const BODY_DUE: &str = "loop_body_due";
/// When an integrity check last passed, if that was before the saved step (SDC-1).
const CHECKED_STEP: &str = "checked_step";

pub(crate) fn stored_dtype(name: &str, dtype: &str) -> Result<Dtype> {
    Dtype::from_torch_name(dtype)
        .ok_or_else(|| fatal(format!("{name}: checkpoints cannot hold torch.{dtype}")))
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Copies this rank's share of the tensors to host memory. The shares are balanced by size.
    pub(crate) fn stage_checkpoint(&mut self) -> Result<Box<dyn Snapshot>> {
        let Progress { step, samples, non_finite, tokens, loss, loss_chain, .. } = self.progress();
        let Progress { validated, stop, body, .. } = self.progress();
        self.progress.iter_mut().for_each(|progress| progress.save = false);
        // Such a checkpoint would repeat the change. Another rank or an earlier one has the state.
        if self.replica.is_torn()? {
            restart("a save interrupts a loop body that has changed a large tensor");
        }
        if self.rank == 0 {
            self.replica.before_save()?;
        }
        let (skeleton, mut entries) = self.replica.list_state()?;
        let (frozen, omitted, description) = self.replica.describe_save()?;
        let [frozen, omitted] = [frozen, omitted].map(BTreeSet::from_iter);
        // Every rank deals the tensors alike: largest first, each to the rank with the least bytes.
        let mut loads = vec![0; self.shares.ranks()];
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.nbytes));
        entries.retain(|entry| {
            if frozen.contains(&entry.name) {
                // Only rank 0 has checked which of them have changed.
                return self.rank == 0 && !omitted.contains(&entry.name);
            }
            let writer = (0..loads.len()).min_by_key(|rank| loads[*rank]).unwrap_or(0);
            loads[writer] += entry.nbytes.next_multiple_of(64);
            writer == self.rank
        });
        let mut pieces = Vec::new();
        let sources = self.replica.open(&entries)?;
        for (Entry { name, dtype, shape, .. }, source) in entries.iter().zip(sources) {
            let dtype = stored_dtype(name, dtype)?;
            pieces.push(Piece::new(name, dtype, shape.clone(), Region::whole(shape), source));
        }
        let pieces = self.strategy.checkpoint_pieces(pieces, &omitted)?;
        self.checked.note_save(Some(step));
        let last_checked = self.checked.trusted;
        let mut objects = Vec::new();
        if self.rank == 0 {
            let counts = [step.0, samples, non_finite].map(|count| Value::Int(count.cast_signed()));
            let chain = Value::Str(loss_chain.to_string());
            let rest = [Value::Float(loss.into()), chain, Value::Bytes(skeleton)];
            let tokens = tokens.map(|tokens| (TOKENS, Value::Int(tokens.cast_signed())));
            let planned = Value::Int(self.config.training.steps.cast_signed());
            let optional = [
                tokens,
                self.losses.to_json().map(|text| (LossMonitor::KEY, Value::Str(text))),
                validated.map(|loss| (VALIDATED, Value::Float(loss))),
                stop.map(|_| (STOPPED, planned)),
                (stop == Some(Stop::Exit)).then_some((EXITED, Value::Int(1))),
                (body != Stage::Done).then_some((BODY_DUE, Value::Int(1))),
                (self.protection.check_interval > 0 && last_checked != step)
                    .then(|| (CHECKED_STEP, Value::Int(last_checked.0.cast_signed()))),
                description.map(|text| (DESCRIPTION, Value::Str(text))),
                (!omitted.is_empty()).then_some((OMITTED, Value::Int(omitted.len() as i64))),
            ];
            let required = KEYS.into_iter().zip(counts.into_iter().chain(rest));
            objects.extend(required.chain(optional.into_iter().flatten()));
        }
        let device = (self.sizes.gpu, /* must_pin */ false);
        let staged = save::stage(pieces, 0, &mut self.staging, device, |copy| {
            for (key, value) in objects {
                let name = format!("train_state.{key}");
                copy.object(&name, &["train_state".into(), key.into()], value);
            }
            Ok(())
        });
        let (pending, download) = staged.map_err(failed)?;
        self.strategy.snapshot(pending, download)
    }

    pub(crate) fn read_checkpoint(&mut self, path: &Path) -> Result<Step> {
        let needs = self.strategy.needs();
        let checkpoint = dcp::partial::open_part(path, &|fqn, saved| needs.meets(fqn, saved))
            .map_err(classify)?;
        let values = KEYS.iter().map(|key| checkpoint.object(&format!("train_state.{key}")));
        let values = values.collect::<Result<Vec<_>, _>>().map_err(classify)?;
        let (mut progress, skeleton) = train_state(&values)
            .ok_or_else(|| fatal(format!("{} was not saved by elastic.fit", path.display())))?;
        let optional = |key: &str| {
            let key = format!("train_state.{key}");
            let found = checkpoint.objects().any(|name| name == key);
            found.then(|| checkpoint.object(&key).map_err(classify)).transpose()
        };
        let count = |value: Value| value.as_int().map(i64::cast_unsigned);
        progress.tokens = optional(TOKENS)?.and_then(count);
        progress.validated = optional(VALIDATED)?.and_then(|loss| loss.as_float());
        if self.body.exists && optional(BODY_DUE)?.is_some() {
            progress.body = Stage::Due;
        }
        // An early stop still holds, unless the script has asked to continue from this very step.
        if optional(STOPPED)?.and_then(count) == Some(self.config.training.steps)
            && progress.step.0 != self.config.report.resumed_at
        {
            progress.stop = Some(optional(EXITED)?.map_or(Stop::Return, |_| Stop::Exit));
        }
        self.losses = match optional(LossMonitor::KEY)? {
            None => LossMonitor::default(),
            Some(saved) => saved.as_str().and_then(LossMonitor::from_json).ok_or_else(|| {
                fatal(format!("train_state.{} is not a history of the loss", LossMonitor::KEY))
            })?,
        };
        trajectory::spikes::assume_data(&mut self.losses, self.data_identity);
        let trusted = optional(CHECKED_STEP)?.and_then(count).map_or(progress.step, Step);
        self.abandon_body()?;
        let abort = self.replica.abort_poll();
        let description = optional(DESCRIPTION)?.and_then(|it| it.as_str().map(String::from));
        let omitted = match self.replica.expect_frozen(skeleton.clone(), description) {
            Ok(names) => BTreeSet::from_iter(names),
            Err(raised) => return Err(self.refuse_frozen(&raised.summary, self.modified)),
        };
        S::load(self, (&checkpoint, path), progress.step, &omitted)?;
        self.replace_state(progress, skeleton, |entries, blocks| {
            let saved = entries.iter().zip(blocks).filter(|(it, _)| !omitted.contains(&it.name));
            let mut saved = Vec::from_iter(saved);
            // In the order of saving, so that a file is hashed as it is read (LOAD-1).
            saved.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.nbytes));
            let (entries, blocks): (Vec<_>, Vec<_>) = saved.into_iter().unzip();
            let reads = entries.iter().map(|it| (it.name.as_str(), Region::whole(&it.shape)));
            let mut prefetch = dcp::load::prefetch::Prefetch::new(&checkpoint, reads);
            for (number, (entry, mut block)) in entries.iter().zip(blocks).enumerate() {
                if abort() {
                    return Err(Failure::aborted());
                }
                prefetch.advance_to(number).map_err(classify)?;
                let mut host = match block.device() {
                    None => block.clone(),
                    Some(_) => Block::empty(block.len(), block.kind(), None).map_err(failed)?,
                };
                let (whole, bytes) = (Region::whole(&entry.shape), host.view_mut()?.host()?);
                checkpoint.read(&entry.name, &whole, bytes).map_err(classify)?;
                if block.device().is_some() {
                    block.copy_from(&host).map_err(failed)?;
                }
            }
            Ok(())
        })?;
        self.checked = Checked::new(trusted.min(progress.step), /* overdue */ true);
        Ok(progress.step)
    }

    /// This process lacks the frozen weights that a checkpoint leaves out. If it `has_trained`, it
    /// may have freed or changed them, and a new process would have them.
    pub(crate) fn refuse_frozen(&mut self, why: &str, has_trained: bool) -> Failure {
        if has_trained {
            restart("only the script can load the frozen weights, which the checkpoint leaves out");
        }
        let why = why.trim_start_matches("ValueError: ");
        Failure::new(FailureKind::Script, format!("cannot resume on node {}: {why}", self.node))
    }
}

fn train_state(values: &[Value]) -> Option<(Progress, Vec<u8>)> {
    let [step, samples, non_finite, loss, chain, skeleton] = values else { return None };
    let count = |value: &Value| value.as_int().map(i64::cast_unsigned);
    let progress = Progress {
        step: Step(count(step)?),
        samples: count(samples)?,
        non_finite: count(non_finite)?,
        loss: loss.as_float()? as f32,
        loss_chain: LossChain::from_hex(chain.as_str()?).ok()?,
        ..Progress::default()
    };
    Some((progress, skeleton.as_bytes()?.to_vec()))
}

fn classify(error: dcp::Error) -> Failure {
    failed(error.into())
}
