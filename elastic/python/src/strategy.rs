//! The operations of [`ScriptTrainer`] that differ between a replicated and a sharded model.

use std::{collections::BTreeSet, path::Path, time::Instant};

use dcp::Checkpoint;
use job_types::{
    Step,
    finish::FinalDigests,
    integrity::Checksum,
    shard::{Shard, Source},
};
use layouts::{
    cost::{Node, ScriptMemory},
    mesh::Mesh,
    stragglers::Workload,
};
use shards::{
    needs::Needs,
    policy::Context,
    save::{Download, PendingSnapshot, Piece},
};
use transport::collective::{self, Communicator, HostMesh, Partition};

use crate::{
    block::Block,
    replica::{Raised, Replica},
    trainer::{Result, ScriptTrainer},
};

/// A communicator on the host, and the groups into which a GPU's communicator will be split.
pub(crate) type Subgroups = (Option<Box<dyn Communicator>>, Vec<Partition>);

/// How the ranks hold the parameters and their optimizer state.
///
/// All ranks call the functions that take a communicator together. The defaults suit a strategy
/// whose state is all in Python.
pub(crate) trait Strategy: Sized + 'static {
    /// Records this rank's position in a new generation's mesh.
    fn enter(&mut self, _mesh: Mesh, _rank: usize) {}

    /// Gives up the generation's communicators, and ends whatever is under way on them.
    fn leave(&mut self) {}

    /// Creates the strategy's subgroups. It may run in the background, before [`Self::enter`].
    fn split(_: Mesh, _: &mut HostMesh, _: Instant) -> Result<Subgroups, collective::Error> {
        Ok((None, Vec::new()))
    }

    /// Takes the host communicator of [`Self::split`].
    fn adopt(&mut self, _: Option<Box<dyn Communicator>>) {}

    /// Prepares the generation's steps, once the ranks have described their nodes to each other.
    fn connect(
        trainer: &mut ScriptTrainer<Self>,
        ranks: &[Node],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()>;

    /// Reassigns the micro-batches to the ranks, from the next step on.
    fn assign(trainer: &mut ScriptTrainer<Self>, workload: Workload);

    /// This rank's micro-batches in each step.
    fn micro_batches(trainer: &ScriptTrainer<Self>) -> Vec<u32>;

    /// Surrounds code of the script that may call the model, but whose gradient is not kept. Every
    /// rank calls it.
    fn run_together<T>(
        trainer: &mut ScriptTrainer<Self>,
        _deadline: Instant,
        work: impl FnOnce(&mut ScriptTrainer<Self>) -> T,
    ) -> Result<T> {
        Ok(work(trainer))
    }

    /// Prepares the next step, and returns this rank's ballot.
    fn compute_gradient(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<Vec<u8>>;

    /// Follows the trial pass of an integrity check, unless it has shown a faulty rank.
    fn after_integrity_check(
        _: &mut ScriptTrainer<Self>,
        _: &mut dyn Communicator,
        _: Instant,
    ) -> Result<()> {
        Ok(())
    }

    /// The script's `reported` sizes, with what has been measured since.
    fn memory(&self, reported: ScriptMemory) -> ScriptMemory {
        reported
    }

    /// The number of blocks whose squared norms add up to that of the gradient.
    fn norm_blocks(trainer: &ScriptTrainer<Self>) -> u32;

    /// The elements of the gradient that this rank sums.
    fn gradient_length(trainer: &ScriptTrainer<Self>) -> Result<usize>;

    /// Moves on to `step`, before Python's part of the update. Without the scale and the clip
    /// coefficient, the gradient is dropped. The inner error is the script's.
    fn update(
        _: &mut ScriptTrainer<Self>,
        _step: Step,
        _factors: Option<[f32; 2]>,
    ) -> Result<Result<(), Raised>> {
        Ok(Ok(()))
    }

    /// The part of the state that this rank holds.
    fn shard(&self) -> Shard {
        Shard::WHOLE
    }

    /// This rank's own shard and its peer copies.
    fn held_shards(&self) -> Vec<Shard> {
        Vec::new()
    }

    /// Takes the script's initial weights.
    fn initialize(_: &mut ScriptTrainer<Self>) -> Result<()> {
        Ok(())
    }

    /// See [`actors::worker::Trainer::sync`].
    fn sync(
        trainer: &mut ScriptTrainer<Self>,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()>;

    fn commit_sync(_: &mut ScriptTrainer<Self>) -> Result<()> {
        Ok(())
    }

    /// Creates the peer copies from these sources.
    fn copy_to_peers(_: &mut ScriptTrainer<Self>, _: &[Source], _: &mut Context) -> Result<()> {
        Ok(())
    }

    /// This rank's share of a checkpoint, given its share of the state that is in Python.
    fn checkpoint_pieces(
        &mut self,
        in_python: Vec<Piece<Block>>,
        _omitted: &BTreeSet<String>,
    ) -> Result<Vec<Piece<Block>>> {
        Ok(in_python)
    }

    /// Makes sure that the next update does not overtake the copy of a checkpoint to the host.
    fn snapshot(
        &mut self,
        pending: PendingSnapshot,
        download: Option<Download<Block>>,
    ) -> Result<Box<dyn actors::worker::Snapshot>>;

    /// The regions of a checkpoint that [`Self::load`] reads.
    fn needs(&self) -> Needs {
        Needs::default()
    }

    /// Loads the state that is not in Python. The script provides the `omitted` tensors.
    fn load(
        _: &mut ScriptTrainer<Self>,
        _: (&Checkpoint, &Path),
        _: Step,
        _omitted: &BTreeSet<String>,
    ) -> Result<()> {
        Ok(())
    }

    /// Checksums of the state that other ranks hold too.
    fn state_checksums(trainer: &mut ScriptTrainer<Self>) -> Result<Vec<Checksum>>;

    fn final_digests(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<FinalDigests>;

    /// Gives the model on rank `to` its trained weights back.
    fn export(
        _: &mut ScriptTrainer<Self>,
        _to: usize,
        _: &mut dyn Communicator,
        _: Instant,
    ) -> Result<()> {
        Ok(())
    }

    /// Gathers tensors for Python on rank `to`. Each is a part of the state and the index of a
    /// parameter. The inner error is the script's.
    fn export_tensors(
        &mut self,
        _: &Replica,
        _wanted: &[(usize, usize)],
        _to: usize,
        _: &mut dyn Communicator,
        _: Instant,
    ) -> Result<Result<(), Raised>> {
        Ok(Ok(()))
    }
}
