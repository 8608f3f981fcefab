//! What a worker trains, without knowing with what: the engine implements it
//! with libtorch, tests with integers.

use std::{path::Path, sync::Arc, time::Instant};

use dcp::{ShardIndex, staging};
use job::{failure::FailureKind, measurements::Profile, plan::Plan, report::Usage};
use job_types::{
    Step, Token,
    explosion::Rise,
    finish::FinalReport,
    health::Health,
    shard::{Shard, Source},
    shares::Shares,
};
use layouts::{cost::ScriptMemory, pipeline::Action};
use transport::collective::{self, Communicator, Gpu, HostMesh, Topology};

use super::Monitor;

/// Why a trainer could not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum TrainerError {
    /// A collective ended: somebody is gone, or the generation was aborted.
    #[error(transparent)]
    Collective(#[from] collective::Error),
    /// The abort flag was seen between two blocks of compute.
    #[error("aborted between two blocks")]
    Aborted,
    /// The checkpoint to be loaded is damaged: another one may be good (CKPT-1). The
    /// text names the file.
    #[error("{0}")]
    Damaged(String),
    /// Another try would meet the same error. [`Trainer::failure_kind`] decides what follows.
    #[error("{0}")]
    Fatal(String),
}

/// A step that was applied.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Applied {
    /// Steps applied so far.
    pub step: Step,
    /// Mean loss over the step's valid target tokens.
    pub loss: f32,
    /// The largest mean loss of a micro-batch.
    pub max_loss: f32,
    /// Global gradient norm before clipping.
    pub grad_norm: f32,
    /// Learning rate.
    pub learning_rate: f32,
    /// Valid target tokens.
    pub tokens: u64,
    /// What it took.
    pub usage: Usage,
}

/// A copy of this rank's share of the training state at one step.
pub trait Snapshot: Send {
    /// Writes the share durably into the stage folder. Runs on another thread.
    ///
    /// # Errors
    /// One line that names the file and what failed.
    fn write(self: Box<Self>, stage: &Path, rank: u32) -> Result<ShardIndex, String>;
}

impl Snapshot for staging::Snapshot {
    fn write(self: Box<Self>, stage: &Path, rank: u32) -> Result<ShardIndex, String> {
        staging::Snapshot::write(&self, stage, rank).map_err(|error| error.to_string())
    }
}

/// Turns the host mesh of a plan into the communicator for tensors, on a thread of its own and
/// beside the steps of the previous generation. It must end when the mesh is aborted.
pub type Connector =
    Arc<dyn Fn(HostMesh, &Plan) -> Result<Box<dyn Communicator>, collective::Error> + Send + Sync>;

/// The training state of one rank and the steps that advance it (ST-1 to ST-3).
/// Called from the device thread only.
pub trait Trainer {
    /// Called once, first. Long work that neither polls `abort`, communicates nor touches a
    /// checkpoint should report its progress there, or it may be taken for a hang.
    fn set_monitor(&mut self, _monitor: Monitor) {}

    /// This rank's pipeline actions in each step, after [`Self::enter`]. A trainer that has any
    /// announces each with [`Monitor::begin`], so that hangs and panics name their stage.
    fn schedule(&self) -> Vec<Action> {
        Vec::new()
    }

    /// Steps applied; none when there is no state yet (HEAL-1).
    fn position(&self) -> Option<Step>;

    /// The part of the state that this rank holds.
    fn shard(&self) -> Shard;

    /// Makes the state of step 0.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`].
    fn initialize(&mut self) -> Result<(), TrainerError>;

    /// Takes its place in a mesh in which `width` ranks compute each micro-batch
    /// together, before it gets the state for it. The shares are those of the mesh's
    /// pipelines.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`].
    fn enter(
        &mut self,
        token: Token,
        rank: u32,
        width: u32,
        shares: &Shares,
    ) -> Result<(), TrainerError>;

    /// Which ranks the host mesh connects, the same on every rank. Return [`Topology::Sparse`] if
    /// [`Self::connect`] makes a communicator that moves tensors by other means, such as NCCL.
    fn topology(&self) -> Topology {
        Topology::Full
    }

    /// Turns the generation's host mesh into the communicator for this trainer's tensors, after
    /// [`Self::enter`]. Every rank calls it. With NCCL it may take minutes; the mesh's abort
    /// handle ends it.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn connect(&mut self, host: HostMesh) -> Result<Box<dyn Communicator>, TrainerError> {
        Ok(Box::new(host))
    }

    /// What the leader needs to price this trainer's layouts. It is asked for once, at the start.
    fn profile(&self) -> Option<Profile> {
        None
    }

    /// A script's part of its profile. It is asked for after each operation too.
    fn script_memory(&self) -> Option<ScriptMemory> {
        None
    }

    /// The result of the check of its GPU's kernels, when it was built.
    fn kernel_check(&self) -> Option<job::gpu_reports::KernelCheck> {
        None
    }

    /// The GPU whose links a probe tests (LINK-1), after freeing its cached memory. It is called
    /// between steps, on all ranks.
    fn gpu_for_probe(&mut self) -> Option<Gpu> {
        None
    }

    /// The slow part of [`Self::connect`], if it can run in the background (GN-6). It is asked for
    /// at the start and after each [`Self::enter`]. All ranks have one, always, or none has.
    fn connector(&self) -> Option<Connector> {
        None
    }

    /// Replaces [`Self::connect`] if every rank's [`Self::connector`] has succeeded, and does the
    /// rest of its work.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn adopt(
        &mut self,
        mesh: Box<dyn Communicator>,
    ) -> Result<Box<dyn Communicator>, TrainerError> {
        Ok(mesh)
    }

    /// Called before [`Self::introduce`], with the ranks whose nodes are leaving. A trainer with
    /// peer copies gives the other ranks a copy of every shard, so that no save is needed (STOP-1).
    fn set_leavers(&mut self, _ranks: Vec<u32>) {}

    /// Whether [`Self::set_leavers`] and [`Self::introduce`] are also called in a generation that
    /// only saves, so that leaving ranks can hand over during the save (STOP-3).
    fn hands_over_while_saving(&self) -> bool {
        false
    }

    /// Called on every rank of a generation that will train, before its state is restored.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn introduce(
        &mut self,
        _mesh: &mut dyn Communicator,
        _deadline: Instant,
    ) -> Result<(), TrainerError> {
        Ok(())
    }

    /// Called on every rank before [`Self::prepare`]. It may change [`Self::schedule`].
    ///
    /// # Errors
    /// [`TrainerError`].
    fn before_step(
        &mut self,
        _mesh: &mut dyn Communicator,
        _abort: &dyn Fn() -> bool,
        _deadline: Instant,
    ) -> Result<(), TrainerError> {
        Ok(())
    }

    /// Whether training ends here, before the configured last step. It is polled after
    /// [`Self::before_step`], and must be the same on every rank. A save and [`Self::finish`] follow.
    fn stops_early(&self) -> bool {
        false
    }

    /// Whether to save this step. It is polled after [`Self::validate`], and must be the same on
    /// every rank. That method is called again after the save.
    fn wants_save(&mut self) -> bool {
        false
    }

    /// Checks for silent data corruption, on every rank, before a scheduled save.
    ///
    /// # Errors
    /// [`TrainerError::Aborted`] if there is any, which [`Self::health`] then describes.
    fn check_integrity(
        &mut self,
        _mesh: &mut dyn Communicator,
        _abort: &dyn Fn() -> bool,
        _deadline: Instant,
    ) -> Result<(), TrainerError> {
        Ok(())
    }

    /// The kind of the [`TrainerError::Fatal`] that was just returned. It is called once for each,
    /// and decides whether the job fails or only this node.
    fn failure_kind(&mut self) -> FailureKind {
        FailureKind::Other
    }

    /// `Some` if the [`TrainerError::Fatal`] that was just returned is a failed allocation, after
    /// which [`Self::position`] is true and the trainer can go on. It is called once for each.
    fn retreat(&mut self) -> Option<layouts::cost::Retreat> {
        None
    }

    /// Target tokens of all applied steps, if the training state counts them. It is polled after
    /// [`Self::apply`].
    fn tokens_seen(&self) -> Option<u64> {
        None
    }

    /// The run of high losses that the state is in (DIV-2). It is polled after each operation.
    fn loss_rise(&self) -> Option<Rise> {
        None
    }

    /// Whether a spike filter skipped the last update. It is polled after [`Self::apply`].
    fn skipped_spike(&self) -> bool {
        false
    }

    /// Peer copies, slow ranks and corruption. It is polled after each operation.
    fn health(&self) -> Health {
        Health::default()
    }

    /// Computes this rank's micro-batches and exchanges gradients: from
    /// `Open(s)` to `Prepared(s)`. Returns the ballot for the vote on `s`. On an
    /// error the state is that of `Open(s)`.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn prepare(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Vec<u8>, TrainerError>;

    /// The verdict on a step from all ballots in rank order; the same on every
    /// rank.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`] on ballots that do not belong together.
    fn tally(&self, ballots: &[Vec<u8>]) -> Result<Vec<u8>, TrainerError>;

    /// From `Prepared(s)` to `Open(s+1)`, without a collective.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`].
    fn apply(&mut self, verdict: &[u8]) -> Result<Applied, TrainerError>;

    /// From `Prepared(s)` back to `Open(s)`.
    fn discard(&mut self);

    /// Its part in a generation is over: communicators that it made of the mesh are
    /// given up, so that ranks which went on learn that this one does not come.
    fn leave(&mut self) {}

    /// Gives state to the receivers, and in a sharded layout to everybody, over
    /// a new mesh. Every rank of the mesh calls it.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn sync(
        &mut self,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<(), TrainerError>;

    /// Every rank has completed [`Self::sync`], so the shards of the previous mesh may be freed.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`].
    fn commit_sync(&mut self) -> Result<(), TrainerError> {
        Ok(())
    }

    /// Replaces the state by a checkpoint's, as much as its place needs.
    ///
    /// # Errors
    /// [`TrainerError::Damaged`] and [`TrainerError::Fatal`], naming the tensor or file.
    fn load(&mut self, checkpoint: &Path) -> Result<Step, TrainerError>;

    /// Copies this rank's share of the state for a checkpoint.
    ///
    /// # Errors
    /// [`TrainerError::Fatal`].
    fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, TrainerError>;

    /// Loss over the validation split; every rank calls it, rank 0 knows.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn validate(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Option<f64>, TrainerError>;

    /// The final figures; every rank calls it, and only rank 0's report has
    /// digests.
    ///
    /// # Errors
    /// [`TrainerError`].
    fn finish(
        &mut self,
        mesh: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<FinalReport, TrainerError>;

    /// The checksums of the weights and of the state, if the report that [`Self::finish`] has just
    /// returned holds SHA-256 digests instead.
    fn final_checksums(&self) -> Option<[String; 2]> {
        None
    }
}
