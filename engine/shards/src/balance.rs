//! Measures compute times, and gives slow ranks fewer micro-batches (SLOW-1). A rank's *slowdown*
//! is its time in percent of the median, and a [`Workload`] assigns micro-batches to ranks.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    time::{Duration, Instant},
};

use job_types::Step;
use layouts::{
    Sharding,
    estimate::{Estimator, GpuOptions},
    median::median,
    mesh::Mesh,
    stragglers::{Detector, NORMAL, RETRY_STEPS, Workload},
};
use transport::collective::Communicator;

use crate::{Cluster, Result, transfer::all_gather};

/// Ranks compare their times after whole steps that take about this long.
const WINDOW: Duration = Duration::from_secs(2);
const MAX_WINDOW_STEPS: u64 = 4096;
const MAX_REPORTED_RANKS: usize = 16;

#[derive(Debug)]
pub(crate) struct Balancer {
    detector: Detector,
    /// The number of ranks in one pipeline stage.
    stage_ranks: usize,
    /// The rebalanced workload. `None` until the first rebalancing.
    workload: Option<Workload>,
    limit: Option<MemoryLimit>,
    /// The `(rank, slowdown)` of the slowest ranks, worst first.
    pub(crate) slowest: Vec<(u32, u32)>,
    /// When this rank was first and last found to be slow.
    slow: Option<(Instant, Instant)>,
    timer: ComputeTimer,
    /// When the current [`WINDOW`] began. It has had `steps` of its `window_steps`.
    began: Instant,
    steps: u64,
    window_steps: u64,
}

/// Bounds rebalancing: unequal shares need more partial sums, and more micro-batches in flight.
#[derive(Debug)]
struct MemoryLimit {
    run: Estimator,
    gpu: Option<GpuOptions>,
    /// The bytes that every rank has beyond the needs of equal shares.
    spare: u64,
}

impl MemoryLimit {
    fn admits(&self, mesh: Mesh, workload: &Workload) -> bool {
        let on_retry_steps = Workload { shares: workload.shares.clone(), idle: BTreeSet::new() };
        let extra = |workload| self.run.extra_memory(mesh, self.gpu, workload);
        extra(workload).max(extra(&on_retry_steps)) <= self.spare as f64
    }
}

/// Time spent computing, without waiting for other ranks.
#[derive(Debug, Default)]
pub struct ComputeTimer {
    busy: Duration,
    /// The time of the sampled passes alone. In the engine, they run one transformer block.
    block: Duration,
    samples: u32,
    work: u64,
}

impl ComputeTimer {
    /// Adds the time of a pass. One pass of each micro-batch is `sampled`, the same on all ranks.
    pub fn record(&mut self, busy: Duration, sampled: bool) {
        self.busy += busy;
        self.block += if sampled { busy } else { Duration::ZERO };
        self.samples += u32::from(sampled);
    }

    /// Adds the size of a sampled micro-batch, if sizes differ. The unit is the caller's, but a
    /// micro-batch of twice the size must take at most twice as long.
    pub fn add_work(&mut self, work: u64) {
        self.work += work;
    }
}

impl Balancer {
    pub(crate) fn new(mesh: Mesh) -> Self {
        Self {
            detector: Detector::new(mesh),
            stage_ranks: (mesh.ranks() / mesh.stages) as usize,
            workload: None,
            limit: None,
            slowest: Vec::new(),
            slow: None,
            timer: ComputeTimer::default(),
            began: Instant::now(),
            steps: 0,
            window_steps: 1,
        }
    }

    /// This rank's slowdown, if it has lasted for `time`.
    pub(crate) fn slow_for(&self, rank: usize, time: Duration) -> Option<u32> {
        self.slow
            .filter(|(first, last)| *last - *first >= time)
            .map(|_| self.detector.slowdowns()[rank])
    }

    /// Exchanges the window's times. Returns whether a slowdown has changed.
    fn end_window(&mut self, comm: &mut dyn Communicator, deadline: Instant) -> Result<bool> {
        let rank = comm.rank();
        let ComputeTimer { busy, block, samples, work } = std::mem::take(&mut self.timer);
        let mean = |time: Duration| time.checked_div(samples).map(|time| time.as_nanos() as u64);
        let time_and_work = mean(busy).zip(work.checked_div(samples.into()));
        let own = (time_and_work, mean(block), self.began.elapsed());
        let (times, blocks, window_durations): (Vec<_>, Vec<_>, Vec<_>) =
            all_gather(comm, &own, deadline)?.into_iter().collect();
        let times: Vec<_> = times.chunks(self.stage_ranks).flat_map(at_usual_work).collect();
        // All ranks use rank 0's duration, so that they end the next window at the same step.
        let steps = WINDOW.div_duration_f64(window_durations[0]) * self.steps as f64;
        self.window_steps = (steps.round() as u64).clamp(1, MAX_WINDOW_STEPS);
        (self.steps, self.began) = (0, Instant::now());

        let before = self.detector.slowdowns().to_vec();
        self.detector.update_with_blocks(&times, &blocks);
        let slowdowns = self.detector.slowdowns();
        let first = self.slow.map_or(self.began, |(first, _)| first);
        self.slow = (slowdowns[rank] > NORMAL).then_some((first, self.began));
        self.slowest =
            (0..).zip(slowdowns.iter().copied()).filter(|(_, time)| *time > NORMAL).collect();
        self.slowest.sort_by_key(|(_, time)| Reverse(*time));
        self.slowest.truncate(MAX_REPORTED_RANKS);
        Ok(before != slowdowns)
    }
}

/// Takes `(time, work)` of each rank of a stage, and scales down the times of ranks with more than
/// the median work. No result is below the median time: a small micro-batch may take as long.
fn at_usual_work(ranks: &[Option<(u64, u64)>]) -> Vec<Option<u64>> {
    let usual_time = median(ranks.iter().flatten().map(|(time, _)| *time)).unwrap_or(0);
    let usual_work = median(ranks.iter().flatten().map(|(_, work)| *work)).unwrap_or(0);
    let adjusted = |(time, work): (u64, u64)| {
        let factor = (work as f64 / usual_work.max(1) as f64).max(1.0);
        ((time as f64 / factor) as u64).max(usual_time)
    };
    ranks.iter().map(|rank| rank.map(adjusted)).collect()
}

impl Cluster {
    /// The timer that the trainer records its passes in. `None` without straggler detection.
    pub fn timer(&mut self) -> Option<&mut ComputeTimer> {
        self.balancer.as_mut().map(|balancer| &mut balancer.timer)
    }

    /// Makes [`Self::rebalance`] refuse workloads for which some rank lacks the memory. `run`
    /// describes the job to the cost model, and `spare` is the free bytes of this rank's device
    /// under equal shares. All ranks call it together.
    pub fn limit_rebalancing(
        &mut self,
        comm: &mut dyn Communicator,
        (run, gpu): (Estimator, Option<GpuOptions>),
        spare: u64,
        deadline: Instant,
    ) -> Result<()> {
        let Some(balancer) = &mut self.balancer else { return Ok(()) };
        let spare = all_gather(comm, &spare, deadline)?.into_iter().fold(spare, u64::min);
        balancer.limit = Some(MemoryLimit { run, gpu, spare });
        Ok(())
    }

    /// Redistributes each step's `total` micro-batches. `slowdowns` has each rank's compute time,
    /// in percent of the usual one. All ranks must pass the same values.
    pub fn rebalance(&mut self, sharding: Sharding, total: u32, slowdowns: &[u32]) {
        let Some(balancer) = &mut self.balancer else { return };
        let (mut workload, _) = Workload::balanced(self.mesh, sharding, total, slowdowns);
        if balancer.limit.as_ref().is_some_and(|limit| !limit.admits(self.mesh, &workload)) {
            tracing::warn!("not rebalancing: the other ranks lack the memory for more work");
            workload = Workload::even(self.mesh, sharding, total);
        }
        balancer.workload = Some(workload);
    }

    /// Recomputes the rebalanced workload, if any, for a new `total` of micro-batches.
    pub fn rebalance_again(&mut self, sharding: Sharding, total: u32) {
        if let Some(balancer) = self.balancer.as_ref().filter(|of| of.workload.is_some()) {
            let slowdowns = balancer.detector.slowdowns().to_vec();
            self.rebalance(sharding, total, &slowdowns);
        }
    }

    /// Counts the step that begins, and compares the ranks' times if a window is over. Returns the
    /// slowdowns if they have changed. All ranks call it together.
    pub fn measure(
        &mut self,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Option<Vec<u32>>> {
        let Some(balancer) = &mut self.balancer else { return Ok(None) };
        let changed =
            balancer.steps == balancer.window_steps && balancer.end_window(comm, deadline)?;
        balancer.steps += 1;
        Ok(changed.then(|| balancer.detector.slowdowns().to_vec()))
    }

    /// The rebalanced workload of the step after `step`. Idle ranks are periodically tried again.
    pub fn workload(&self, step: Step) -> Option<Workload> {
        let mut workload = self.balancer.as_ref()?.workload.clone()?;
        if step.0.is_multiple_of(RETRY_STEPS) {
            workload.idle.clear();
        }
        Some(workload)
    }
}

#[cfg(test)]
mod tests {
    use layouts::{
        mesh::Deal,
        model::{Footprint, find},
        pipeline::Schedule,
        recompute::Recompute,
    };

    use super::*;

    #[test]
    fn slow_1_longer_micro_batches_do_not_make_a_rank_slow() {
        let slowdowns = |time: fn(usize, u64) -> u64| {
            let works = [100, 2000, 200, 150, 900, 300, 400, 120].into_iter().enumerate();
            let ranks: Vec<_> = works.map(|(rank, work)| Some((time(rank, work), work))).collect();
            let mut detector = Detector::new(Mesh { replicas: 8, ..Mesh::SOLO });
            (0..5).for_each(|_| detector.update(&at_usual_work(&ranks)));
            detector.slowdowns().to_vec()
        };
        assert_eq!(slowdowns(|_, work| 10 * work), [NORMAL; 8]);
        assert_eq!(slowdowns(|_, work| 2000 + 10 * work), [NORMAL; 8]);
        assert_eq!(slowdowns(|_, _| 2000), [NORMAL; 8]);
        let one_is_slow = slowdowns(|rank, work| if rank == 4 { 30 * work } else { 10 * work });
        assert_eq!(one_is_slow, [100, 100, 100, 100, 300, 100, 100, 100]);
    }

    #[test]
    fn llama_8b_idles_a_slow_rank_only_with_memory_for_three_more_gradient_shards() {
        let outline = find("llama3", "8B").expect("known").outline().expect("a model");
        let run = Estimator {
            model: Footprint::of(&outline),
            seq_len: 8192,
            local_batch: 1,
            micro_batches: 8,
            compute_bytes: 2,
            sharding: Sharding::Zero3,
            schedule: Schedule::OneForwardOneBackward,
            chunks: 1,
            deal: Deal::default(),
            recompute: Recompute::Never,
            reshards: true,
            node: 8,
            bfloat16_sums: false,
        };
        let mesh = Mesh { shards: 8, sharded: true, ..Mesh::SOLO };
        let slowdowns = [100, 100, 100, 100, 100, 100, 100, 400];
        let (workload, _) = Workload::balanced(mesh, run.sharding, 8, &slowdowns);
        assert_eq!(workload.idle, [7].into());
        let limit =
            |spare| MemoryLimit { run: run.clone(), gpu: Some(GpuOptions::default()), spare };
        assert!(!limit(11 << 30).admits(mesh, &workload));
        assert!(limit(16 << 30).admits(mesh, &workload));
        assert!(limit(0).admits(mesh, &Workload::even(mesh, run.sharding, 8)));
    }
}
