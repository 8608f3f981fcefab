//! The gradient of a sharded step, and other passes through the sharded model.

use std::time::{Duration, Instant};

use actors::worker::TrainerError;
use job::{codec, shares::TreeNode};
use shards::{
    Buffer, Cluster, Sharded,
    accumulator::{Accumulator, widen},
    exchange::Exchange,
    norm,
    unstable::{all_reduce::AllReduce, policy::Context, vote::cast},
};
use trajectory::vote::Ballot;
use transport::collective::Communicator;

use super::{
    Replicas, Shards,
    lockstep::{Lockstep, Sink},
};
use crate::{
    block::{self, Block},
    exceptions::Task,
    step::Loss,
    strategy::Strategy,
    trainer::{Result, ScriptTrainer, failed, fatal},
};

/// For the changes that one rank's micro-batches make to the model's buffers.
const NOTES_LIMIT: usize = 256 << 20;

/// A bit for each trained parameter that got a gradient, and the changes of buffers: micro-batch,
/// buffer and float32 values.
type Notes = (Vec<u8>, Vec<(u32, u32, Vec<u8>)>);

impl Shards {
    fn lockstep<T>(&self, work: impl FnOnce(&mut Lockstep) -> shards::Result<T>) -> Result<T> {
        let mut lockstep = self.collectives.lock();
        work(lockstep.as_mut().ok_or_else(|| fatal("the rank has left its mesh"))?).map_err(failed)
    }

    /// Sums a unit's shard over the replicas, and returns it in float32.
    fn all_reduce(&mut self, own: Accumulator<Block>, deadline: Instant) -> shards::Result<Block> {
        let Some(Replicas { comm, routes, .. }) = &mut self.replicas else {
            return widen(own.into_sum()?);
        };
        let buffer = (own.buffer(), own.kind());
        let started =
            AllReduce::start(own.into_partials(), buffer, (routes, None), &mut **comm, deadline)?;
        widen(started.finish(&mut **comm, deadline)?)
    }

    /// Completes the gradient, sends it to the holders of its peer copies, and returns this rank's
    /// part of its norm.
    fn conclude(
        &mut self,
        world: &mut dyn Communicator,
        cluster: Option<&Cluster>,
        sums: Vec<Accumulator<Block>>,
        deadline: Instant,
    ) -> shards::Result<Vec<(TreeNode, f64)>> {
        let sums = sums.into_iter().map(|own| self.all_reduce(own, deadline));
        let sums = sums.collect::<shards::Result<_>>()?;
        let spoken_for = self.store.spoken_for(self.mesh, self.rank);
        let (layout, device) = (&*self.layouts[0], self.store.device());
        let gradient = Sharded::new(self.store.held().clone(), sums);
        let (held, spares) = (gradient.portion(), &mut self.store.spares);
        let partners = cluster.map(Cluster::rounds).unwrap_or_default();
        Exchange::new(partners, (layout, held), spares, (self.mesh, device), false, deadline)?
            .finish(&gradient, spares, world)?;
        let (nodes, sums) = norm::partials(layout, &gradient, &spoken_for, device)?;
        // ST-2: the gradient is complete only if every queued collective has succeeded. PEER-1:
        // compute waits for the download of the partners' gradients.
        world.synchronize(deadline)?;
        block::synchronize(device)?;
        let sums = sums.to_device(Block::HOST)?;
        let own = nodes.into_iter().zip(sums.view()?.typed::<f64>()?.iter().copied()).collect();
        let norms = norm::share(own, layout.blocks(), world, deadline)?;
        self.gradient = Some((gradient, Default::default()));
        Ok(norms)
    }
}

impl ScriptTrainer<Shards> {
    /// Runs `work` while this rank's shards are at the service of all. Every rank calls it.
    pub(super) fn wave<T>(
        &mut self,
        sink: Sink,
        deadline: Instant,
        work: impl FnOnce(&mut Self) -> T,
    ) -> Result<T> {
        let shards = &mut self.strategy;
        shards.settle()?;
        shards.lockstep(|all| all.begin_wave(&shards.store.tensors, sink, deadline))?;
        let result = work(self);
        self.strategy.lockstep(Lockstep::end_wave)?;
        Ok(result)
    }

    pub(super) fn compute_gradient(&mut self, cx: &mut Context) -> Result<Vec<u8>> {
        let Context { abort, deadline, .. } = *cx;
        let mesh = &mut *cx.comm;
        self.count_items(mesh, deadline)?;
        let (total, waves) = (self.shares.total(), self.strategy.waves.clone());
        let own = self.strategy.own();
        self.strategy.lockstep(|all| {
            all.begin_step(own, total);
            Ok(())
        })?;
        self.prefetch()?;
        let (mut losses, mut consumed) = (Vec::new(), Vec::new());
        for (index, sink) in waves {
            if abort() {
                return Err(TrainerError::Aborted);
            }
            let index = index.filter(|_| self.failed.is_none());
            let mut task = None;
            if let Some(index) = index {
                let samples = self.samples(index)?;
                consumed.push(self.consume(index, &samples)?);
                let step = self.progress().step.next().0;
                task = Some(Task::Backward { step, index, samples, merges: 0 });
            }
            let loss = self.wave(sink, deadline, |trainer| trainer.attempt(task?))?;
            if let Some((index, loss)) = index.zip(loss) {
                losses.push((TreeNode { level: 0, index }, loss));
                let seconds: f64 = self.replica.compute_seconds()?;
                self.record_compute_time(Duration::try_from_secs_f64(seconds).unwrap_or_default());
            }
        }
        let sums = self.strategy.lockstep(|all| all.end_step(deadline))?;
        self.settle(mesh, deadline)?;
        self.share_positions(mesh, deadline)?;
        self.share_notes(mesh, deadline)?;
        let cluster = self.protection.cluster.as_ref();
        let norms = self.strategy.conclude(mesh, cluster, sums, deadline).map_err(failed)?;
        let weighted = |&(node, loss): &(_, Loss)| (node, self.scaling.weigh(loss));
        let ballot = Ballot {
            step: self.progress().step,
            norms,
            part: 0,
            losses: losses.iter().map(weighted).collect(),
            max_loss: losses.iter().fold(0.0, |max: f32, (_, (loss, _))| max.max(*loss as f32)),
            tokens: losses.iter().map(|(_, (_, weight))| weight).sum(),
            consumed,
        };
        let blocks = Shards::norm_blocks(self);
        let ballot = cast(&ballot, (total, 1), blocks, mesh, deadline).map_err(failed)?;
        self.orthogonalize(&ballot, Context { comm: mesh, abort, deadline })?;
        Ok(ballot)
    }

    /// Every rank learns the [`Notes`] of all. Applying the step uses them.
    fn share_notes(&self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let own: Notes = self.replica.take_notes()?;
        let (mut used, mut changes) = (own.0.clone(), Vec::new());
        for bytes in mesh.all_gather_bytes(&codec::encode(&own), NOTES_LIMIT, deadline)? {
            let notes: Notes = codec::decode(&bytes).map_err(fatal)?;
            used.iter_mut().zip(notes.0).for_each(|(all, one)| *all |= one);
            changes.extend(notes.1);
        }
        Ok(self.replica.stage_notes(used, changes)?)
    }
}
