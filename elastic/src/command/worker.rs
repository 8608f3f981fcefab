//! Commands that need the model: they are the worker's, and become it.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

pub use common::process::{WORKER, beside};

use anyhow::{Result, anyhow};
use common::exit::Exit;

use super::fail;

/// Makes the built-in engine ready for the installed torch, which may need a compiler.
/// Returns a note for the user, or why the engine cannot run.
pub(super) fn prepare_engine() -> Result<Option<String>> {
    static OUTCOME: OnceLock<Result<Option<String>, String>> = OnceLock::new();
    OUTCOME.get_or_init(ask_package).clone().map_err(|why| anyhow!(why))
}

/// The Python package's `elastic` command sets one of these variables. Cargo's programs need none.
fn ask_package() -> Result<Option<String>, String> {
    if let Ok(why) = std::env::var("ELASTIC_NO_ENGINE") {
        return Err(why);
    }
    let Some(command) = std::env::var_os("ELASTIC_PREPARE_ENGINE") else { return Ok(None) };
    let output = Command::new("/bin/sh").arg("-c").arg(command).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("cannot prepare the built-in engine: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let text = Some(text).filter(|text| !text.is_empty());
    if output.status.success() {
        return Ok(text);
    }
    Err(text.unwrap_or_else(|| format!("cannot prepare the built-in engine: {}", output.status)))
}

/// [`prepare_engine`], if `config` trains with the built-in engine.
pub(super) fn check_engine(config: &settings::Config) -> Result<Option<String>> {
    let is_built_in = !config.is_script() && config.elastic.worker_bin.is_none();
    if is_built_in { prepare_engine() } else { Ok(None) }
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
