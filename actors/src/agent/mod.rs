//! An agent: the one process of a node that is a member of the control group,
//! supervises the node's workers, and leads the job when the group elects it.
//!
//! [`run`] is the whole agent. `core` holds its state and makes its decisions, without I/O. The
//! `NodeAgent` actor feeds the core and performs its effects, and supervises a `WorkerProcess`
//! actor for each worker.

pub(crate) mod admin;
mod arrival;
pub mod checkpoints;
pub(crate) mod command_position;
pub(crate) mod command_queue;
#[doc(hidden)]
pub mod core;
mod discovery;
pub(crate) mod duration;
mod enter;
pub(crate) mod fate;
mod found;
mod founder_lock;
pub(crate) mod health;
mod history;
mod home;
mod join;
mod knocking;
pub mod ledger;
mod links;
mod meeting;
mod node_agent;
pub(crate) mod notice;
pub(crate) mod oom;
pub(crate) mod preparing;
pub(crate) mod probe;
mod processes;
mod pulse;
pub(crate) mod record;
mod reforming;
pub mod remote;
pub mod restart;
pub(crate) mod serve;
mod sidecar;
mod spawner;
#[doc(hidden)]
pub mod storage;
mod storage_queue;
mod survivors;
mod tokens;
pub(crate) mod vitals;
mod voice;
mod worker_process;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use job::{NodeId, failure::FailureKind, spec::JobSpec, state::JobState, timeouts::Timeouts};

pub use crate::compat::agent::{Notice, Request, request, run, run_with, serve};
pub use admin::{AdminError, Response, Status, TokenLine, TokenRequest, WorkerStatus};
pub use discovery::Script;

/// How an agent runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's name.
    pub node: NodeId,
    /// The job's outputs.
    pub dump_folder: PathBuf,
    /// The checkpoints, a path or URL; shared by all nodes that survive the loss of their disks.
    pub checkpoint_folder: PathBuf,
    /// Where control and liveness listen.
    pub listen: SocketAddr,
    /// What other nodes are told instead, when they reach it otherwise.
    pub advertise: Option<SocketAddr>,
    /// Port of the first worker's tensor connections, the others follow; 0 is any.
    pub tensor_port: u16,
    /// Whether workers share memory with those of the same machine, or talk to
    /// them over TCP too.
    pub shares_memory: bool,
    /// Nodes to join, HOST:PORT each; empty to found. Names are looked up at each
    /// try: machines come and go.
    pub join: Vec<String>,
    /// Asked for further ones to join, again while nobody is reached.
    pub discovery: Option<Script>,
    /// The join secret, with the authority's fingerprint if the user has it.
    pub token: Option<String>,
    /// Whether this node founds the job when its store is empty.
    pub founds: bool,
    /// Whether it may found again what a checkpoint folder holds: the user says
    /// that no node of that job is left (LG-3).
    pub reforms: bool,
    /// Device slots: workers of this node.
    pub slots: u32,
    /// What the job is if this node founds it, and what it must be to join.
    pub proposal: Proposal,
    /// The worker's program.
    pub worker: PathBuf,
    /// Added to the worker's environment.
    pub worker_environment: Vec<(String, String)>,
    /// All limits.
    pub timeouts: Timeouts,
    /// Names the keys in which two configurations differ, for a refusal.
    pub difference: fn(&str, &str) -> String,
    /// This node's configuration under the job's: own paths, the job's numbers.
    pub adopt: fn(&str, &str) -> String,
    /// Stages the checkpoint that a new job of this configuration starts from; none
    /// when it starts from initial weights.
    pub initial: fn(&str, &dcp::Folder) -> Result<Option<dcp::folder::Commit>, String>,
}

/// The job as this node's configuration describes it: [`JobSpec`] without what
/// only a founder can know.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The full configuration as JSON.
    pub config: String,
    /// Digest of what defines the trajectory.
    pub config_digest: [u8; 32],
    /// The seed of everything random in it.
    pub seed: u64,
    /// See [`JobSpec`].
    pub min_nodes: u32,
    /// See [`JobSpec`].
    pub max_nodes: u32,
    /// See [`JobSpec`].
    pub micro_batches: Option<u32>,
    /// See [`JobSpec`].
    pub total_steps: job::Step,
    /// See [`JobSpec`].
    pub sharding: job::spec::Sharding,
    /// See [`JobSpec`].
    pub parallel: job::mesh::Parallel,
    /// See [`JobSpec`].
    pub max_failures: u32,
    /// See [`JobSpec`].
    pub max_preemptions: u32,
    /// See [`JobSpec`].
    pub exact: bool,
    /// See [`JobSpec`].
    pub checkpoints: bool,
    /// See [`JobSpec`].
    pub keep_latest_k: u32,
    /// See [`JobSpec`].
    pub encrypt_tensors: bool,
}

impl Proposal {
    pub(crate) fn spec(&self, job: job::JobId, authority: String, secret: String) -> JobSpec {
        JobSpec {
            job,
            config: self.config.clone(),
            config_digest: self.config_digest,
            min_nodes: self.min_nodes,
            max_nodes: self.max_nodes,
            micro_batches: self.micro_batches,
            total_steps: self.total_steps,
            sharding: self.sharding,
            parallel: self.parallel,
            max_failures: self.max_failures,
            max_preemptions: self.max_preemptions,
            exact: self.exact,
            checkpoints: self.checkpoints,
            keep_latest_k: self.keep_latest_k,
            encrypt_tensors: self.encrypt_tensors,
            authority,
            join_secret: secret,
        }
    }
}

/// How an agent ended.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Why.
    pub outcome: Outcome,
    /// The last known state of the job, if it was ever known.
    pub state: Option<Arc<JobState>>,
    /// Whether this node spoke for the group at the end: it led, or it held rank 0.
    pub speaks: bool,
}

/// [`Ended`], and what has been added to it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ending {
    /// How the agent ended.
    pub ended: Ended,
    /// The kind of the cause of an [`Outcome::Fenced`], [`Outcome::Refused`] or [`Outcome::Failed`].
    pub kind: FailureKind,
}

impl Ending {
    fn of_no_kind(ended: Ended) -> Self {
        Self { ended, kind: FailureKind::Other }
    }
}

/// Why an agent ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The job is finished.
    Finished,
    /// The job saved and stopped.
    Stopped,
    /// This node left as it was told to.
    Left,
    /// Told to end at once.
    Interrupted,
    /// The group went on without this node; the text says why.
    Fenced(String),
    /// This node does not fit the job; the text says why.
    Refused(String),
    /// The job failed; the text says why, the flag whether trying again is useless.
    Failed(String, bool),
}

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or folder of this node.
    #[error("{what} {path}: {error}")]
    File {
        /// What was tried.
        what: &'static str,
        /// Where.
        path: String,
        /// The system's word.
        error: std::io::Error,
    },
    /// The control group's store.
    #[error(transparent)]
    Group(#[from] crate::control_group::Error),
    /// The control endpoint.
    #[error("{0}")]
    Control(String),
    /// The group does not take this node.
    #[error("{0}")]
    Refused(String),
    /// The checkpoint folder.
    #[error("{0}")]
    Checkpoints(String),
}

/// Tells a running agent what a person wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// Leave without losing a step.
    Leave,
    /// Save and stop the whole job.
    StopJob,
    /// End at once.
    EndNow,
    /// Leave before the machine is preempted, at this time of [`crate::clock::now`].
    LeaveBy(std::time::Duration),
}
