//! The configuration: TOML with torchtitan's sections and names, and the
//! section `[elastic]`. Start with [`schema`], the one table of all keys; a
//! file and the command line become assignments in `source`, and `resolve`
//! turns them into a checked [`Config`].
//!
//! Only keys that are honoured exist. torchtitan's other keys are known by
//! name, so that a file written for it is either taken or refused with a reason.

mod architecture;
mod change;
pub mod chat;
mod check;
mod checkpoint_keys;
mod costs;
pub mod dataset;
mod device;
pub mod driver;
mod error;
mod experts;
mod extensions;
mod hardware;
mod health_keys;
pub mod home;
mod identity;
pub mod impatience;
pub mod import;
mod key;
mod load;
pub mod machine;
mod machines;
#[cfg(test)]
mod manual;
mod memory;
mod model;
pub mod model_json;
mod muon;
mod node_loss;
mod parallel;
mod parts;
mod pretrained;
mod print;
mod recipe;
mod remote_weights;
mod resolve;
pub mod schema;
mod script;
mod script_sizes;
mod skips;
mod source;
mod start;
pub mod startup;
mod stored;
#[cfg(test)]
mod tests;
mod torchtitan;
mod torchtitan_file;
mod trainer_script;
mod types;
mod unused;
pub mod value;
pub mod weights;

use std::path::{Path, PathBuf};
use std::time::Duration;

use actors::worker::Settings;
use anyhow::Result;
use job::report::Digests;
use job::timeouts::{Inconsistent, Timeouts};

pub use change::RECONFIGURE;
pub use error::{ConfigError, Origin, Problem};
pub use extensions::{BASE_FOLDER, fine_tuning_rate};
pub use hardware::Hardware;
pub use identity::Difference;
pub use load::Context;
pub use machines::{RankPlan, gpu_machine, planned_gpu};
pub use memory::memory_parts;
pub use model::query;
pub use pretrained::assets_folder;
pub use print::reference;
pub use remote_weights::RemoteWeights;
pub use resolve::Resolved;
pub use schema::{Config, Key, Scope};
pub use script::{applies_to_scripts, fold_arguments, python, python_module};
pub use script_sizes::ScriptSizes;
pub use source::{Keys, split_arguments};
pub use startup::Start;
pub use trainer_script::{Fallback, RESULT_FOLDER};
pub use value::Field;

impl Config {
    /// Reads a file, if there is one, and applies arguments (`--section.key
    /// value`, `--section.key=value`) over it.
    ///
    /// # Errors
    /// Everything that is wrong, each with its place.
    pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Self, ConfigError> {
        Resolved::load(file, overrides).map(|resolved| resolved.config)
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

    /// How a worker with these digests paces itself.
    ///
    /// # Errors
    /// As [`Self::timeouts`].
    pub fn worker_settings(&self, digests: Digests) -> Result<Settings> {
        let timeouts = self.timeouts()?;
        let Self { checkpoint, validation, .. } = self;
        Ok(Settings {
            digests,
            checkpoint_interval: checkpoint.interval,
            checkpoint_first: checkpoint.enable_first_step_checkpoint,
            checkpoint_async: checkpoint.async_mode != schema::AsyncMode::Disabled,
            validation_freq: if validation.enable { validation.freq } else { 0 },
            step: timeouts.step,
            connect: timeouts.connect,
            fence: timeouts.fence,
        })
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
        if dcp::storage::is_url(folder) {
            return folder.to_owned();
        }
        Path::new(&self.job.dump_folder).join(folder)
    }
}

impl Resolved {
    /// The values of a TOML file, without a script, a download or checks across keys.
    pub fn unchecked_file(file: &Path) -> Result<Config, ConfigError> {
        Ok(resolve::assign_all(&[source::read(file)?])?.config)
    }

    /// Like [`Config::load`], with the origin of each key.
    ///
    /// # Errors
    /// Everything that is wrong, each with its place.
    pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Self, ConfigError> {
        Self::load_for(file, overrides, Context::default())
    }

    /// The values of a TOML file and of arguments, without a script, a download or checks across
    /// keys.
    #[must_use]
    pub fn unchecked(file: Option<&Path>, overrides: &[String]) -> Option<Config> {
        let arguments = source::arguments(overrides).ok()?;
        let of_file = file.and_then(|file| source::read(file).ok()).unwrap_or_default();
        let assigned = resolve::assign_all(&[of_file, arguments.clone()]);
        Some(assigned.or_else(|_| resolve::assign_all(&[arguments])).ok()?.config)
    }
}
