//! The error of a command.

use anyhow::anyhow;
use common::{error::describe, exit::Exit, print::fail};

/// An error, with the exit code that it causes.
#[derive(Debug)]
pub(crate) struct ExitError {
    pub(crate) exit: Exit,
    pub(crate) error: anyhow::Error,
}

impl ExitError {
    pub(crate) fn new(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Self { exit, error: error.into() }
    }

    pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Self {
        Self::new(Exit::Failed, error)
    }

    pub(crate) fn no_job(error: impl Into<anyhow::Error>) -> Self {
        Self::new(Exit::NoJob, error)
    }

    pub(crate) fn usage(error: impl Into<anyhow::Error>) -> Self {
        Self::new(Exit::Usage, error)
    }

    pub(crate) fn msg(exit: Exit, message: impl Into<String>) -> Self {
        Self::new(exit, anyhow!(message.into()))
    }

    /// Prints the error, and returns the exit code.
    pub(crate) fn report(self) -> Exit {
        fail(self.exit, &describe(self.error))
    }
}

/// An error without a code of its own is a mistake in the command line or the configuration.
impl From<anyhow::Error> for ExitError {
    fn from(error: anyhow::Error) -> Self {
        Self::usage(error)
    }
}
