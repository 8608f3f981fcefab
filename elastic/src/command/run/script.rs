//! Lets a worker that runs a user's script write to its agent's console.

use std::{
    io,
    os::fd::{AsFd, IntoRawFd, RawFd},
};

use anyhow::{Context, Result};

use crate::launch::role;

/// The descriptors of the agent's stdout and stderr, as `OUT,ERR`. A worker's own go to its log.
pub(super) const CONSOLE: &str = "ELASTIC_CONSOLE_FDS";
/// Under `--standalone`, the descriptor of the launcher's stderr. A script's results go there,
/// because the launcher leaves out repeated lines of an agent's stderr, and waits for no reader.
const LAUNCHER_STDERR: &str = "ELASTIC_LAUNCHER_STDERR_FD";

/// Lets workers inherit this process's stdout and stderr. Returns the variables that name them.
pub(super) fn share_console() -> Result<Vec<(String, String)>> {
    let console = format!("{},{}", share(io::stdout())?, share(io::stderr())?);
    let launcher = role().group().and_then(|group| group.stderr);
    let mut variables = vec![(CONSOLE.into(), console)];
    variables.extend(launcher.map(|fd| (LAUNCHER_STDERR.into(), fd.to_string())));
    Ok(variables)
}

/// Returns a copy of the stream's descriptor that child processes inherit.
pub(super) fn share(stream: impl AsFd) -> Result<RawFd> {
    let cannot = "cannot share the console";
    // The copies start at 10, above the descriptors that the agent assigns in a worker.
    let copy = rustix::io::fcntl_dupfd_cloexec(stream, 10).context(cannot)?;
    rustix::io::fcntl_setfd(&copy, rustix::io::FdFlags::empty()).context(cannot)?;
    Ok(copy.into_raw_fd())
}
