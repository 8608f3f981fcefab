//! Measures compute times, and gives slow ranks fewer micro-batches (SLOW-1).

use std::time::Instant;

use layouts::estimate::{Estimator, GpuOptions};
use shards::ComputeTimer;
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

/// Runs and times a `pass` through one unit. One pass of each micro-batch is `sampled`. Timing a
/// GPU needs a synchronization, so there only the step's first sample is timed.
pub(crate) fn timed(
    timer: Option<&mut ComputeTimer>,
    device: Device,
    sampled: Option<Sample>,
    comms: &mut Comms,
    pass: impl FnOnce() -> Result<(), model::Error>,
) -> Result<(), Error> {
    let is_gpu = device.torch().is_cuda();
    let is_timed = !is_gpu || sampled.is_some_and(|sample| sample.is_first);
    let timer = if is_timed { timer } else { None };
    let Some(timer) = timer else {
        return Ok(pass()?);
    };
    let mut drain = || -> Result<(), Error> {
        if is_gpu {
            comms.world.synchronize(comms.deadline)?;
        }
        Ok(device.synchronize()?)
    };
    drain()?;
    let began = Instant::now();
    let blocked_before = blocked(); // The time spent waiting for collectives so far.
    pass()?;
    let waited = blocked() - blocked_before;
    drain()?;
    timer.record(began.elapsed().saturating_sub(waited), sampled.is_some());
    timer.add_work(sampled.map_or(0, |sample| sample.work));
    Ok(())
}

impl Engine {
    /// Makes [`Self::rebalance`] refuse workloads for which some rank lacks the memory. `run`
    /// describes the job to the cost model, and `spare` is the free bytes of this rank's device
    /// under equal shares. All ranks call it together, after [`Self::introduce`]. Fails if a
    /// collective does.
    pub fn limit_rebalancing(
        &mut self,
        comm: &mut dyn Communicator,
        run: Estimator,
        spare: u64,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(cluster) = &mut self.protection.cluster else { return Ok(()) };
        let gpu = self.config.device.torch().is_cuda().then_some(GpuOptions {
            cpu_offload: self.config.cpu_offload,
            fast_reduction: self.config.reduction == Reduction::Fast,
        });
        let run = Estimator {
            micro_batches: self.config.micro_batches(),
            bfloat16_sums: self.config.bfloat16_sums,
            ..run
        };
        Ok(cluster.limit_rebalancing(comm, (run, gpu), spare, deadline)?)
    }

    /// Redistributes the micro-batches of the next steps. `slowdowns` has each rank's compute time,
    /// in percent of the usual one. All ranks must pass the same values. It has no effect without
    /// [`crate::Config::detect_stragglers`], whose measurements also rebalance.
    pub fn rebalance(&mut self, slowdowns: &[u32]) {
        if let Some(cluster) = &mut self.protection.cluster
            && let Some(parallel) = &self.parallel
        {
            cluster.rebalance(self.config.sharding, parallel.shares.total(), slowdowns);
        }
    }
}
