//! Commands that need the model: they are the worker's, and become it.

use std::os::unix::process::CommandExt;
use std::process::Command;

pub use common::process::{WORKER, beside};

use anyhow::{Result, bail};

use super::fail;
use crate::exit::Exit;

/// Why the built-in engine cannot run. The Python package's `elastic` command sets it if the
/// installed torch is not the one that `elastic-worker` links to.
pub(super) fn no_engine() -> Option<String> {
    std::env::var("ELASTIC_NO_ENGINE").ok()
}

/// Fails if `config` trains with the built-in engine, and that cannot run.
pub(super) fn check_engine(config: &config::Config) -> Result<()> {
    let is_built_in = !config.is_script() && config.elastic.worker_bin.is_none();
    no_engine().filter(|_| is_built_in).map_or(Ok(()), |why| bail!(why))
}

/// Becomes `elastic-worker COMMAND ARGUMENTS`.
pub(super) fn exec(command: &[&str], arguments: &[String]) -> Exit {
    let worker = match beside() {
        Ok(worker) => worker,
        Err(error) => return fail(Exit::Failed, &format!("cannot find this program: {error}")),
    };
    // On success this does not return.
    let error = Command::new(&worker).args(command).args(arguments).exec();
    let text = format!(
        "cannot start {}: {error}: it must be installed next to `elastic`",
        worker.display()
    );
    fail(Exit::Failed, &text)
}
