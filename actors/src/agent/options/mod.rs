//! What an agent is started with.

pub(crate) mod discovery;

use std::{net::SocketAddr, path::PathBuf};

use job::{NodeId, spec::JobSpec, timeouts::Timeouts};

use discovery::Script;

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

impl Options {
    pub(crate) fn node_folder(&self) -> PathBuf {
        node_folder(&self.dump_folder, &self.node)
    }
}

/// Where a node keeps its own files.
#[must_use]
pub fn node_folder(dump_folder: &std::path::Path, node: &NodeId) -> PathBuf {
    dump_folder.join("nodes").join(node.as_str())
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
