//! Every rank holds the whole model and optimizer in Python, and the gradients are all-reduced.

use std::time::Instant;

use actors::worker::Snapshot;
use job_types::{
    finish::FinalDigests,
    integrity::{Checksum, STATE},
    shard::Source,
    shares::Shares,
    tree::{self, Counter},
};
use layouts::{
    Sharding,
    cost::Node,
    scatter::{Teams, teams::all_reduce_groups},
    stragglers::Workload,
};
use shards::{
    Buffer, Contact,
    accumulator::BufferSpec,
    all_reduce::{AllReduce, Routes},
    policy::Context,
    save::{Download, PendingSnapshot},
    vote::cast,
};
use trajectory::vote::Ballot;
use transport::collective::{Communicator, Dtype};

use crate::{
    block::{Block, Device},
    exceptions::Task,
    failure::{Failure, failed, fatal},
    step::{Loss, SEQUENCE_PARTS},
    strategy::Strategy,
    trainer::{Result, ScriptTrainer},
};

#[derive(Default)]
pub(crate) struct Replicated {
    /// The all-reduce's routes for the current assignment of micro-batches.
    routes: Option<Routes>,
}

fn contact(
    mesh: &mut dyn Communicator,
    teams: &Teams,
    device: Device,
    deadline: Instant,
) -> shards::Result<()> {
    let mut contact = Contact::<Block>::new(mesh.size(), device, deadline)?;
    contact.all_reduce(mesh, teams)?;
    contact.finish(mesh)
}

impl Strategy for Replicated {
    fn connect(
        trainer: &mut ScriptTrainer<Self>,
        _: &[Node],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let workload = Workload { shares: trainer.shares.clone(), idle: Default::default() };
        Self::assign(trainer, workload);
        match trainer.teams() {
            Some(teams) if mesh.is_stream_ordered() => {
                contact(mesh, &teams, trainer.sizes.gpu, deadline).map_err(failed)
            }
            _ => Ok(()),
        }
    }

    fn assign(trainer: &mut ScriptTrainer<Self>, workload: Workload) {
        trainer.strategy.routes =
            trainer.teams().map(|teams| Routes::new(&teams, &workload.shares));
        trainer.shares = workload.shares;
    }

    fn micro_batches(trainer: &ScriptTrainer<Self>) -> Vec<u32> {
        trainer.shares.of(trainer.rank).collect()
    }

    fn compute_gradient(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<Vec<u8>> {
        trainer.compute_gradient(cx)
    }

    fn norm_blocks(trainer: &ScriptTrainer<Self>) -> u32 {
        trainer.sizes.parameters
    }

    fn gradient_length(trainer: &ScriptTrainer<Self>) -> Result<usize> {
        Ok(trainer.replica.gradient_length()?)
    }

    fn sync(
        trainer: &mut ScriptTrainer<Self>,
        mesh: &mut dyn Communicator,
        _: &[Source],
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        trainer.replicate(mesh, receivers, deadline)
    }

    fn snapshot(
        &mut self,
        pending: PendingSnapshot,
        _download: Option<Download<Block>>,
    ) -> Result<Box<dyn Snapshot>> {
        Ok(Box::new(pending.wait().map_err(failed)?))
    }

    fn state_checksums(trainer: &mut ScriptTrainer<Self>) -> Result<Vec<Checksum>> {
        let (_, mut entries) = trainer.replica.list_state()?;
        entries.retain(|entry| entry.in_model || entry.name.starts_with("optimizer.state."));
        let mut value = 0_u64;
        for block in trainer.replica.open(&entries)? {
            let sums = block.pieces().and_then(|pieces| Block::word_sums(&pieces));
            value = sums.map_err(failed)?.into_iter().fold(value, u64::wrapping_add_signed);
        }
        Ok(vec![Checksum { order: STATE, slice: 0, value }])
    }

    fn final_digests(trainer: &mut ScriptTrainer<Self>, cx: &mut Context) -> Result<FinalDigests> {
        let progress = trainer.digest_progress();
        let digests = trainer.common_digests(cx, &progress)?;
        Ok(FinalDigests { sha256: Some(digests.map(hex::encode)), checksums: None })
    }
}

impl ScriptTrainer<Replicated> {
    /// The hierarchy of the all-reduce, once the ranks have met.
    fn teams(&self) -> Option<Teams> {
        let hosts = self.protection.cluster.as_ref()?.hosts();
        let groups = all_reduce_groups(self.mesh, Sharding::Replicated);
        Some(Teams::new(groups, self.rank as u32, |rank| &hosts[rank as usize].node))
    }

    fn compute_gradient(&mut self, cx: &mut Context) -> Result<Vec<u8>> {
        let Context { abort, deadline, .. } = *cx;
        let mesh = &mut *cx.comm;
        self.count_items(mesh, deadline)?;
        let (own, total) = (self.shares.of(self.rank), self.shares.total());
        let (mut losses, mut consumed) = (Vec::<Loss>::new(), Vec::new());
        // Python adds the gradients in a fixed binary tree, on a stack of partial sums. This
        // mirrors that stack without values, to count the additions after each micro-batch.
        let mut sums = Counter::new(total);
        self.prefetch()?;
        for index in own.clone() {
            if abort() {
                return Err(Failure::aborted());
            }
            if self.failed.is_some() {
                break;
            }
            let mut merges = 0;
            sums.push(index..index + 1, (), |(), ()| merges += 1);
            let samples = self.samples(index)?;
            consumed.push(self.consume(index, &samples)?);
            let step = self.progress().step.next().0;
            let task = Task::Backward { step, index, samples, merges };
            let began = Instant::now();
            losses.extend(self.attempt(task));
            self.record_compute_time(began.elapsed());
        }
        self.settle(mesh, deadline)?;
        self.share_positions(mesh, deadline)?;
        if mesh.size() > 1 {
            self.all_reduce(mesh, deadline)?;
        }
        let parameters = self.sizes.parameters;
        let blocks = Shares::even(parameters, mesh.size() as u32).of(self.rank);
        let squares: Vec<f64> = self.replica.squared_norms(blocks.start, blocks.end)?;
        let weighted = losses.iter().map(|loss| self.scaling.weigh(*loss));
        let ballot = Ballot {
            step: self.progress().step,
            norms: tree::partials(blocks.start, parameters, squares, |a, b| a + b),
            part: 0,
            losses: tree::partials(own.start, total, weighted, |a, b| a + b),
            max_loss: losses.iter().fold(0.0, |max: f32, (loss, _)| max.max(*loss as f32)),
            tokens: losses.iter().map(|(_, weight)| weight).sum(),
            consumed,
        };
        cast(&ballot, (total, SEQUENCE_PARTS), parameters, mesh, deadline).map_err(failed)
    }

    /// Replaces the first partial sum by the sum of all ranks. Going piece by piece saves the
    /// memory of a whole gradient.
    fn all_reduce(&self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let routes =
            self.strategy.routes.as_ref().ok_or_else(|| fatal("the ranks have not met"))?;
        // A rank without micro-batches contributes no sum, but has one to receive the result.
        let own_sums = self.shares.pieces(self.rank).len();
        for (is_bfloat16, sums) in self.replica.partial_sums()? {
            let kind = if is_bfloat16 { Dtype::Bf16 } else { Dtype::F32 };
            let sums = sums.into_iter().map(|sum| sum.block(kind).pieces());
            let sums = sums.collect::<Result<Vec<_>, _>>().map_err(failed)?;
            for (at, mut total) in sums[0].iter().cloned().enumerate() {
                let partials = sums[..own_sums].iter().map(|pieces| pieces[at].clone()).collect();
                let spec = BufferSpec::new(total.len(), total.device(), /* padded */ false);
                let started =
                    AllReduce::start(partials, (spec, kind), (routes, None), mesh, deadline);
                let sum = started.and_then(|started| started.finish(mesh, deadline));
                sum.and_then(|sum| total.copy_from(&sum)).map_err(failed)?;
            }
        }
        mesh.synchronize(deadline)?;
        Ok(self.replica.keep_first_sum()?)
    }
}
