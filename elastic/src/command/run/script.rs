//! Workers that run a user's script. The agent starts this same program, which then becomes the
//! Python interpreter or the supervisor of `elastic torchrun`.

use std::{
    io,
    os::{
        fd::{AsFd, BorrowedFd, IntoRawFd},
        unix::process::CommandExt,
    },
    process::ExitCode,
};

use anyhow::{Context, Result};
use config::{python, python_module};

/// The descriptors of the agent's stdout and stderr, as `OUT,ERR`. A worker's own go to its log.
pub(super) const CONSOLE: &str = "ELASTIC_CONSOLE_FDS";

/// Lets workers inherit this process's stdout and stderr. Returns [`CONSOLE`] and its value.
pub(super) fn share_console() -> Result<(String, String)> {
    // The copies start at 10, above the descriptors that the agent assigns in a worker.
    let share = |fd: BorrowedFd| -> io::Result<i32> {
        let copy = rustix::io::fcntl_dupfd_cloexec(fd, 10)?;
        rustix::io::fcntl_setfd(&copy, rustix::io::FdFlags::empty())?;
        Ok(copy.into_raw_fd())
    };
    let stdout = share(io::stdout().as_fd()).context("cannot share the console")?;
    let stderr = share(io::stderr().as_fd()).context("cannot share the console")?;
    Ok((CONSOLE.into(), format!("{stdout},{stderr}")))
}

/// Runs the worker, if an agent started this process as one.
#[doc(hidden)]
#[must_use]
pub fn run_as_worker() -> Option<ExitCode> {
    std::env::var_os(CONSOLE).filter(|_| std::env::args_os().len() == 1)?;
    if let Some(code) = super::torchrun::supervise() {
        return Some(code);
    }
    let error = python_module("_elastic.worker").exec();
    eprintln!("cannot start {}: {error}", python().display());
    Some(ExitCode::FAILURE)
}
