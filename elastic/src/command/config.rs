//! `elastic config import`: prints another tool's configuration as a job file.

use anyhow::Result;
use common::exit::Exit;
use startup::import::import;

use super::print;
use crate::cli::ConfigCommand;

pub(super) fn run(command: &ConfigCommand) -> Result<Exit> {
    let ConfigCommand::Import { file } = command;
    let (toml, skipped) = import(file)?;
    print(&toml);
    skipped.iter().for_each(|line| eprintln!("elastic: not carried over: {line}"));
    Ok(Exit::Finished)
}
