//! Reduces the micro-batches' gradients to each rank's shard of the step's gradient. Each *bucket*
//! of parameters is accumulated, reduce-scattered under FSDP, and then reduced across replicas.
//!
//! The order of additions does not depend on the mesh (TRAJ-1): over micro-batches in tree
//! order, then over context-parallel ranks, then over the TP groups of an expert-parallel group and
//! within a TP group for the parameters that those replicate, and last between tied parameters.
//! Sharded *dense* (non-expert) parameters keep that order, so every TP group accumulates them, and
//! they are scattered over the TP groups once a bucket is complete.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use job_types::shard::Shard;
use layouts::{model::Split, scatter::Route};
use shards::{
    accumulator::BufferSpec,
    layout::{Layout, Param},
    reduce_scatter::Splits,
};
use tch::{Device, Kind, Tensor};
use transport::collective::Reduction;

use crate::{
    Config, Error,
    config::kind_of,
    device::Flat,
    model::{self, Group},
    parallel::{
        ddp::BucketReduce,
        fsdp::ReduceScatter,
        groups::{Comms, ParallelContext},
        sharding::{Placement, Portion, cuts_within},
    },
    params::{accumulator::Accumulator, sharded::Sharded},
    state::State,
};

/// How many bucket reductions may be in flight, each with its buffers. A route with more hops
/// allows one for each hop.
const IN_FLIGHT: usize = 2;

pub(super) struct Reducer<'a> {
    layout: &'a Layout,
    placement: &'a Placement,
    shard: Shard,
    held: Portion,
    device: Device,
    reduction: Reduction,
    /// The dtype of the partial sums.
    sums: Kind,
    /// The dtype in which FSDP sends single gradients; `None` if they are accumulated unsharded.
    scatters: Option<Kind>,
    /// Whether bucket reductions start during the backward pass.
    overlaps: bool,
    /// The buckets whose reduction has not started. All ranks start the last one first.
    buckets: Vec<Bucket>,
    /// The reduce-scatters in flight, each with its bucket's index, oldest first.
    scattering: VecDeque<(usize, ReduceScatter)>,
    reducing: VecDeque<(Range<usize>, BucketReduce)>,
    reduced: VecDeque<(Range<usize>, Flat)>,
}

struct Bucket {
    range: Range<usize>,
    whole: BufferSpec<Device>,
    /// Each rank's shard of the bucket under FSDP, and otherwise empty.
    splits: Splits,
    /// Under FSDP, the current round's gradients: a sum for each of its reduce-scatters.
    unsharded: Vec<Accumulator>,
    /// The step's sum so far. Ordered FSDP keeps one for each context-parallel rank.
    accumulators: Vec<Accumulator>,
}

impl Bucket {
    /// The accumulator for the current gradient: the first one with a micro-batch still due.
    fn current(&mut self) -> &mut Accumulator {
        let unsharded = self.unsharded.iter_mut().find(|sum| sum.due().is_some());
        unsharded.unwrap_or(&mut self.accumulators[0])
    }
}

impl<'a> Reducer<'a> {
    pub(super) fn new(
        config: &Config,
        placement: &'a Placement,
        state: &State,
        parallel: &ParallelContext,
    ) -> Self {
        let &Config { reduction, bfloat16_sums, .. } = config;
        let device = config.device.torch();
        let total = parallel.shares.total();
        let mesh = &parallel.mesh;
        let sums = if bfloat16_sums { Kind::BFloat16 } else { Kind::Float };
        let single = if bfloat16_sums { sums } else { kind_of(config.training.dtype) };
        let (scatters, addends, accumulator_count) = match (parallel.scatters(), reduction) {
            (false, _) => (None, parallel.own(), 1),
            (true, Reduction::Ordered) => (Some(single), parallel.own(), mesh.context),
            (true, Reduction::Fast) => (Some(sums), 0..parallel.rounds.len() as u32, 1),
        };
        let layout: &Layout = placement.layout();
        let bucket = |range: Range<usize>| {
            let held = placement.own_cut(state.shard(), &range);
            let used: usize = layout.slices(&range).iter().map(|slice| slice.elements.len()).sum();
            let whole = BufferSpec::new(range.len(), device, used < range.len());
            let shard = BufferSpec::new(held.len(), device, false);
            let buffer = if scatters.is_some() { shard } else { whole };
            let accumulator =
                |_| Accumulator::new(addends.clone(), total, buffer, reduction).summing_in(sums);
            let splits = scatters.map(|_| cuts_within(layout, &range, mesh.cuts() as usize));
            let splits = splits.unwrap_or_default().into();
            let accumulators = (0..accumulator_count).map(accumulator).collect();
            Bucket { range, whole, splits, unsharded: Vec::new(), accumulators }
        };
        Self {
            layout,
            placement,
            shard: state.shard(),
            held: state.held().clone(),
            device,
            reduction,
            sums,
            scatters,
            // Pipelines with unequal shares follow different schedules, which need not agree on
            // an order of transfers and reductions.
            overlaps: mesh.stages == 1 || parallel.uniform,
            buckets: state.compute.trained.buckets().map(bucket).collect(),
            scattering: VecDeque::new(),
            reducing: VecDeque::new(),
            reduced: VecDeque::new(),
        }
    }

    /// Begins the backward passes of a round through the unit that has these `buckets`.
    pub(super) fn begin_unit(
        &mut self,
        buckets: Range<usize>,
        round: u32,
        parallel: &ParallelContext,
    ) {
        let Some(kind) = self.scatters else { return };
        let (round, total) = (&parallel.rounds[round as usize], parallel.shares.total());
        for bucket in &mut self.buckets[buckets] {
            let sum = |range| {
                Accumulator::new(range, total, bucket.whole, self.reduction).summing_in(self.sums)
            };
            let of_route = |route: &Arc<Route>| match sum(route.own.clone()) {
                sum if route.is_summed => sum,
                single => single.in_kind(kind),
            };
            bucket.unsharded = match self.reduction {
                Reduction::Ordered => round.routes.iter().map(of_route).collect(),
                Reduction::Fast => vec![sum(0..round.micro_batches.len() as u32)],
            };
        }
    }

    /// Takes the current micro-batch's gradient of one parameter, which is in one of `buckets`.
    pub(super) fn put(
        &mut self,
        buckets: Range<usize>,
        param: &Param,
        gradient: &Tensor,
    ) -> Result<(), model::Error> {
        let mut buckets = self.buckets[buckets].iter_mut();
        let Some(bucket) = buckets.rfind(|of| of.range.start <= param.offset) else {
            return Ok(());
        };
        let at = param.offset - bucket.range.start;
        Ok(bucket.current().put(at, &Flat::of(gradient)?)?)
    }

    /// Ends a micro-batch's backward pass through the unit with the elements `unit`.
    pub(super) fn end_micro_batch(
        &mut self,
        buckets: Range<usize>,
        unit: &Range<usize>,
    ) -> Result<(), model::Error> {
        // Backward visits the units in reverse, so a bucket's first unit completes it.
        let complete = self.buckets[buckets].iter_mut().filter(|of| unit.start <= of.range.start);
        Ok(complete.map(Bucket::current).try_for_each(Accumulator::close)?)
    }

    /// Ends what [`Self::begin_unit`] began. Under FSDP a rank calls both even in a round without
    /// a micro-batch.
    pub(super) fn end_unit(
        &mut self,
        buckets: Range<usize>,
        round: u32,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        self.advance_scatters(comms)?;
        for index in buckets.rev() {
            let bucket = &mut self.buckets[index];
            for (wave, sum) in bucket.unsharded.drain(..).enumerate() {
                let splits = Arc::clone(&bucket.splits);
                let route = Arc::clone(&comms.parallel.rounds[round as usize].routes[wave]);
                let (deadline, comm) = (comms.deadline, comms.reduce_scatter());
                let started = match self.reduction {
                    Reduction::Ordered => {
                        ReduceScatter::ordered(sum, route, splits, comm, deadline)
                    }
                    Reduction::Fast => ReduceScatter::fast(sum, splits, comm, deadline),
                };
                self.scattering.push_back((index, started?));
            }
        }
        if self.overlaps { self.reduce_complete_buckets(comms) } else { Ok(()) }
    }

    /// The buckets that are reduced over the data-parallel ranks so far, the last one first.
    pub(super) fn reduced(&self) -> impl Iterator<Item = &Flat> {
        self.reduced.iter().rev().map(|(_, sum)| sum)
    }

    /// Completes the reduction, after the last backward pass.
    pub(super) fn finish(&mut self, comms: &mut Comms) -> Result<Sharded, Error> {
        while !self.scattering.is_empty() {
            self.advance_scatters(comms)?;
        }
        self.reduce_complete_buckets(comms)?;
        self.finish_oldest(0, comms)?;
        let peers = comms.peers();
        let mut reduced = Vec::from(std::mem::take(&mut self.reduced));
        reduced.sort_by_cached_key(|(range, _)| {
            let held = self.placement.held(self.shard, range);
            (held.start, held.end)
        });
        let shards = reduced
            .into_iter()
            .map(|(range, sum)| self.reduce_context(&range, sum, &peers.context, comms.parallel));
        let mut gradient = Sharded::new(self.held.clone(), shards.collect::<Result<_, _>>()?);
        let [within_tp_group, across_tp_groups] = peers.tensor.factors(self.layout.batches());
        if !self.placement.shards_dense() {
            let is_dense = |param: &Param| param.parts() < self.layout.lanes();
            self.reduce_replicated(&mut gradient, &across_tp_groups, is_dense)?;
        }
        self.reduce_replicated(&mut gradient, &within_tp_group, |of| of.split == Split::Copied)?;
        comms.parallel.ties.add(&mut gradient, self.device, comms.world, comms.deadline)?;
        Ok(gradient)
    }

    /// Waits for whatever a failed step left under way (GN-2).
    pub(super) fn abandon(self) {
        self.scattering.into_iter().for_each(|(_, scatter)| scatter.abandon());
        drop(self.reducing);
    }

    /// Advances each reduce-scatter by one hop. All have equally many hops, so they end in order.
    fn advance_scatters(&mut self, comms: &mut Comms) -> Result<(), Error> {
        for _ in 0..self.scattering.len() {
            let Some((bucket, scatter)) = self.scattering.pop_front() else { break };
            let (deadline, comm) = (comms.deadline, comms.reduce_scatter());
            let next = scatter.advance(&mut self.buckets[bucket].accumulators, comm, deadline)?;
            self.scattering.extend(next.map(|next| (bucket, next)));
        }
        Ok(())
    }

    fn reduce_complete_buckets(&mut self, comms: &mut Comms) -> Result<(), Error> {
        let is_complete =
            |bucket: &mut Bucket| bucket.accumulators.iter().all(|own| own.due().is_none());
        while let Some(Bucket { range, accumulators, .. }) = self.buckets.pop_if(is_complete) {
            let hops = comms.parallel.routes.as_ref().map_or(0, |of| of.hops::<Flat>(self.sums));
            self.finish_oldest(hops.max(IN_FLIGHT - 1), comms)?;
            self.reducing.iter_mut().try_for_each(|(_, reduce)| reduce.advance(comms))?;
            // The ranks of a context-parallel group first receive the shards of all of them.
            let splits = self.optimizer_shards(&range, comms.parallel).map(|shards| {
                let groups = shards.chunks(comms.parallel.mesh.context as usize);
                groups.map(|group| group[0].start..group[group.len() - 1].end).collect()
            });
            let started = BucketReduce::start(accumulators, splits, self.reduction, comms)?;
            self.reducing.push_back((range, started));
        }
        Ok(())
    }

    fn finish_oldest(&mut self, max_in_flight: usize, comms: &mut Comms) -> Result<(), Error> {
        while self.reducing.len() > max_in_flight
            && let Some((range, reduce)) = self.reducing.pop_front()
        {
            let mut sum = reduce.finish(comms)?;
            if self.placement.is_dense(self.shard, &range) && sum.len() > 0 {
                let cut = self.placement.own_cut(self.shard, &range);
                let [_, across_tp_groups] = comms.peers().tensor.factors(self.layout.batches());
                let splits = cuts_within(self.layout, &cut, across_tp_groups.size());
                sum = across_tp_groups.reduce_scatter(&sum, &splits)?;
            }
            self.reduced.push_front((range, sum));
        }
        Ok(())
    }

    /// Under ZeRO-1, each rank's shard of a bucket.
    fn optimizer_shards(
        &self,
        bucket: &Range<usize>,
        parallel: &ParallelContext,
    ) -> Option<Vec<Range<usize>>> {
        let is_zero1 = parallel.mesh.sharded && !parallel.strided;
        is_zero1.then(|| cuts_within(self.layout, bucket, parallel.mesh.cuts() as usize))
    }

    /// Reduces a bucket over the context-parallel group. FSDP's reduce-scatter includes that.
    fn reduce_context(
        &self,
        bucket: &Range<usize>,
        mut sum: Flat,
        group: &Group,
        parallel: &ParallelContext,
    ) -> Result<Flat, model::Error> {
        let is_fsdp = parallel.strided;
        if is_fsdp || group.size() == 1 {
            return Ok(sum);
        }
        let Some(shards) = self.optimizer_shards(bucket, parallel) else {
            return group.all_reduce(&mut sum).map(|()| sum);
        };
        let shards = &shards[parallel.place.shard as usize * group.size()..][..group.size()];
        let start = shards[0].start;
        let splits: Vec<_> =
            shards.iter().map(|shard| shard.start - start..shard.end - start).collect();
        group.reduce_scatter(&sum, &splits)
    }

    /// All-reduces the gradients of replicated parameters, since each rank saw only its own tokens.
    fn reduce_replicated(
        &self,
        gradient: &mut Sharded,
        group: &Group,
        is_replicated: impl Fn(&Param) -> bool,
    ) -> Result<(), model::Error> {
        if group.size() == 1 {
            return Ok(());
        }
        let slices = self.held.slices(self.layout);
        let replicated = slices.filter(|(param, _)| is_replicated(param));
        let ranges: Vec<_> = replicated.map(|(_, slice)| slice.elements).collect();
        let mut parts = gradient.select(&ranges)?;
        let mut packed = Flat::concat(&parts, Kind::Float, self.device)?;
        group.all_reduce(&mut packed)?;
        let sums = packed.split_like(&parts)?;
        parts.iter_mut().zip(sums).try_for_each(|(part, sum)| part.copy_from(&sum))
    }
}
