//! The exit codes of the process, including the one that the released [`Exit`] lacks.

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

    /// Returns it, or ends the process with the code that an [`Exit`] cannot hold.
    pub(super) fn or_exit(self) -> Exit {
        match self {
            Self::Exit(exit) => exit,
            // `EX_NOPERM` of `sysexits.h`.
            Self::NodeUnfit => std::process::exit(77),
        }
    }
}
