//! `elastic bench step`, `memory` and `overhead`: what needs the model to be measured.
//!
//! Whoever is measured is a group of processes that waits until it is told to compute some
//! steps. So all sides take turns in one run, and what changes on the machine changes for
//! all of them.

mod finetune;
mod group;
mod keys;
mod memory;
mod overhead;
mod processes;
mod pytorch;
mod rank;
mod resilience;
mod scale;
mod state;
mod step;
mod throttle;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use common::{error::describe, exit::Exit};
use settings::Config;
use startup::Resolved;

use crate::dataset;

/// What to measure.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Time a training step, and compare it with PyTorch's.
    Step(step::Arguments),
    /// Time the start of a replicated job and the transfer to a rank that joins it.
    State(state::Arguments),
    /// Compare a LoRA step and an MoE step with transformers and peft, in time and memory.
    Finetune(finetune::Arguments),
    /// Measure a rank's peak memory under FULL_SHARD, and compare it with `elastic plan`.
    Memory(memory::Arguments),
    /// Measure the CPU time of fault tolerance: `elastic run` compared with the same
    /// trainer without agents, votes, leases and checkpoints.
    Overhead(overhead::Arguments),
    /// Measure peer copies, integrity checks and rebalancing around a slow rank.
    Resilience(resilience::Arguments),
    /// Measure what each phase of a large job costs one rank among thousands.
    Scale(scale::Arguments),
    /// One rank of a group, told what to do.
    #[command(hide = true)]
    Rank(rank::Arguments),
}

/// The job to measure with.
#[derive(Clone, Debug, Args)]
struct Job {
    /// The configuration; keys may follow as arguments, as with `elastic run`.
    config: PathBuf,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Why there are no figures.
struct Failure(Exit, String);

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self(Exit::Failed, why)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self(Exit::Failed, describe(error))
    }
}

impl Job {
    /// The configuration, changed by arguments. It names the keys that the benchmark does not use,
    /// and those that it replaces with `fixed` ones.
    fn load(
        &self,
        overrides: &[String],
        fixed: &[&str],
        uses: keys::Uses,
    ) -> Result<Config, Failure> {
        let arguments: Vec<_> =
            overrides.iter().cloned().chain(fixed.iter().map(|key| (*key).to_owned())).collect();
        let resolved = Resolved::load(Some(&self.config), &arguments);
        let resolved = resolved.map_err(|error| Failure(Exit::Usage, error.to_string()))?;
        let is_fixed = |key: &&str| fixed.iter().any(|own| own.starts_with(&format!("--{key}=")));
        let mut unused = keys::unused(&resolved, uses);
        unused.retain(|key| !is_fixed(key));
        let given = Resolved::load(Some(&self.config), overrides);
        unused.extend(
            given.iter().flat_map(|it| it.origins.keys()).map(String::as_str).filter(is_fixed),
        );
        keys::note(&resolved, unused);
        let config = resolved.config;
        dataset::check(&config).map_err(|error| Failure(Exit::Usage, describe(error)))?;
        Ok(config)
    }

    fn write(&self, rows: &impl serde::Serialize) -> Result<(), Failure> {
        write_json(self.json.as_deref(), rows)
    }
}

fn write_json(path: Option<&Path>, rows: &impl serde::Serialize) -> Result<(), Failure> {
    let Some(path) = path else { return Ok(()) };
    let json = serde_json::to_vec_pretty(rows).map_err(|error| error.to_string())?;
    let written = std::fs::write(path, json);
    Ok(written.map_err(|error| format!("cannot write {}: {error}", path.display()))?)
}

/// Runs the command. `overrides` are keys of the configuration, as arguments.
pub(crate) fn run(command: &Command, overrides: &[String]) -> ExitCode {
    let done = match command {
        Command::Step(arguments) => step::run(arguments, overrides),
        Command::State(arguments) => state::run(arguments, overrides),
        Command::Finetune(arguments) => finetune::run(arguments, overrides),
        Command::Memory(arguments) => memory::run(arguments, overrides),
        Command::Overhead(arguments) => overhead::run(arguments, overrides),
        Command::Resilience(arguments) => resilience::run(arguments, overrides),
        Command::Scale(arguments) => scale::run(arguments, overrides),
        Command::Rank(arguments) => rank::run(arguments).map_err(Failure::from),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(exit, why)) => {
            eprintln!("elastic: {why}");
            exit.into()
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
