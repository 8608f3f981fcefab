//! Starting nodes: several on this machine ([`standalone`]), or one on each of
//! Slurm's.

pub(crate) mod gpus;
pub(crate) mod slurm;
mod standalone;
mod voices;

pub(crate) use standalone::{die_with_launcher, standalone};

/// Set for the nodes of a standalone group: their launcher speaks for them.
pub(crate) const STANDALONE: &str = "ELASTIC_STANDALONE";

/// Set for the nodes of a standalone group that trains on GPUs: the launcher resolves
/// `elastic.device` once for all of them.
pub(crate) const STANDALONE_CUDA: &str = "ELASTIC_STANDALONE_CUDA";
