//! The gradient of a sharded step, and other passes through the sharded model.

use std::time::{Duration, Instant};

use job_types::shares::TreeNode;
use shards::{
    Buffer, Cluster, Sharded, accumulator::Accumulator, all_reduce::AllReduce, exchange::Exchange,
    is_device_full, norm, policy::Context, vote::cast, widen,
};
use trajectory::vote::Ballot;
use transport::collective::Communicator;

use super::{
    Replicas, Round, Shards, TRAINED,
    lockstep::{Lockstep, Sink},
};
use crate::{
    block::{self, Block},
    control::gather,
    exceptions::Task,
    failure::{Failure, failed, fatal},
    step::{Loss, SEQUENCE_PARTS},
    strategy::Strategy,
    trainer::{Result, ScriptTrainer},
};

/// The most bytes of one rank's [`Notes`].
const NOTES_LIMIT: usize = 256 << 20;

/// A bit for each trained parameter that got a gradient, and the changes of buffers: micro-batch,
/// buffer and float32 values.
type Notes = (Vec<u8>, Vec<(u32, u32, Vec<u8>)>);

/// A micro-batch that this rank has run.
struct Trained {
    index: u32,
    samples: Vec<u64>,
    loss: Loss,
}

impl Shards {
    /// Runs `work` on the [`Lockstep`]. If memory runs out, a retry uses less where it can.
    pub(super) fn lockstep<T>(
        &mut self,
        work: impl FnOnce(&mut Lockstep) -> shards::Result<T>,
    ) -> Result<T> {
        let mut lockstep = self.collectives.lock();
        match work(lockstep.as_mut().ok_or_else(|| fatal("the rank has left its mesh"))?) {
            // The other ranks are waiting in a collective, so a retry needs a new generation.
            Err(error) if self.keeps && is_device_full(&error) => {
                self.sizing.stop_keeping(self.mesh);
                tracing::warn!(%error, "no longer keeping the weights gathered");
                Err(Failure::aborted())
            }
            Err(error) if self.round_size > 1 && is_device_full(&error) => {
                let limit = self.sizing.halve(self.round_size, self.mesh);
                tracing::warn!(%error, limit, "making rounds smaller");
                Err(Failure::aborted())
            }
            result => result.map_err(failed),
        }
    }

    /// Lets all ranks gather this rank's shards, until [`Lockstep::end_round`]. All ranks call it.
    pub(super) fn begin_round(&mut self, sink: Sink, deadline: Instant) -> Result<()> {
        self.trim_to_shard()?;
        let mut lockstep = self.collectives.lock();
        let lockstep = lockstep.as_mut().ok_or_else(|| fatal("the rank has left its mesh"))?;
        lockstep.begin_round(&self.store.tensors, sink, deadline).map_err(failed)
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
    fn finish_gradient(
        &mut self,
        world: &mut dyn Communicator,
        cluster: Option<&Cluster>,
        sums: Vec<Accumulator<Block>>,
        deadline: Instant,
    ) -> shards::Result<Vec<(TreeNode, f64)>> {
        let sums = sums.into_iter().map(|own| self.all_reduce(own, deadline));
        let sums = sums.collect::<shards::Result<_>>()?;
        let own_share = self.store.spoken_for(self.mesh, self.rank);
        let (layout, device) = (&*self.layouts[TRAINED], self.store.device());
        let gradient = Sharded::new(self.store.held().clone(), sums);
        let (held, spares) = (gradient.portion(), &mut self.store.spares);
        let partners = cluster.map(Cluster::rounds).unwrap_or_default();
        let overlaps = false;
        Exchange::new(partners, (layout, held), spares, (self.mesh, device), overlaps, deadline)?
            .finish(&gradient, spares, world)?;
        let (nodes, sums) = norm::partials(layout, &gradient, &own_share, device)?;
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
    /// Runs this rank's part of a round, unless it has failed already.
    fn run_round(&mut self, round: &Round, deadline: Instant) -> Result<Vec<Trained>> {
        let mut waves = Vec::new();
        for (is_summed, own) in round.waves.iter().filter(|_| self.failed.is_none()) {
            let own = own.clone().map(|index| Ok((index, self.samples(index)?)));
            waves.push((*is_summed, own.collect::<Result<Vec<_>>>()?));
        }
        let micro_batches: Vec<_> = waves.iter().flat_map(|(_, own)| own.clone()).collect();
        let step = self.progress().step.next().0;
        self.strategy.begin_round(round.sink.clone(), deadline)?;
        let losses = match (&waves[..], &micro_batches[..]) {
            (_, []) => Vec::new(),
            // One micro-batch that is sent in its own dtype needs only a plain backward pass.
            ([(false, _)], [(index, samples)]) => {
                let task =
                    Task::Backward { step, index: *index, samples: samples.clone(), merges: 0 };
                self.attempt(task).into_iter().collect()
            }
            _ => {
                let result = self.replica.backward_round(step, waves.clone());
                self.note(Task::Round { step, waves }, result).unwrap_or_default()
            }
        };
        self.strategy.lockstep(Lockstep::end_round)?;
        if !losses.is_empty() {
            let each = self.replica.compute_seconds()? / losses.len() as f64;
            for _ in &losses {
                self.record_compute_time(Duration::try_from_secs_f64(each).unwrap_or_default());
            }
        }
        let trained = |((index, samples), loss)| Trained { index, samples, loss };
        Ok(micro_batches.into_iter().zip(losses).map(trained).collect())
    }

    /// Runs the next step's rounds. Returns this rank's micro-batches and its shard of the sums.
    fn run_rounds(&mut self, cx: &mut Context) -> Result<(Vec<Trained>, Vec<Accumulator<Block>>)> {
        self.count_items(cx.comm, cx.deadline)?;
        let own = self.strategy.replica_share();
        let total = self.shares.total();
        self.strategy.lockstep(|lockstep| {
            lockstep.begin_step(own, total);
            Ok(())
        })?;
        self.prefetch()?;
        let mut trained = Vec::new();
        for round in self.strategy.rounds.clone() {
            if (cx.abort)() {
                return Err(Failure::aborted());
            }
            trained.extend(self.run_round(&round, cx.deadline)?);
        }
        Ok((trained, self.strategy.lockstep(|lockstep| lockstep.end_step(cx.deadline))?))
    }

    pub(super) fn compute_gradient(&mut self, cx: &mut Context) -> Result<Vec<u8>> {
        let Context { abort, deadline, .. } = *cx;
        self.choose_round_size(cx.comm, deadline)?;
        // Each repetition keeps fewer weights, or has smaller rounds.
        let (trained, sums) = loop {
            let result = self.run_rounds(cx)?;
            if !self.shrink_failed_rounds(cx.comm, deadline)? {
                break result;
            }
        };
        let mesh = &mut *cx.comm;
        let mut consumed = Vec::new();
        let mut losses = Vec::new();
        for Trained { index, samples, loss } in trained {
            consumed.push(self.consume(index, &samples)?);
            losses.push((TreeNode { level: 0, index }, loss));
        }
        self.settle(mesh, deadline)?;
        self.share_positions(mesh, deadline)?;
        self.share_notes(mesh, deadline)?;
        let cluster = self.protection.cluster.as_ref();
        let norms = self.strategy.finish_gradient(mesh, cluster, sums, deadline).map_err(failed)?;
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
        let leaves = (self.shares.total(), SEQUENCE_PARTS);
        let blocks = Shards::norm_blocks(self);
        let ballot = cast(&ballot, leaves, blocks, mesh, deadline).map_err(failed)?;
        self.orthogonalize(&ballot, Context { comm: mesh, abort, deadline })?;
        Ok(ballot)
    }

    /// All-gathers the [`Notes`], and hands them to Python for the update.
    fn share_notes(&self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let own: Notes = self.replica.take_notes()?;
        let (mut used, mut changes) = (own.0.clone(), Vec::new());
        for (rank_used, rank_changes) in gather(&own, NOTES_LIMIT, mesh, deadline)? {
            used.iter_mut().zip(rank_used).for_each(|(all, one)| *all |= one);
            changes.extend(rank_changes);
        }
        Ok(self.replica.stage_notes(used, changes)?)
    }
}
