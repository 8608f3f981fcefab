//! Data parallelism over accumulated gradients: the all-reduce of DDP and HSDP, and the
//! reduce-scatter of ZeRO-1. A bucket's reduction overlaps with the rest of the backward pass.

use shards::{all_reduce::AllReduce, reduce_scatter::Splits, widen};
use transport::collective::{Reduce, Reduction};

use super::groups::Comms;
use crate::{Error, device::Flat, params::accumulator::Accumulator};

/// The data-parallel reduction of one bucket of gradients: an [`AllReduce`] for each accumulator.
#[derive(Debug, Default)]
pub(crate) struct BucketReduce(Vec<AllReduce<Flat>>);

impl BucketReduce {
    /// Starts to reduce each accumulator with those of the other ranks. With `splits` a rank
    /// gets only its shard of the result.
    pub(crate) fn start(
        accumulators: Vec<Accumulator>,
        splits: Option<Splits>,
        reduction: Reduction,
        comms: &mut Comms,
    ) -> Result<Self, Error> {
        let routes = comms.parallel.routes.clone();
        let deadline = comms.deadline;
        let mut all = Self::default();
        for own in accumulators {
            all.0.push(match (&routes, reduction) {
                (None, _) => AllReduce::Done(own.into_sum()?), // There is no other rank.
                (Some(routes), Reduction::Ordered) => {
                    let buffer = (own.buffer(), own.kind());
                    let routes = (routes, splits.clone());
                    let partials = own.into_partials();
                    AllReduce::start(partials, buffer, routes, comms.all_reduce(), deadline)?
                }
                (Some(_), Reduction::Fast) => start_fast(own.into_sum()?, splits.clone(), comms)?,
            });
        }
        Ok(all)
    }

    /// Advances each reduction by one hop of its route. They keep their order.
    pub(crate) fn advance(&mut self, comms: &mut Comms) -> Result<(), Error> {
        let deadline = comms.deadline;
        for _ in 0..self.0.len() {
            let next = self.0.remove(0).advance(comms.all_reduce(), deadline)?;
            self.0.push(next);
        }
        Ok(())
    }

    /// Waits, and adds the accumulators' results in order, in float32.
    pub(crate) fn finish(mut self, comms: &mut Comms) -> Result<Flat, Error> {
        let deadline = comms.deadline;
        let mut sum = widen(self.0.remove(0).finish(comms.all_reduce(), deadline)?)?;
        while !self.0.is_empty() {
            sum.add(&self.0.remove(0).finish(comms.all_reduce(), deadline)?)?;
        }
        Ok(sum)
    }
}

/// Waits for the reductions in flight, so that none outlives a failed step (GN-2).
impl Drop for BucketReduce {
    fn drop(&mut self) {
        self.0.drain(..).for_each(AllReduce::abandon);
    }
}

/// Starts the backend's own reduction, which returns its buffers with the result last.
fn start_fast(
    mut sum: Flat,
    splits: Option<Splits>,
    comms: &mut Comms,
) -> Result<AllReduce<Flat>, Error> {
    let (deadline, comm) = (comms.deadline, comms.all_reduce());
    let Some(splits) = splits else {
        return Ok(AllReduce::Ending(comm.start(move |comm| {
            // Replicas hold equal shards, so all of them skip an empty one.
            if sum.len() > 0 {
                comm.all_reduce(Reduce::Sum, sum.view_mut()?, deadline)?;
            }
            Ok(vec![sum])
        })));
    };
    let mut out = Flat::empty(splits[comm.rank()].len(), sum.kind(), sum.device())?;
    Ok(AllReduce::Ending(comm.start(move |comm| {
        comm.reduce_scatter(Reduce::Sum, sum.view()?, &splits, out.view_mut()?, deadline)?;
        Ok(vec![sum, out])
    })))
}
