//! What an agent is started with.

pub(crate) mod discovery;

use std::{net::SocketAddr, path::PathBuf};

use job::spec::JobSpec;
use job_types::NodeId;

use discovery::Script;
use settings::timeouts::Timeouts;

/// How an agent runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's name.
    pub node: NodeId,
    /// The job's outputs.
    pub dump_folder: PathBuf,
    /// The checkpoints, a path or URL; shared by all nodes that survive the loss of their disks.
    pub checkpoint_folder: PathBuf,
    /// The address to listen on for other agents.
    pub listen: SocketAddr,
    /// The address that other nodes dial, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// The first worker's port for tensor connections. Further workers count up. 0 picks any port.
    pub tensor_port: u16,
    /// Whether workers on the same machine communicate through shared memory instead of TCP.
    pub shares_memory: bool,
    /// The nodes to join as HOST:PORT, resolved at each attempt. Empty to create a job.
    pub join: Vec<String>,
    /// A script that lists further nodes to join. It runs again while no node is reached.
    pub discovery: Option<Script>,
    /// The join secret, with the authority's fingerprint if the user has it.
    pub token: Option<String>,
    /// Whether this node creates the job if its Raft store is empty.
    pub founds: bool,
    /// Whether a non-member may restart the folder's job: the user says no node is left (LG-3).
    pub reforms: bool,
    /// The number of workers on this node, one for each device.
    pub slots: u32,
    /// The job that this node would create. A job that it joins must match.
    pub proposal: Proposal,
    /// The worker's program.
    pub worker: PathBuf,
    /// Added to the worker's environment.
    pub worker_environment: Vec<(String, String)>,
    /// The protocol's timeouts.
    pub timeouts: Timeouts,
    /// Names the keys in which two configurations differ, for a refusal.
    pub difference: fn(&str, &str) -> String,
    /// Merges this node's configuration, for its paths, with the job's, for the training settings.
    pub adopt: fn(&str, &str) -> String,
    /// Stages the checkpoint that a new job of this configuration starts from, if there is one.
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

/// The job as this node's configuration describes it: a [`JobSpec`] without its ID and secrets.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The full configuration as JSON.
    pub config: String,
    /// The digest of the settings that affect the training result.
    pub config_digest: [u8; 32],
    /// The random seed.
    pub seed: u64,
    /// See [`JobSpec`].
    pub min_nodes: u32,
    /// See [`JobSpec`].
    pub max_nodes: u32,
    /// See [`JobSpec`].
    pub micro_batches: Option<u32>,
    /// See [`JobSpec`].
    pub total_steps: job_types::Step,
    /// See [`JobSpec`].
    pub sharding: layouts::Sharding,
    /// See [`JobSpec`].
    pub parallel: layouts::mesh::Parallel,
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
    pub(crate) fn spec(&self, job: job_types::JobId, authority: String, secret: String) -> JobSpec {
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
