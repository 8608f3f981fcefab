//! Classifies the engine's errors for the worker's protocol.

use actors::worker::TrainerError;
use engine::{Device, Engine, catch_out_of_memory};
use job::failure::FailureKind;
use shards::policy::Diverged;

use super::EngineTrainer;
use crate::out_of_memory;

/// What [`TrainerError::Fatal`], which holds only text, cannot say.
#[derive(Clone, Copy, Default)]
pub(super) enum Cause {
    #[default]
    Other,
    Kind(FailureKind),
    /// `is_on_device` if it was the memory that the layout is for.
    OutOfMemory {
        is_on_device: bool,
    },
}

impl EngineTrainer {
    /// Calls the engine, and classifies its error.
    pub(super) fn call<T>(
        &mut self,
        call: impl FnOnce(&mut Engine) -> Result<T, engine::Error>,
    ) -> Result<T, TrainerError> {
        // The worker drops the error of a load that it has aborted.
        self.cause.take();
        let engine = self.engine()?;
        catch_out_of_memory(|| call(engine)).map_err(|error| self.failed(error))
    }

    /// An error that the caller must return, since `failure_kind` and `retreat` get its cause.
    pub(super) fn fail(&self, cause: Cause, why: String) -> TrainerError {
        self.cause.set(cause);
        TrainerError::Fatal(why)
    }

    pub(super) fn failed(&self, error: engine::Error) -> TrainerError {
        use engine::Error::{Data, Ledger, Tokens};
        if let Some(failure) = engine::out_of_memory(&error) {
            let is_on_device = failure.is_on_gpu || self.device == Device::Host;
            let layout = self.layout.as_ref().map(|(_, layout)| layout);
            let why = out_of_memory::explain(&failure, layout, &self.config);
            return self.fail(Cause::OutOfMemory { is_on_device }, why);
        }
        match error {
            engine::Error::Collective(error) => TrainerError::Collective(error),
            engine::Error::Model(engine::model::Error::Aborted) => TrainerError::Aborted,
            engine::Error::Checkpoint(error) if error.is_damage() => {
                TrainerError::Damaged(error.to_string())
            }
            Data(_) | Ledger(_) | Tokens(_) => {
                self.fail(Cause::Kind(FailureKind::Data), error.to_string())
            }
            error => TrainerError::Fatal(error.to_string()),
        }
    }

    /// DIV-1: this error fails the job.
    pub(super) fn diverged(&mut self, diverged: Diverged) -> TrainerError {
        let cause = Cause::Kind(FailureKind::Diverged(diverged.steps));
        let why = diverged.message(
            ". A restart resumes from the last healthy checkpoint: lower optimizer.lr with \
             --job.reconfigure, or raise training.max_rollbacks to skip those batches",
        );
        self.fail(cause, why)
    }
}
