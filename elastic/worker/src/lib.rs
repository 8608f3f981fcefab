//! The `elastic-worker` process: the engine as a trainer, and what else needs
//! the model: generating text and measuring steps.
//!
//! A user's own model gets a worker of its own: a program that calls [`main`] with it, and
//! is named by `elastic.worker_bin`. `examples/own-model` is one.

#![warn(missing_docs)]

mod bench;
mod bit_flips;
mod cuda;
mod dataset;
mod describe;
mod engine_config;
mod generate;
mod out_of_memory;
mod profile;
mod trainer;

use std::process::ExitCode;

use actors::worker::{Factory, Settings, Start, Trainer};
use clap::{Parser, Subcommand};
use engine::model::{Family, registry};
use settings::split_arguments;

/// The commands that need libtorch. Without a command it is a worker of `elastic run`.
#[derive(Debug, Parser)]
#[command(name = "elastic-worker", bin_name = "elastic", version)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the sizes of a configuration's model, for `elastic run`.
    Describe(describe::Arguments),
    /// Print the device that elastic.device = "auto" chooses: cuda or cpu.
    Device,
    /// Print the version of the NCCL that libtorch loads.
    Nccl,
    /// Continue a text with a trained model.
    Generate(generate::Arguments),
    /// Run a benchmark.
    #[command(subcommand)]
    Bench(bench::Command),
}

/// The whole program, with models beside the engine's own.
pub fn main(models: impl IntoIterator<Item = Family>) -> ExitCode {
    models.into_iter().for_each(registry::register);
    // What is measured takes keys of the configuration as arguments.
    let arguments: Vec<String> = std::env::args().collect();
    let (arguments, overrides) = match arguments.get(1).is_some_and(|command| command == "bench") {
        true => split_arguments(arguments),
        false => (arguments, Vec::new()),
    };
    match Cli::parse_from(arguments).command {
        None => run(),
        Some(Command::Describe(arguments)) => describe::run(&arguments),
        Some(Command::Device) => cuda::print_device(),
        Some(Command::Nccl) => cuda::print_nccl(),
        Some(Command::Generate(arguments)) => generate::run(&arguments),
        Some(Command::Bench(command)) => bench::run(&command, &overrides),
    }
}

/// Builds the engine for a job's configuration.
struct EngineFactory;

impl Factory for EngineFactory {
    fn build(
        self,
        start: &Start,
    ) -> Result<(Box<dyn Trainer>, Settings), actors::worker::BuildError> {
        let (trainer, settings) = trainer::build(start).map_err(common::error::describe)?;
        Ok((Box::new(trainer), settings))
    }
}

/// Runs a worker process until its agent ends it.
fn run() -> ExitCode {
    cuda::prepare();
    engine::keep_memory();
    common::log::with(actors::observer::worker_log, profile::layer());
    actors::worker::run(EngineFactory)
}
