//! `validation.patience`: ends a job whose validation loss no longer falls.
//!
//! A failure may interrupt a validation, or come between it and a checkpoint. So the decision is
//! made before the next step, which no recovery skips.

use actors::worker::TrainerError;
use job_types::Step;
use settings::Config;
use shards::{policy::Context, transfer::all_gather};

use super::EngineTrainer;

pub(super) struct Patience {
    /// Identifies what the job validates on.
    basis: u64,
    /// This rank's latest validation.
    pub(super) latest: Option<(Step, f64)>,
    pub(super) has_run_out: bool,
}

impl Patience {
    pub(super) fn new(config: &Config, dataset: [u8; 32]) -> Self {
        let extent =
            config.validation.steps.cast_unsigned() ^ u64::from(config.micro_batch_size()) << 32;
        let basis =
            dataset.into_iter().fold(extent, |hash, byte| hash.rotate_left(5) ^ u64::from(byte));
        Self { basis, latest: None, has_run_out: false }
    }
}

impl EngineTrainer {
    /// The steps that have been applied.
    pub(super) fn step(&mut self) -> Result<Step, TrainerError> {
        Ok(self.engine()?.position().unwrap_or_default())
    }

    pub(super) fn judge_patience(&mut self, cx: &mut Context) -> Result<(), TrainerError> {
        self.patience.has_run_out = false;
        let (step, freq) = (self.step()?, self.config.validation_freq());
        let Some(patience) = self.config.validation.patience.filter(|_| freq > 0) else {
            return Ok(());
        };
        if !step.0.is_multiple_of(freq) || step == Step(0) && !self.config.validation.on_start {
            return Ok(());
        }
        let own = self.patience.latest.filter(|(at, _)| *at == step).map(|(_, loss)| loss);
        let (batches, basis) = (self.validation_batches(), self.patience.basis);
        let best = self.call(|engine| {
            let loss = match all_gather(cx.comm, &own, cx.deadline)?.into_iter().flatten().next() {
                Some(loss) => loss,
                None => engine.evaluate(cx.comm, batches, cx.abort, cx.deadline)?,
            };
            Ok(engine.best_validation(basis, step, loss))
        })?;
        self.patience.has_run_out = step.0.saturating_sub(best.0) / freq >= patience.into();
        Ok(())
    }
}
