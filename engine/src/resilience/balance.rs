//! Measures compute times, and gives slow ranks fewer micro-batches (SLOW-1).

use std::time::Instant;

use layouts::{
    cost::Estimator,
    estimate::{GpuOptions, Run},
};
pub(crate) use shards::ComputeTimer;
use transport::collective::{Communicator, Reduction, blocked};

use crate::{Device, Engine, Error, model, parallel::groups::Comms};

/// The pass of a micro-batch by which ranks are compared.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    /// Whether the micro-batch is the step's first.
    pub(crate) is_first: bool,
    /// See [`ComputeTimer::add_work`].
    pub(crate) work: u64,
}

/// Times a pass of one unit. One pass of each micro-batch is `sampled`. A GPU has to be drained to
/// be timed, so only the step's first sample is.
pub(crate) fn timed(
    timer: Option<&mut ComputeTimer>,
    device: Device,
    sampled: Option<Sample>,
    comms: &mut Comms,
    pass: impl FnOnce() -> Result<(), model::Error>,
) -> Result<(), Error> {
    let is_gpu = device.torch().is_cuda();
    let Some(timer) = timer.filter(|_| !is_gpu || sampled.is_some_and(|it| it.is_first)) else {
        return Ok(pass()?);
    };
    let mut drain = || -> Result<(), Error> {
        if is_gpu {
            comms.world.synchronize(comms.deadline)?;
        }
        Ok(device.synchronize()?)
    };
    drain()?;
    let (began, waited) = (Instant::now(), blocked());
    pass()?;
    let waited = blocked() - waited;
    drain()?;
    timer.record(began.elapsed().saturating_sub(waited), sampled.is_some());
    timer.add_work(sampled.map_or(0, |sample| sample.work));
    Ok(())
}

impl Engine {
    /// Keeps [`Self::rebalance`] from workloads for which some rank lacks the memory. `run` is the
    /// job's cost, and `spare` the bytes of this rank's device that equal shares leave. All ranks
    /// call it together, after [`Self::introduce`].
    ///
    /// # Errors
    /// [`Error::Collective`].
    pub fn limit_rebalancing(
        &mut self,
        comm: &mut dyn Communicator,
        run: Run,
        spare: u64,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(cluster) = &mut self.protection.cluster else { return Ok(()) };
        let gpu = self.config.device.torch().is_cuda().then_some(GpuOptions {
            cpu_offload: self.options.cpu_offload,
            fast_reduction: self.options.reduction == Reduction::Fast,
        });
        let run = Estimator {
            micro_batches: self.config.micro_batches(),
            bfloat16_sums: self.options.bfloat16_sums,
            ..run.into()
        };
        Ok(shards::unstable::limit_rebalancing(cluster, comm, (run, gpu), spare, deadline)?)
    }

    /// Deals the next steps' micro-batches for these compute times by rank, in percent of the usual
    /// one. All ranks pass the same. It needs [`crate::Options::detect_stragglers`], whose
    /// measurements call it too.
    pub fn rebalance(&mut self, slowdowns: &[u32]) {
        if let Some((cluster, parallel)) =
            self.protection.cluster.as_mut().zip(self.parallel.as_ref())
        {
            cluster.rebalance(self.config.sharding, parallel.shares.total(), slowdowns);
        }
    }
}
