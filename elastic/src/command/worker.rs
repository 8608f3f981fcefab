//! Commands that need the model: they are the worker's, and become it.

use std::os::unix::process::CommandExt;
use std::process::Command;

pub use common::process::{WORKER, beside};

use super::fail;
use crate::exit::Exit;

/// Becomes `elastic-worker COMMAND ARGUMENTS`.
pub(super) fn exec(command: &[&str], arguments: &[String]) -> Exit {
    let worker = match beside() {
        Ok(worker) => worker,
        Err(error) => return fail(Exit::Failed, &format!("cannot find this program: {error}")),
    };
    // On success this does not return.
    let error = Command::new(&worker).args(command).args(arguments).exec();
    let text = format!(
        "cannot start {}: {error}: build it with `make build` and keep it next to `elastic`",
        worker.display()
    );
    fail(Exit::Failed, &text)
}
