//! The stages that turn what a user has written into a job's settings. The result is explicit: its
//! JSON and printed forms mean the same without the files that it came from.
//!
//! The commands go on with the data, which may take hours to prepare: see `command::run::start`.

pub(crate) mod check;
mod fallback;
mod features;
mod hardware;
pub(crate) mod input;
pub(crate) mod pretrained;
mod script;
mod sharding;
pub(crate) mod torchtitan;
mod unused;
mod worker;

use std::path::Path;

use common::error::describe;
use settings::{Config, ConfigError, Problem};

pub use self::{
    check::rules as check_rules, fallback::RESULT_FOLDER, features::fine_tuning_rate,
    hardware::Hardware, pretrained::assets_folder, script::applies_to_scripts,
    unused::schedule_note,
};
use crate::Resolved;

impl Resolved {
    /// Reads a file, if there is one, applies flags (`--section.key value`) over it, and completes
    /// the settings. If the job's script cannot describe the job on this machine,
    /// `on_script_failure` gets the settings that are known without the script.
    pub fn load_with(
        file: Option<&Path>,
        overrides: &[String],
        context: Context,
        mut on_script_failure: impl FnMut(&Config),
    ) -> Result<Self, ConfigError> {
        let mut job = input::read(file, overrides, context)?;
        // Before the script, which reads the number of workers.
        hardware::fit(&mut job, context.hardware);
        script::ask(&mut job, context, &mut on_script_failure).map_err(conflict)?;
        sharding::derive(&mut job).map_err(conflict)?;
        // If the engine lacks the model, this makes the job one of the package's script.
        pretrained::read(&mut job).map_err(conflict)?;
        unused::note(&mut job).map_err(conflict)?;
        features::complete(&mut job).map_err(conflict)?;
        fallback::ask(&mut job, context, on_script_failure)?;
        hardware::fit_to_script(&mut job);
        check::rules(&job.config)?;
        // A custom worker needs valid settings, and its model's size may then break a rule.
        worker::ask(&mut job.config, context).map_err(conflict)?;
        check::rules(&job.config)?;
        Ok(job)
    }

    /// [`Self::load_with`], for a command that reports a script's failure like any other.
    pub fn load_for(
        file: Option<&Path>,
        overrides: &[String],
        context: Context,
    ) -> Result<Self, ConfigError> {
        Self::load_with(file, overrides, context, |_| ())
    }

    /// [`Self::load_for`], for a command that neither runs nor plans the job.
    pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Self, ConfigError> {
        Self::load_for(file, overrides, Context::default())
    }
}

/// The settings of [`Resolved::load`].
pub fn load(file: Option<&Path>, overrides: &[String]) -> Result<Config, ConfigError> {
    Resolved::load(file, overrides).map(|resolved| resolved.config)
}

/// How the calling command will use the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context {
    /// A job that exists in the checkpoint folder is not resumed.
    pub fresh: bool,
    /// The job will read its dataset.
    pub trains: bool,
    /// The number of ranks, if it is not that of `elastic.min_nodes` nodes.
    pub ranks: Option<u32>,
    /// The command only prints something about the job.
    pub is_dry_run: bool,
    /// The job is only tried, so its script must leave the user's models alone.
    pub is_trial: bool,
    /// What the job runs on.
    pub hardware: Hardware,
}

fn conflict(error: anyhow::Error) -> Problem {
    Problem::Conflict(describe(error))
}
