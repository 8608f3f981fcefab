//! Casts and all-gathers the master weights into the buffers that the model computes with. A
//! *bucket* is a range of the flat buffer that is gathered at once. Under expert parallelism,
//! *dense* (non-expert) parameters have their own buckets, which more ranks share.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use job_types::shard::Shard;
use shards::layout::{Layout, Param, Slice};
use tch::{Device, Kind, Tensor};
use transport::collective::Pending;

use super::float8::Wire;
use crate::{
    Error,
    device::Flat,
    ffi,
    model::{self, Chain},
    parallel::{
        groups::Comms,
        sharding::{Placement, Portion},
    },
    params::{base::Base, sharded::Sharded},
};

/// The gathered buffers behind either the trained or the frozen parameters of a model.
#[derive(Debug)]
pub(crate) struct Buckets {
    placement: Placement,
    /// How the parameters are packed, if they are the frozen ones.
    base: Option<Arc<Base>>,
    /// The scales of the parameters that are gathered in float8, by their index in the layout.
    pub(super) scales: BTreeMap<usize, Tensor>,
    shard: Shard,
    lane: usize,
    kind: Kind,
    device: Device,
    buckets: Vec<Bucket>,
    /// Gathered buckets that are not in use, oldest first.
    idle: VecDeque<usize>,
}

#[derive(Debug)]
struct Bucket {
    range: Range<usize>,
    status: Status,
    /// Autograd graphs keep views of it between forward and backward, so its storage is freed
    /// and replaced while the tensor stays.
    buffer: Option<Flat>,
    /// With CPU offload, this rank's shard in the compute dtype: uploaded once a step.
    uploaded: Option<Flat>,
}

#[derive(Debug)]
enum Status {
    Freed,
    Gathering(Pending<Flat>),
    Ready,
    /// The parameters view the master weights, which are unsharded and in the compute dtype.
    Master,
}

impl Buckets {
    pub(super) fn new(
        placement: Placement,
        base: Option<Arc<Base>>,
        kind: Kind,
        device: Device,
    ) -> Self {
        let (scales, buckets, idle) = Default::default();
        Self { placement, base, scales, shard: Shard::WHOLE, lane: 0, kind, device, buckets, idle }
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        self.placement.layout()
    }

    pub(super) fn options(&self) -> (Kind, Device) {
        (self.kind, self.device)
    }

    /// Drops every buffer, and switches to the buckets of `shard`.
    pub(super) fn reset(&mut self, shard: Shard) {
        self.idle.clear();
        self.scales.clear();
        self.shard = shard;
        (_, _, self.lane) = self.placement.locate(shard);
        let bucket = |range| Bucket { range, status: Status::Freed, buffer: None, uploaded: None };
        self.buckets = self.placement.buckets(shard).into_iter().map(bucket).collect();
    }

    pub(crate) fn buckets(&self) -> impl ExactSizeIterator<Item = Range<usize>> {
        self.buckets.iter().map(|bucket| bucket.range.clone())
    }

    /// All weights of the model, if every bucket is still gathered and computes the same results
    /// as the master weights.
    pub(crate) fn whole(&self) -> Result<Option<Sharded>, model::Error> {
        let has_moe_biases = self.layout().params().iter().any(|it| it.balance_step.is_some());
        let is_exact = self.scales.is_empty() && (self.kind == Kind::Float || !has_moe_biases);
        if !is_exact || !self.buckets().eq(self.placement.buckets(Shard::WHOLE)) {
            return Ok(None);
        }
        let mut buffers = Vec::new();
        for bucket in &self.buckets {
            let (Status::Ready, Some(buffer)) = (&bucket.status, &bucket.buffer) else {
                return Ok(None);
            };
            buffers.push(Flat::of(&buffer.tensor().f_to_kind(Kind::Float)?)?);
        }
        Ok(Some(Sharded::new(Portion::new(self.buckets()), buffers)))
    }

    /// The buckets of a unit: none unless it is in this stage and has parameters, and several only
    /// if some are dense.
    pub(crate) fn of_unit(&self, unit: usize) -> Range<usize> {
        let elements = self.placement.unit(unit, self.lane);
        let first = self.buckets.partition_point(|bucket| bucket.range.end <= elements.start);
        let end = self.buckets.partition_point(|bucket| bucket.range.start < elements.end);
        if elements.is_empty() { 0..0 } else { first..end }
    }

    /// The parameters of a unit in this stage.
    pub(super) fn parameters(&self, unit: usize) -> Vec<Slice> {
        if self.of_unit(unit).is_empty() {
            return Vec::new();
        }
        self.layout().slices(&self.placement.unit(unit, self.lane))
    }

    /// The layout entry with the master weights of parameter `index`: another lane's, if dense.
    pub(super) fn master_of(&self, index: usize) -> &Param {
        let own = &self.layout().params()[index];
        let stored = self.layout().lane(shards::layout::lanes::dense_lane(self.layout(), own.lane));
        let is_dense = self.placement.is_dense(self.shard, &own.range());
        if is_dense { &stored[index % stored.len()] } else { own }
    }

    /// Starts the all-gather of a bucket, unless it is ready or under way.
    pub(super) fn prefetch(
        &mut self,
        index: usize,
        master: &Sharded,
        model: &mut Chain,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        self.idle.retain(|idle| *idle != index);
        let bucket = &mut self.buckets[index];
        if !matches!(bucket.status, Status::Freed) {
            return Ok(());
        }
        let own = &master.at(&self.placement.held(self.shard, &bucket.range))?;
        let shards = self.placement.parts(self.shard, &bucket.range);
        if shards.len() == 1 && (own.kind(), own.device()) == (self.kind, self.device) {
            self.bind(index, own, model)?;
            self.buckets[index].status = Status::Master;
            return Ok(());
        }
        if shards.len() == 1 {
            let mut whole = Flat::for_range(&bucket.range, self.kind, self.device)?;
            whole.copy_from(own)?;
            return self.install(index, whole, model);
        }
        if own.device() != self.device && bucket.uploaded.is_none() {
            let mut uploaded = Flat::empty(own.len(), self.kind, self.device)?;
            uploaded.copy_from(own)?;
            bucket.uploaded = Some(uploaded);
        }
        let own = bucket.uploaded.as_ref().unwrap_or(own);
        let deadline = comms.deadline;
        let is_dense = self.placement.is_dense(self.shard, &bucket.range);
        let comm = match is_dense {
            true => comms.all_gather_dense(),
            false => comms.all_gather(),
        };
        let layout = self.placement.layout();
        // The ranks that share a dense bucket align it differently, so no float8 layout suits all.
        let (mut whole, splits) = if self.scales.is_empty() || is_dense {
            let whole = Flat::for_range(&bucket.range, self.kind, self.device)?;
            let start = bucket.range.start;
            let splits: Vec<_> =
                shards.iter().map(|cut| cut.start - start..cut.end - start).collect();
            whole.slice(splits[comm.rank()].clone())?.copy_from(own)?;
            (whole, splits)
        } else {
            let wire = Wire::new(layout, &bucket.range, self.kind, &self.scales);
            let offset = |element| wire.end(&(bucket.range.start..element));
            let splits: Vec<_> =
                shards.iter().map(|cut| offset(cut.start)..offset(cut.end)).collect();
            let bytes = Flat::empty(offset(bucket.range.end), Kind::Uint8, self.device)?;
            wire.pack(&shards[comm.rank()], own, &bytes)?;
            (bytes, splits)
        };
        bucket.status = Status::Gathering(comm.start(move |comm| {
            comm.all_gather(whole.view_mut()?, &splits, deadline)?;
            Ok(whole)
        }));
        Ok(())
    }

    /// Waits for every all-gather under way, even after one has failed (GN-2).
    pub(super) fn drain(&mut self, model: &mut Chain) -> Result<(), Error> {
        let outcomes: Vec<_> =
            (0..self.buckets.len()).map(|index| self.wait(index, model)).collect();
        outcomes.into_iter().collect()
    }

    /// Marks a unit's buckets as idle, and frees the oldest idle buckets beyond `keep` elements.
    pub(super) fn release(&mut self, unit: usize, keep: usize) -> Result<(), Error> {
        let indexes = self.of_unit(unit);
        self.idle.retain(|idle| !indexes.contains(idle));
        self.idle.extend(indexes);
        let mut idle: usize = self.idle.iter().map(|idle| self.buckets[*idle].range.len()).sum();
        while idle > keep
            && let Some(oldest) = self.idle.pop_front()
        {
            idle -= self.buckets[oldest].range.len();
            self.buckets[oldest].free()?;
        }
        Ok(())
    }

    /// Frees every copy of the master weights, which are about to change.
    pub(super) fn invalidate(&mut self) -> Result<(), model::Error> {
        self.idle.clear();
        self.buckets.iter_mut().try_for_each(|bucket| {
            bucket.uploaded = None;
            bucket.free()
        })
    }

    pub(super) fn wait(&mut self, index: usize, model: &mut Chain) -> Result<(), Error> {
        match std::mem::replace(&mut self.buckets[index].status, Status::Freed) {
            Status::Gathering(pending) => self.install(index, pending.wait()?, model)?,
            status => self.buckets[index].status = status,
        }
        Ok(())
    }

    /// Makes `whole` the bucket's memory. An existing tensor takes it over, and keeps its views.
    fn install(&mut self, index: usize, whole: Flat, model: &mut Chain) -> Result<(), Error> {
        if let Some(buffer) = &self.buckets[index].buffer {
            ffi::fill(buffer.tensor(), whole.tensor());
        } else {
            self.bind(index, &whole, model)?;
            self.buckets[index].buffer = Some(whole);
        }
        self.buckets[index].status = Status::Ready;
        Ok(())
    }

    /// Points the parameters of a bucket's units at `whole`.
    fn bind(&self, index: usize, whole: &Flat, model: &mut Chain) -> Result<(), model::Error> {
        let Range { start, end } = self.buckets[index].range;
        let float8_wire = (whole.kind() == Kind::Uint8)
            .then(|| Wire::new(self.layout(), &(start..end), self.kind, &self.scales));
        let values = |slice: &Slice| match &float8_wire {
            Some(wire) => wire.view(slice, whole),
            None => whole.slice(slice.elements.start - start..slice.elements.end - start),
        };
        for unit in (0..model.units()).filter(|unit| self.of_unit(*unit).contains(&index)) {
            let params = self.parameters(unit);
            let [first, end] =
                [start, end].map(|at| params.partition_point(|of| of.elements.start < at));
            let params = &params[first..end];
            if let Some(base) = &self.base {
                let views = params.iter().map(|slice| base.view(slice.param, &values(slice)?));
                model.bind_frozen_from(unit, first, views.collect::<Result<_, _>>()?);
            } else {
                let views = params
                    .iter()
                    .map(|slice| values(slice)?.shaped(&self.layout().params()[slice.param].shape));
                model.bind(unit, first, views.collect::<Result<_, _>>()?)?;
            }
        }
        Ok(())
    }
}

impl Bucket {
    fn free(&mut self) -> Result<(), model::Error> {
        if let (Status::Ready, Some(buffer)) = (&self.status, &self.buffer) {
            self.status = Status::Freed;
            ffi::empty(buffer.tensor())?;
        }
        Ok(())
    }
}
