//! What follows from the settings alone, as methods of [`Config`], with the rules that it needs.

mod checkpoint;
mod experts;
mod model;
mod parallel;
mod precision;
mod recipe;
mod script;
mod script_sizes;
mod stages;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, bail};

pub use self::{
    script::SCRIPT,
    script_sizes::{ScriptSizes, Work},
};
use crate::{
    Config,
    schema::Device,
    timeouts::{Inconsistent, Timeouts},
};

impl Config {
    /// Whether training runs on GPUs, after the start-up has resolved `auto`.
    pub fn uses_gpus(&self) -> bool {
        self.elastic.device == Device::Cuda
    }

    /// The backend that carries tensors, after the start-up has resolved `auto`.
    pub fn backend(&self) -> &'static str {
        if self.uses_gpus() { "nccl" } else { "host" }
    }

    /// Checks that the backend can encrypt tensors if the job asks for it. Workers call this
    /// too, because a joining node takes the setting from the job. Fails if
    /// `elastic.encrypt_tensors` is set and the device is `cuda`.
    pub fn check_encryption(&self) -> Result<()> {
        if self.elastic.encrypt_tensors && self.uses_gpus() {
            bail!(
                "elastic.encrypt_tensors = true is not possible on GPUs, because NCCL \
                 sends tensors unencrypted: set it to false and encrypt at the network \
                 level, or set elastic.device = \"cpu\""
            );
        }
        Ok(())
    }

    /// All time limits.
    ///
    /// # Errors
    /// When budget and step limit do not fit together; a loaded configuration
    /// has none.
    pub fn timeouts(&self) -> Result<Timeouts, Inconsistent> {
        Timeouts::derive(
            Duration::from_millis(self.elastic.failure_budget_ms),
            Duration::from_secs_f64(self.elastic.step_timeout_s),
        )
    }

    /// How long a failing write is tried again.
    #[must_use]
    pub fn storage_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.elastic.storage_timeout_s)
    }

    /// Steps between validations; 0 if there are none.
    #[must_use]
    pub fn validation_freq(&self) -> u64 {
        if self.validation.enable { self.validation.freq } else { 0 }
    }

    /// The timeout for creating NCCL communicators.
    #[must_use]
    pub fn init_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.comm.init_timeout_seconds)
    }

    /// Micro-batches of a step; `None` takes one for each stage of the pipelines that found
    /// the job (DATA-2).
    #[must_use]
    pub fn micro_batches(&self) -> Option<u32> {
        let global = u64::try_from(self.training.global_batch_size).ok()?;
        u32::try_from(global / u64::from(self.micro_batch_size())).ok()
    }

    /// The step after which the job is finished. A seed checkpoint is a job without steps.
    pub fn last_step(&self) -> job_types::Step {
        job_types::Step(if self.checkpoint.create_seed_checkpoint {
            0
        } else {
            self.training.steps
        })
    }

    /// Length of the learning-rate schedule.
    #[must_use]
    pub fn schedule_steps(&self) -> u64 {
        self.lr_scheduler.total_steps.unwrap_or(self.training.steps)
    }

    /// The checkpoint folder: within the dump folder unless it is absolute or a URL.
    #[must_use]
    pub fn checkpoint_folder(&self) -> PathBuf {
        let folder = Path::new(&self.checkpoint.folder);
        if self.checkpoint.folder.contains("://") {
            return folder.to_owned();
        }
        Path::new(&self.job.dump_folder).join(folder)
    }
}
