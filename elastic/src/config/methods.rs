//! The methods of the public [`Config`]. Each calls its namesake on the internal one (`widen`).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use actors::worker::Settings;
use common::error::describe;
use job::{
    NodeId,
    estimate::Run,
    mesh::{Deal, Mesh, Parallel},
    model::{Extensions, Footprint, Outline, Shape},
    peers::Host,
    pipeline::Schedule,
    recompute::Recompute,
    report::Digests,
    spec::Sharding,
    timeouts::{Inconsistent, Timeouts},
};

use super::Config;

/// Defines each listed method. `=> describe` converts the internal error to a `String`.
macro_rules! forward {
    ($(
        $(#[$meta:meta])+
        fn $name:ident(&self $(, $argument:ident: $type:ty)*) -> $result:ty $(=> $convert:ident)?;
    )+) => {
        impl Config {$(
            $(#[$meta])+
            pub fn $name(&self $(, $argument: $type)*) -> $result {
                self.widen().$name($($argument),*)$(.map_err($convert))?
            }
        )+}
    };
}

forward! {
    /// SHA-256 over the keys that determine the results.
    #[must_use]
    fn digest(&self) -> [u8; 32];
    /// All time limits.
    ///
    /// # Errors
    /// If the failure budget and the step timeout conflict. Loading has already checked that.
    fn timeouts(&self) -> Result<Timeouts, Inconsistent>;
    /// How a worker with these digests paces itself. Fails like [`Self::timeouts`].
    fn worker_settings(&self, digests: Digests) -> Result<Settings, String> => describe;
    /// The timeout for creating NCCL communicators.
    #[must_use]
    fn init_timeout(&self) -> Duration;
    /// The micro-batches of a step. `None` means that the job's first mesh decides: one for each
    /// stage of each pipeline (DATA-2).
    #[must_use]
    fn micro_batches(&self) -> Option<u32>;
    /// Length of the learning-rate schedule.
    #[must_use]
    fn schedule_steps(&self) -> u64;
    /// The checkpoint folder: within the dump folder unless it is absolute or a URL.
    #[must_use]
    fn checkpoint_folder(&self) -> PathBuf;
    /// Checks that the backend can encrypt tensors if the job asks for it. Workers call this
    /// too, because a joining node takes the setting from the job. Fails if
    /// `elastic.encrypt_tensors` is set and the device is `cuda`.
    fn check_encryption(&self) -> Result<(), String> => describe;
    /// The sequences of a micro-batch, over all ranks that compute it together.
    #[must_use]
    fn micro_batch_size(&self) -> u32;
    /// Experts, adapters, quantization and other additions to the model's shape. Fails with one
    /// line that names a key which the model cannot have.
    fn extensions(&self) -> Result<Extensions, String> => describe;
    /// The parameters of a built-in model, without adapters. Fails like [`Self::shape`] and
    /// [`Self::extensions`].
    fn outline(&self) -> Result<Outline, String> => describe;
    /// Whether the job trains adapters.
    #[must_use]
    fn uses_lora(&self) -> bool;
    /// Whether a new job takes its weights from a checkpoint or a pretrained model.
    #[must_use]
    fn loads_weights(&self) -> bool;
    /// Where a LoRA job with this checkpoint folder has its frozen weights, unless they are random.
    #[must_use]
    fn base_weights(&self, checkpoint_folder: &Path) -> Option<PathBuf>;
    /// Whether the trained state of step 0 follows from the seed, although the model is pretrained.
    #[must_use]
    fn starts_with_new_adapters(&self, checkpoint_folder: &Path) -> bool;
    /// The bytes of a checkpoint, and the peak memory of a rank on a CPU. Fails like
    /// [`Self::cost`].
    fn planned_bytes(&self, mesh: Mesh) -> Result<(f64, f64), String> => describe;
    /// Checks that the workers on this machine fit into its memory when `nodes` nodes train,
    /// `here` of them on this machine. With `elastic.device = "cuda"` it checks the GPUs too. Fails
    /// with one line with the sizes and the keys that help.
    fn check_memory(&self, nodes: u32, here: u32) -> Result<(), String> => describe;
    /// The model's shape, where it is known here. Fails with one line that names what is unknown or
    /// does not go together.
    fn shape(&self) -> Result<Shape, String> => describe;
    /// A flavor's shape, with the sizes that `[model]` overrides. Fails with one line that names a
    /// key without a meaning for the model.
    fn sized(&self, shape: Shape) -> Result<Shape, String> => describe;
    /// The model's sizes, for planning a mesh. Fails like [`Self::shape`].
    fn footprint(&self) -> Result<Footprint, String> => describe;
    /// How training state is sharded.
    #[must_use]
    fn sharding(&self) -> Sharding;
    /// The order of a pipeline's passes.
    #[must_use]
    fn schedule(&self) -> Schedule;
    /// The requested parallelism. Without a degree of its own, a hybrid group is
    /// as large as a node has workers.
    #[must_use]
    fn parallel(&self) -> Parallel;
    /// Which blocks use activation checkpointing.
    #[must_use]
    fn recompute(&self) -> Recompute;
    /// What the cost of a run on a mesh depends on. Fails like [`Self::footprint`].
    fn cost(&self, mesh: Mesh) -> Result<Run, String> => describe;
    /// How blocks are assigned to pipeline stages.
    #[must_use]
    fn deal(&self) -> Deal;
    /// Describes this machine to the other ranks of `mesh`. Fails if the model cannot be described.
    fn host(&self, node: NodeId, mesh: Mesh) -> Result<Host, String> => describe;
    /// Checks a job that starts with `nodes` nodes, `here` of them on this machine. Fails with one
    /// line with the numbers and what to set instead.
    fn check_start(&self, nodes: u32, here: u32) -> Result<(), String> => describe;
}
