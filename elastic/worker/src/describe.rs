//! What an agent asks a worker program about a model that only that program knows.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use common::error::describe;
use engine::model::registry;
use layouts::model::Footprint;
use settings::Config;

use crate::engine_config::shape;

/// Arguments of `describe`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// The configuration, as JSON.
    config: String,
}

/// Runs the command.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    match footprint(&arguments.config) {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("{}", describe(why));
            ExitCode::FAILURE
        }
    }
}

fn footprint(config: &str) -> Result<String> {
    let config: Config = serde_json::from_str(config)?;
    let model = registry::build(&shape(&config)?)?;
    Ok(serde_json::to_string(&Footprint::of(&model.outline()))?)
}
