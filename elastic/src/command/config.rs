//! `elastic config`.

use config::import::import;

use super::{fail, print};
use crate::{cli::ConfigCommand, exit::Exit};

pub(super) fn run(command: &ConfigCommand) -> Exit {
    let ConfigCommand::Import { file } = command;
    match import(file) {
        Ok((toml, skipped)) => {
            print(&toml);
            skipped.iter().for_each(|line| eprintln!("elastic: not carried over: {line}"));
            Exit::Finished
        }
        Err(why) => fail(Exit::Usage, &why),
    }
}
