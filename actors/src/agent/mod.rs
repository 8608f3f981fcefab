//! An agent: the one process of a node that is a member of the control group,
//! supervises the node's workers, and leads the job when the group elects it.
//!
//! [`serve`] is the whole agent. Each of its parts uses only those below it in this list:
//!
//! - `driver`: the `NodeAgent` actor, which feeds the core and performs its effects
//! - `joining`: how a node gets into a job
//! - `admin`: requests from the command line
//! - `processes`: a `WorkerProcess` actor for each worker, and health checks
//! - `core`: the agent's state and decisions, without I/O
//! - `folder`: checkpoints, the ledger, and the files beside it
//! - `options` and `ending`: what goes in and what comes out

pub(crate) mod admin;
pub mod core;
pub mod driver;
pub(crate) mod ending;
pub mod folder;
pub(crate) mod joining;
pub(crate) mod options;
pub mod processes;

pub use admin::{
    AdminError, Request, Response, Status, TokenLine, TokenRequest, WorkerStatus, remote, request,
    request_blocking,
};
pub use core::notice::Notice;
pub use driver::serve::serve;
pub use ending::{Ended, Error, Outcome, UNKNOWN_DEADLINE, Wish};
pub use folder::{checkpoints, ledger};
pub use options::{Options, Proposal, discovery::Script, node_folder};

/// Restarts a job that is not running from its checkpoint folder (RES-1, RES-2).
///
/// Nodes that return with their stores and the same settings simply form their Raft group again.
/// Every other restart (new hosts, changed settings, a failed job) begins a new era. The ledger
/// picks one winner among the nodes that try (LG-3), and the era's record carries the settings.
pub mod restart {
    pub use super::{
        folder::restart::{
            FRESH_MARKER, Previous, fresh_note, has_job, is_running, outcome, previous,
            recorded_config,
        },
        joining::{
            founder_lock::exclusively,
            home::{is_in_use, is_of_another_job},
            policy::{Policy, Revision},
        },
    };
}
