//! The exit codes of the process. The public [`Exit`] cannot gain a variant, so `Status` adds one.

use anyhow::anyhow;
use common::{error::describe, print::fail};

use crate::exit::Exit;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Exit(Exit),
    /// This node cannot take part, but the job can go on.
    NodeUnfit,
}

impl From<Exit> for Status {
    fn from(exit: Exit) -> Self {
        Self::Exit(exit)
    }
}

impl Status {
    /// The status for a node's exit `code`. `None` means that the node has crashed.
    pub(crate) fn from_code(code: i32) -> Option<Self> {
        let exit = match code {
            0 => Exit::Finished,
            1 => Exit::Failed,
            2 => Exit::Usage,
            3 => Exit::DoNotRequeue,
            75 => Exit::Left,
            76 => Exit::Fenced,
            77 => return Some(Self::NodeUnfit),
            130 => Exit::Interrupted,
            _ => return None,
        };
        Some(exit.into())
    }

    /// The closest [`Exit`], for the public functions that return one.
    pub(crate) fn to_exit(self) -> Exit {
        match self {
            Self::Exit(exit) => exit,
            Self::NodeUnfit => Exit::DoNotRequeue,
        }
    }

    /// Returns the [`Exit`], or ends the process if no `Exit` has this status's code.
    pub(crate) fn or_exit(self) -> Exit {
        match self {
            Self::Exit(exit) => exit,
            // `EX_NOPERM` of `sysexits.h`.
            Self::NodeUnfit => std::process::exit(77),
        }
    }
}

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
