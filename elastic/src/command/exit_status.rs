//! The exit codes of the process, including the one that the released [`Exit`] lacks.

use std::process::ExitCode;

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
    /// The closest value for callers of the released functions.
    pub(super) fn to_exit(self) -> Exit {
        match self {
            Self::Exit(exit) => exit,
            Self::NodeUnfit => Exit::DoNotRequeue,
        }
    }

    pub(crate) fn code(self) -> ExitCode {
        match self {
            Self::Exit(exit) => exit.into(),
            // `EX_NOPERM` of `sysexits.h`.
            Self::NodeUnfit => ExitCode::from(77),
        }
    }
}
