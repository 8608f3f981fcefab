//! The weights that the model computes with: cast from the master weights and all-gathered.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use job::plan::Shard;
use tch::{Device, Kind};
use transport::collective::Pending;

use crate::{
    Config, Error,
    device::Flat,
    ffi,
    layout::Layout,
    model::{self, Chain},
    parallel::{
        groups::Comms,
        sharding::{Placement, cuts_within},
    },
    params::sharded::Sharded,
};

/// A model, and the buffers that its parameters view.
#[derive(Debug)]
pub(crate) struct ComputeWeights {
    layout: Arc<Layout>,
    model: Chain,
    kind: Kind,
    device: Device,
    /// Ranks over which each bucket is sharded.
    shards: usize,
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

impl ComputeWeights {
    pub(crate) fn new(config: &Config, layout: Arc<Layout>, model: Chain) -> Self {
        let (kind, device) = (config.training.dtype.kind(), config.device.torch());
        Self { layout, model, kind, device, shards: 1, buckets: Vec::new(), idle: VecDeque::new() }
    }

    pub(crate) fn model(&self) -> &Chain {
        &self.model
    }

    /// Drops every buffer, and takes the buckets of `shard`.
    pub(crate) fn reset(&mut self, placement: &Placement, shard: Shard) {
        self.model.unbind();
        self.idle.clear();
        self.shards = placement.cuts(shard);
        let bucket = |range| Bucket { range, status: Status::Freed, buffer: None, uploaded: None };
        self.buckets = placement.buckets(shard).into_iter().map(bucket).collect();
    }

    pub(crate) fn buckets(&self) -> impl ExactSizeIterator<Item = Range<usize>> {
        self.buckets.iter().map(|bucket| bucket.range.clone())
    }

    /// The bucket that contains a unit of this stage.
    pub(crate) fn bucket_of(&self, unit: &Range<usize>) -> usize {
        self.buckets.partition_point(|bucket| bucket.range.end < unit.end)
    }

    /// Starts the all-gather of a bucket, unless it is ready or under way.
    pub(crate) fn prefetch(
        &mut self,
        index: usize,
        master: &Sharded,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        self.idle.retain(|idle| *idle != index);
        let bucket = &mut self.buckets[index];
        if !matches!(bucket.status, Status::Freed) {
            return Ok(());
        }
        let own = master.buffer(index);
        if self.shards == 1 && (own.kind(), own.device()) == (self.kind, self.device) {
            self.bind(index, own)?;
            self.buckets[index].status = Status::Master;
            return Ok(());
        }
        let mut whole = Flat::for_range(&bucket.range, self.kind, self.device)?;
        if self.shards == 1 {
            whole.copy_from(own)?;
            return self.install(index, whole);
        }
        if own.device() != self.device && bucket.uploaded.is_none() {
            let mut uploaded = Flat::empty(own.len(), self.kind, self.device)?;
            uploaded.copy_from(own)?;
            bucket.uploaded = Some(uploaded);
        }
        let own = bucket.uploaded.as_ref().unwrap_or(own);
        let (deadline, comm) = (comms.deadline, comms.all_gather());
        let splits = cuts_within(&self.layout, &bucket.range, self.shards);
        whole.slice(splits[comm.rank()].clone())?.copy_from(own)?;
        bucket.status = Status::Gathering(comm.start(move |comm| {
            comm.all_gather(whole.view_mut()?, &splits, deadline)?;
            Ok(whole)
        }));
        Ok(())
    }

    /// Makes a bucket ready for compute.
    pub(crate) fn gather(
        &mut self,
        index: usize,
        master: &Sharded,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        self.prefetch(index, master, comms)?;
        self.wait(index)
    }

    /// Waits for every all-gather under way, even after one has failed (GN-2).
    pub(crate) fn drain(&mut self) -> Result<(), Error> {
        let outcomes: Vec<_> = (0..self.buckets.len()).map(|index| self.wait(index)).collect();
        outcomes.into_iter().collect()
    }

    /// Marks a bucket as idle, and frees the oldest idle buckets beyond `keep` elements.
    pub(crate) fn release(&mut self, index: usize, keep: usize) -> Result<(), Error> {
        self.idle.retain(|idle| *idle != index);
        self.idle.push_back(index);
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
    pub(crate) fn invalidate(&mut self) -> Result<(), model::Error> {
        self.idle.clear();
        self.buckets.iter_mut().try_for_each(|bucket| {
            bucket.uploaded = None;
            bucket.free()
        })
    }

    fn wait(&mut self, index: usize) -> Result<(), Error> {
        match std::mem::replace(&mut self.buckets[index].status, Status::Freed) {
            Status::Gathering(pending) => self.install(index, pending.wait()?)?,
            status => self.buckets[index].status = status,
        }
        Ok(())
    }

    fn install(&mut self, index: usize, whole: Flat) -> Result<(), Error> {
        if let Some(buffer) = &self.buckets[index].buffer {
            ffi::fill(buffer.tensor(), whole.tensor());
        } else {
            self.bind(index, &whole)?;
            self.buckets[index].buffer = Some(whole);
        }
        self.buckets[index].status = Status::Ready;
        Ok(())
    }

    /// Points the parameters of a bucket's units at `whole`.
    fn bind(&mut self, index: usize, whole: &Flat) -> Result<(), model::Error> {
        let range = &self.buckets[index].range;
        let lane = self.layout.lane(range.start / self.layout.lane_elements());
        for unit in 0..self.model.units() {
            let params = &lane[self.model.unit_parameters(unit)];
            if params.iter().all(|param| range.contains(&param.offset)) {
                let views = params.iter().map(|param| {
                    let start = param.offset - range.start;
                    whole.slice(start..start + param.elements())?.shaped(&param.shape)
                });
                self.model.bind(unit, views.collect::<Result<_, _>>()?)?;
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
