//! Why a collective ended.

use rustix::io::Errno;

/// Why a collective, or the forming of a mesh, ended. The first error of a mesh
/// is its last word: every later call returns the same one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connection to a peer is gone, or another survivor reports so.
    #[error("rank {rank} is lost: {why}")]
    PeerLost {
        /// The peer at the root of the failure.
        rank: usize,
        /// How it was noticed.
        why: String,
    },

    /// [`crate::collective::AbortHandle::abort`] was called, here or on a peer.
    #[error("aborted: {reason}")]
    Aborted {
        /// The reason given.
        reason: String,
    },

    /// The deadline of the call passed.
    #[error("{op} passed its deadline, {}", missing(waiting_for))]
    Deadline {
        /// The operation.
        op: &'static str,
        /// The ranks whose part is missing.
        waiting_for: Vec<usize>,
    },

    /// A peer that holds the key sent something else than it should: another
    /// token, operation, order or size. The ranks do not run the same program.
    #[error("rank {rank} broke the protocol: {detail}")]
    Protocol {
        /// The peer.
        rank: usize,
        /// What was expected and what came.
        detail: String,
    },

    /// The call itself is wrong, or this generation is over; nothing was sent.
    #[error("refused: {what}")]
    Refused {
        /// What is wrong and what would be right.
        what: String,
    },

    /// What goes on in a GPU could not be ended: it may still write to its buffers, so
    /// the process has to end before anything else is done with that GPU (GN-2).
    #[error("{why}; the process has to end to free its GPU")]
    Stuck {
        /// What did not return, and what it was to end.
        why: String,
    },

    /// The operating system, or a library, refused something on this machine.
    #[error("{call} failed on this machine: {why}")]
    System {
        /// The call.
        call: &'static str,
        /// Its error.
        why: String,
    },
}

/// What to do where the system has no free port to give.
pub(crate) const NO_PORT: &str = "no port is free, widen net.ipv4.ip_local_port_range";

/// A device can be late though nobody is missing.
fn missing(ranks: &[usize]) -> String {
    match ranks {
        [] => "though all ranks are there".to_owned(),
        _ => format!("still waiting for ranks {ranks:?}"),
    }
}

impl Error {
    /// The peer that this error accuses, if there is one. Of several that did not
    /// come the lowest stands for all: a network cut in halves breaks two links of
    /// each rank, and with no accusation the group could only try again.
    #[must_use]
    pub fn peer(&self) -> Option<usize> {
        self.peers().first().copied()
    }

    /// All ranks that may be at the root.
    pub(crate) fn peers(&self) -> &[usize] {
        match self {
            Self::PeerLost { rank, .. } | Self::Protocol { rank, .. } => std::slice::from_ref(rank),
            Self::Deadline { waiting_for, .. } => waiting_for,
            Self::Aborted { .. }
            | Self::Refused { .. }
            | Self::Stuck { .. }
            | Self::System { .. } => &[],
        }
    }

    pub(crate) fn refused(what: impl Into<String>) -> Self {
        Self::Refused { what: what.into() }
    }

    /// What this machine has run out of, if the system's error says that.
    pub(crate) fn exhausted(errno: Errno) -> Option<Self> {
        let advice = match errno {
            Errno::MFILE | Errno::NFILE => "raise the limit of open files (ulimit -n)",
            Errno::ADDRNOTAVAIL => NO_PORT,
            Errno::NOBUFS | Errno::NOMEM => "free memory, or raise its limit",
            _ => return None,
        };
        Some(Self::system("a connection between ranks", format!("{errno}; {advice}")))
    }

    pub(crate) fn system(call: &'static str, why: impl std::fmt::Display) -> Self {
        Self::System { call, why: why.to_string() }
    }
}
