//! Measures compute times, and gives slow ranks fewer micro-batches (SLOW-1).

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use job::{
    Step,
    mesh::Mesh,
    stragglers::{Detector, NORMAL, RETRY_STEPS, Workload},
};
use transport::collective::{Communicator, blocked};

use super::Cluster;
use crate::{Device, Engine, Error, model, parallel::groups::Comms, state::transfer::Transfer};

/// Ranks compare their times after whole steps that take about this long.
const WINDOW: Duration = Duration::from_secs(2);
const MAX_WINDOW_STEPS: u64 = 4096;
/// Slow ranks that are reported.
const MAX_NAMED: usize = 16;

#[derive(Debug)]
pub(crate) struct Balancer {
    detector: Detector,
    /// The workload for the detector's slowdowns, once they have changed.
    workload: Option<Workload>,
    pub(super) slowest: Vec<(u32, u32)>,
    /// When this rank was first and last found to be slow.
    slow: Option<(Instant, Instant)>,
    timer: ComputeTimer,
    began: Instant,
    steps: u64,
    window_steps: u64,
}

/// Time spent computing, without waiting for other ranks.
#[derive(Debug, Default)]
pub(crate) struct ComputeTimer {
    busy: Duration,
    samples: u32,
}

/// Times a pass of one unit. `sampled` marks one pass of each micro-batch, and says whether it
/// is the step's first. A GPU has to be drained to be timed, so only that one pass is.
pub(crate) fn timed(
    timer: Option<&mut ComputeTimer>,
    device: Device,
    sampled: Option<bool>,
    comms: &mut Comms,
    pass: impl FnOnce() -> Result<(), model::Error>,
) -> Result<(), Error> {
    let is_gpu = device.torch().is_cuda();
    let Some(timer) = timer.filter(|_| !is_gpu || sampled == Some(true)) else {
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
    timer.busy += began.elapsed().saturating_sub(waited);
    timer.samples += u32::from(sampled.is_some());
    Ok(())
}

impl Balancer {
    pub(super) fn new(mesh: Mesh) -> Self {
        Self {
            detector: Detector::new(mesh),
            workload: None,
            slowest: Vec::new(),
            slow: None,
            timer: ComputeTimer::default(),
            began: Instant::now(),
            steps: 0,
            window_steps: 1,
        }
    }

    /// This rank's slowdown, if it has lasted for `time`.
    pub(super) fn slow_for(&self, rank: usize, time: Duration) -> Option<u32> {
        self.slow
            .filter(|(first, last)| *last - *first >= time)
            .map(|_| self.detector.slowdowns()[rank])
    }

    /// Exchanges the window's times. Returns whether a slowdown has changed.
    fn end_window(&mut self, transfer: &mut Transfer, rank: usize) -> Result<bool, Error> {
        let ComputeTimer { busy, samples } = std::mem::take(&mut self.timer);
        let own =
            (busy.checked_div(samples).map(|time| time.as_nanos() as u64), self.began.elapsed());
        let (times, lengths): (Vec<_>, Vec<_>) = transfer.all_gather(&own)?.into_iter().unzip();
        let steps = WINDOW.div_duration_f64(lengths[0]) * self.steps as f64;
        self.window_steps = (steps.round() as u64).clamp(1, MAX_WINDOW_STEPS);
        (self.steps, self.began) = (0, Instant::now());

        let before = self.detector.slowdowns().to_vec();
        self.detector.update(&times);
        let slowdowns = self.detector.slowdowns();
        let first = self.slow.map_or(self.began, |(first, _)| first);
        self.slow = (slowdowns[rank] > NORMAL).then_some((first, self.began));
        self.slowest =
            (0..).zip(slowdowns.iter().copied()).filter(|(_, time)| *time > NORMAL).collect();
        self.slowest.sort_by_key(|(_, time)| Reverse(*time));
        self.slowest.truncate(MAX_NAMED);
        Ok(before != slowdowns)
    }
}

impl Cluster {
    fn balancer(&mut self) -> Option<&mut Balancer> {
        self.balancer.as_mut()
    }

    pub(crate) fn timer(&mut self) -> Option<&mut ComputeTimer> {
        self.balancer.as_mut().map(|balancer| &mut balancer.timer)
    }
}

impl Engine {
    /// Deals the next steps' micro-batches for these compute times by rank, in percent of the usual
    /// one. All ranks pass the same. It needs [`crate::Options::detect_stragglers`], whose
    /// measurements call it too.
    pub fn rebalance(&mut self, slowdowns: &[u32]) {
        if let Some((balancer, parallel)) =
            self.cluster.as_mut().and_then(Cluster::balancer).zip(self.parallel.as_ref())
        {
            let (sharding, total) = (self.config.sharding, self.config.micro_batches());
            balancer.workload =
                Some(Workload::balanced(parallel.mesh, sharding, total, slowdowns).0);
        }
    }

    /// Counts the step that begins, and compares the ranks' times if a window is over.
    pub(super) fn measure(
        &mut self,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(balancer) = self.cluster.as_mut().and_then(Cluster::balancer) else {
            return Ok(());
        };
        let (rank, device) = (comm.rank(), self.config.device.torch());
        let changed = balancer.steps == balancer.window_steps
            && balancer.end_window(&mut Transfer::new(comm, device, deadline), rank)?;
        balancer.steps += 1;
        if changed && self.options.rebalance {
            let slowdowns = balancer.detector.slowdowns().to_vec();
            self.rebalance(&slowdowns);
        }
        Ok(())
    }

    /// Takes this rank's part of the workload of the step after `step`.
    pub(super) fn assign_workload(&mut self, step: Step) {
        let workload =
            self.cluster.as_mut().and_then(|cluster| cluster.balancer()?.workload.clone());
        if let Some((mut workload, parallel)) = workload.zip(self.parallel.as_mut()) {
            if step.0.is_multiple_of(RETRY_STEPS) {
                workload.idle.clear();
            }
            parallel.assign(workload);
        }
    }
}
