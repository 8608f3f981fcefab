//! Implements [`Strategy`], which documents each method, for a script with `shard=True`.

use std::{collections::BTreeSet, path::Path, time::Instant};

use actors::worker::Snapshot;
use common::error::describe;
use dcp::Checkpoint;
use job_types::{
    Step,
    finish::FinalDigests,
    integrity::Checksum,
    shard::{Shard, Source},
};
use layouts::{
    cost::{Machine, Node, ScriptMemory},
    mesh::Mesh,
    stragglers::Workload,
};
use shards::{
    Buffer, Cluster,
    all_reduce::Routes,
    final_digests::Request,
    needs::Needs,
    placement::Portion,
    policy::Context,
    save::{Download, PendingSnapshot, Piece},
};
use transport::collective::{self, Communicator, HostMesh};

use super::{
    FROZEN, Round, Shards, TRAINED, groups,
    lockstep::{Lockstep, Sink},
    state::parts_of,
};
use crate::{
    block::Block,
    exceptions::Task,
    failure::{failed, fatal},
    replica::{Raised, Replica},
    strategy::{Strategy, Subgroups},
    trainer::{Result, ScriptTrainer},
};

/// A snapshot that is still being copied to the host. The checkpoint writer waits for the copy.
struct Downloading(PendingSnapshot);

impl Snapshot for Downloading {
    fn write(self: Box<Self>, stage: &Path, rank: u32) -> Result<dcp::ShardIndex, String> {
        let snapshot = self.0.wait().map_err(|error| error.to_string())?;
        snapshot.write(stage, rank).map_err(|error| error.to_string())
    }
}

impl Strategy for Shards {
    fn enter(&mut self, mesh: Mesh, rank: usize) {
        self.leave();
        self.mesh = mesh;
        self.rank = rank;
        self.gradient = None;
        self.round_size = 1;
        self.sizing.enter(mesh);
    }

    fn leave(&mut self) {
        *self.collectives.lock() = None;
        self.control = None;
        self.replicas = None;
    }

    fn split(
        mesh: Mesh,
        host: &mut HostMesh,
        deadline: Instant,
    ) -> Result<Subgroups, collective::Error> {
        Ok((groups::control(mesh, host, deadline)?, groups::partitions(mesh)))
    }

    fn adopt(&mut self, control: Option<Box<dyn Communicator>>) {
        self.control = control;
    }

    fn connect(
        trainer: &mut ScriptTrainer<Self>,
        ranks: &[Node],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let model =
            startup::cost::model(&trainer.config, trainer.mesh).map_err(describe).map_err(fatal)?;
        let machine =
            Machine::of(&Node::merge(ranks)).ok_or_else(|| fatal("a mesh has no ranks"))?;
        trainer.prepare_rounds(model, machine);
        trainer.set_keeping(false)?;
        let cluster = trainer.protection.cluster.as_ref();
        let cluster = cluster.ok_or_else(|| fatal("the ranks have not met"))?;
        let monitor = trainer.replica.monitor.clone();
        trainer.strategy.connect_groups(mesh, cluster, monitor, deadline).map_err(failed)?;
        let has_own_loop = trainer.steps_optimizer;
        trainer.strategy.lockstep(|lockstep| {
            lockstep.always_confirms = has_own_loop;
            Ok(())
        })
    }

    fn assign(trainer: &mut ScriptTrainer<Self>, workload: Workload) {
        let shards = &mut trainer.strategy;
        if workload != shards.workload {
            if let Some(replicas) = &mut shards.replicas {
                replicas.routes = Routes::new(&replicas.teams, &workload.shares);
            }
            shards.workload = workload;
            shards.plan_rounds();
        }
    }

    fn micro_batches(trainer: &ScriptTrainer<Self>) -> Vec<u32> {
        trainer.strategy.rounds.iter().flat_map(Round::micro_batches).collect()
    }

    fn run_together<T>(
        trainer: &mut ScriptTrainer<Self>,
        deadline: Instant,
        work: impl FnOnce(&mut ScriptTrainer<Self>) -> T,
    ) -> Result<T> {
        trainer.strategy.begin_round(Sink::Nowhere, deadline)?;
        let result = work(trainer);
        trainer.strategy.lockstep(Lockstep::end_round)?;
        Ok(result)
    }

    fn compute_gradient(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<Vec<u8>> {
        trainer.compute_gradient(cx)
    }

    fn after_integrity_check(
        trainer: &mut ScriptTrainer<Self>,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        trainer.retry_rounds(mesh, deadline)
    }

    fn memory(&self, reported: ScriptMemory) -> ScriptMemory {
        self.sizing.memory(reported)
    }

    fn norm_blocks(trainer: &ScriptTrainer<Self>) -> u32 {
        trainer.strategy.layouts[TRAINED].blocks()
    }

    fn gradient_length(trainer: &ScriptTrainer<Self>) -> Result<usize> {
        Ok(trainer.strategy.store.held().len())
    }

    fn update(
        trainer: &mut ScriptTrainer<Self>,
        step: Step,
        factors: Option<[f32; 2]>,
    ) -> Result<Result<(), Raised>> {
        let (plan, planned) = match factors.map(|_| trainer.replica.plan_update()).transpose() {
            Ok(plan) => (plan, Ok(())),
            Err(raised) => (None, Err(raised)),
        };
        // HEAL-1: if the device fails halfway, the rank has no state.
        trainer.progress = None;
        trainer.strategy.apply(step, plan.zip(factors)).map_err(failed)?;
        Ok(planned)
    }

    fn shard(&self) -> Shard {
        self.store.shard()
    }

    fn held_shards(&self) -> Vec<Shard> {
        self.store.shards()
    }

    fn initialize(trainer: &mut ScriptTrainer<Self>) -> Result<()> {
        trainer.initialize_shards()
    }

    fn sync(
        trainer: &mut ScriptTrainer<Self>,
        mesh: &mut dyn Communicator,
        sources: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        // A receiver that is also a source already has this step's state in Python.
        let donors: BTreeSet<_> = sources.iter().map(|source| source.rank).collect();
        let lacking: Vec<_> =
            receivers.iter().copied().filter(|rank| !donors.contains(rank)).collect();
        if lacking.contains(&(trainer.rank as u32)) {
            trainer.progress = None;
            trainer.modified = true;
            trainer.strategy.store.clear();
            trainer.replica.forget_sources()?;
        }
        trainer.replicate(mesh, &lacking, deadline)?;
        trainer.stage_shards(mesh, (sources, receivers), deadline)
    }

    fn commit_sync(trainer: &mut ScriptTrainer<Self>) -> Result<()> {
        let shards = &mut trainer.strategy;
        let cluster = trainer.protection.cluster.as_mut();
        let committed = shards.store.commit_sync((trainer.mesh, cluster), trainer.rank);
        trainer.progress = trainer.progress.filter(|_| shards.store.progress().is_some());
        committed.map_err(failed)
    }

    fn copy_to_peers(
        trainer: &mut ScriptTrainer<Self>,
        sources: &[Source],
        cx: &mut Context,
    ) -> Result<()> {
        trainer.stage_shards(cx.comm, (sources, &[]), cx.deadline)?;
        Self::commit_sync(trainer)
    }

    fn checkpoint_pieces(
        &mut self,
        mut pieces: Vec<Piece<Block>>,
        omitted: &BTreeSet<String>,
    ) -> Result<Vec<Piece<Block>>> {
        // The next forward pass may change a buffer, while the shards are still downloading.
        for piece in &mut pieces {
            piece.source = piece.source.to_device(Block::HOST).map_err(failed)?;
        }
        pieces.extend(self.pieces(omitted)?);
        Ok(pieces)
    }

    fn snapshot(
        &mut self,
        pending: PendingSnapshot,
        download: Option<Download<Block>>,
    ) -> Result<Box<dyn Snapshot>> {
        self.store.hold(download);
        Ok(Box::new(Downloading(pending)))
    }

    fn needs(&self) -> Needs {
        self.saved_regions()
    }

    fn load(
        trainer: &mut ScriptTrainer<Self>,
        checkpoint: (&Checkpoint, &Path),
        step: Step,
        omitted: &BTreeSet<String>,
    ) -> Result<()> {
        trainer.load_shards(checkpoint, step, omitted)
    }

    fn state_checksums(trainer: &mut ScriptTrainer<Self>) -> Result<Vec<Checksum>> {
        let has_copies = trainer.protection.cluster.as_ref().is_some_and(Cluster::has_copies);
        if !has_copies && trainer.mesh.copies() == 1 {
            return Ok(Vec::new());
        }
        trainer.strategy.store.shard_checksums(&trainer.replica.abort_poll()).map_err(failed)
    }

    fn final_digests(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<FinalDigests> {
        // The state in Python is small, so hashing it reports no progress.
        let [_, state] = trainer.common_digests(cx, &|_, _| ())?;
        let progress = trainer.digest_progress();
        let place = (trainer.mesh, trainer.progress().step);
        let kind = trainer.config.elastic.final_digest;
        let shards = &mut trainer.strategy;
        shards.trim_to_shard()?;
        let checksums = kind.is_checksum(shards.store.placement().layout().parameter_count());
        let request = Request::new(kind.has_sha256(), checksums, &progress);
        let partial = &mut trainer.partial_hash;
        shards::final_digests::compute(&shards.store, place, Some(state), &request, partial, cx)
            .map_err(failed)
    }

    fn export(
        trainer: &mut ScriptTrainer<Self>,
        to: usize,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let shards = &trainer.strategy;
        let of_part =
            |part: usize| (0..shards.layouts[part].params().len()).map(move |at| (part, at));
        let all: Vec<_> = of_part(TRAINED).chain(of_part(FROZEN)).collect();
        let begun = if trainer.rank == to { trainer.replica.begin_export() } else { Ok(()) };
        let written =
            trainer.strategy.export_tensors(&trainer.replica, &all, to, mesh, deadline)?;
        trainer.note(Task::OnEnd, begun.and(written));
        Ok(())
    }

    fn export_tensors(
        &mut self,
        replica: &Replica,
        wanted: &[(usize, usize)],
        to: usize,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Result<(), Raised>> {
        let mut written = Ok(());
        self.trim_to_shard()?;
        let abort = replica.abort_poll();
        Block::release_cached_memory(self.store.device()).map_err(failed)?;
        for (part, own) in parts_of(&self.store.tensors).enumerate() {
            let mut gather = self.store.start_gather(mesh, self.mesh, part == FROZEN, deadline);
            for &(_, index) in wanted.iter().filter(|(of, _)| *of == part) {
                let param =
                    &self.layouts[if part == FROZEN { FROZEN } else { TRAINED }].params()[index];
                shards::Error::poll(&abort).map_err(failed)?;
                let wanted = Portion::new([param.range()]);
                let whole = match self.mesh.ranks() {
                    1 => own.at(&param.range()).map(Some),
                    _ => gather
                        .run_to(own, &wanted, to..to + 1, Block::HOST)
                        .and_then(|whole| whole.map(|whole| whole.at(&param.range())).transpose()),
                };
                let whole = whole.map_err(failed)?;
                if let Some(whole) = whole
                    && written.is_ok()
                {
                    written = replica.export(part, index, whole);
                }
            }
        }
        Ok(written)
    }
}
