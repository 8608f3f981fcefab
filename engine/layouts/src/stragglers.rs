//! Detects slow ranks from their compute times, and gives them fewer micro-batches (SLOW-1). A
//! *pipeline* is the ranks that compute one micro-batch together: one data-parallel unit.
//!
//! Every rank runs this on the same measurements, so new shares need no new generation.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
};

use job_types::shares::Shares;

use crate::{Sharding, median::median, mesh::Mesh};

/// Compute times are in percent of the median of a pipeline stage's ranks.
pub const NORMAL: u32 = 100;
/// A rank becomes slow when the median of its last [`WINDOWS`] measurements reaches this.
const SLOW: u32 = 130;
/// A slow rank has recovered when that median falls below this.
const RECOVERED: u32 = 115;
/// The threshold for a whole stage. It is higher, because stages may have different blocks.
const SLOW_STAGE: u64 = 200;
const WINDOWS: usize = 5;
const MAX_SLOWDOWN: u64 = 100_000;
/// An idle pipeline computes once in this many steps, so that it is measured again.
pub const RETRY_STEPS: u64 = 32;

/// The recent compute times of a mesh's ranks.
#[derive(Clone, Debug)]
pub struct Detector {
    mesh: Mesh,
    history: Vec<[u32; WINDOWS]>,
    slowdowns: Vec<u32>,
}

impl Detector {
    /// No rank is slow yet.
    #[must_use]
    pub fn new(mesh: Mesh) -> Self {
        let ranks = mesh.ranks() as usize;
        Self { mesh, history: vec![[NORMAL; WINDOWS]; ranks], slowdowns: vec![NORMAL; ranks] }
    }

    /// Each rank's compute time in percent. It is exactly [`NORMAL`] unless the rank is slow.
    #[must_use]
    pub fn slowdowns(&self) -> &[u32] {
        &self.slowdowns
    }

    /// Takes each rank's time for a micro-batch, if it computed any.
    pub fn update(&mut self, times: &[Option<u64>]) {
        self.update_with_blocks(times, &[]);
    }

    /// Also takes each rank's time for one transformer block, by which a stage that is slow as a
    /// whole stands out from the others.
    pub fn update_with_blocks(&mut self, times: &[Option<u64>], blocks: &[Option<u64>]) {
        let width = (self.mesh.ranks() / self.mesh.stages) as usize;
        let median_of = |times: &[Option<u64>]| median(times.iter().flatten().copied());
        let percent = |time: u64, usual: u64| time.saturating_mul(NORMAL.into()) / usual.max(1);
        let blocks: Vec<_> = blocks.chunks(width).map(median_of).collect();
        let usual_block = median_of(&blocks);
        for (stage, times) in times.chunks(width).enumerate() {
            let Some(usual) = median_of(times) else { continue };
            let block = blocks.get(stage).copied().flatten().zip(usual_block);
            let stage_percent = block.map(|(block, usual)| percent(block, usual));
            let stage_percent = stage_percent.filter(|percent| *percent >= SLOW_STAGE).unwrap_or(0);
            for (rank, time) in (stage * width..).zip(times) {
                if let Some(time) = time {
                    let percent = percent(*time, usual).max(stage_percent);
                    self.record(rank, percent.min(MAX_SLOWDOWN) as u32);
                }
            }
        }
    }

    fn record(&mut self, rank: usize, percent: u32) {
        let (history, known) = (&mut self.history[rank], &mut self.slowdowns[rank]);
        history.rotate_right(1);
        history[0] = percent;
        match median(*history).unwrap_or(NORMAL) {
            ..RECOVERED => *known = NORMAL,
            // Changes of up to a fifth are ignored, so that noise does not move micro-batches.
            now @ SLOW.. if now.abs_diff(*known) > *known / 5 => *known = now,
            _ => {}
        }
    }
}

/// Who computes a step's micro-batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The micro-batches of each pipeline or, under FSDP, of each replica.
    pub shares: Shares,
    /// Pipelines that keep their shards but compute nothing. Those of an FSDP replica run in
    /// lockstep, so a slow one delays every turn in which it computes.
    pub idle: BTreeSet<u32>,
}

impl Workload {
    /// Shares that take equally many turns.
    #[must_use]
    pub fn even(mesh: Mesh, sharding: Sharding, micro_batches: u32) -> Self {
        let shares = match sharding.cuts_gradients() && mesh.stages == 1 {
            true => job_types::shares::aligned(micro_batches, mesh.replicas, mesh.shards),
            false => Shares::even(micro_batches, mesh.degree() / lockstep(mesh, sharding)),
        };
        Self { shares, idle: BTreeSet::new() }
    }

    /// The fastest workload for these slowdowns by rank, and its step time in percent of a
    /// micro-batch. Shares stay equal unless others save 5 %.
    #[must_use]
    pub fn balanced(
        mesh: Mesh,
        sharding: Sharding,
        micro_batches: u32,
        slowdowns: &[u32],
    ) -> (Self, u64) {
        let mut pipelines = vec![NORMAL; mesh.degree() as usize];
        for (rank, slowdown) in (0..).zip(slowdowns) {
            let pipeline = &mut pipelines[mesh.pipeline_of(rank) as usize];
            *pipeline = (*pipeline).max(*slowdown);
        }
        let size = lockstep(mesh, sharding);
        let groups: Vec<_> = pipelines.chunks(size as usize).map(Group::new).collect();
        let even = Self::even(mesh, sharding, micro_batches);
        let even_time = |at: usize| groups[at].time_with_all(even.shares.of(at).len() as u32);
        let even_time = (0..groups.len()).map(even_time).max().unwrap_or(0);

        // Each pipeline keeps one micro-batch, to be measured. The rest go where they finish first.
        let mut counts = vec![size; groups.len()];
        let next = |at: usize, count: u32| Reverse((groups[at].time(count + 1), at));
        let mut queue: BinaryHeap<_> = (0..groups.len()).map(|at| next(at, size)).collect();
        for _ in mesh.degree()..micro_batches {
            let Some(Reverse((_, at))) = queue.pop() else { break };
            counts[at] += 1;
            queue.push(next(at, counts[at]));
        }
        let time = groups.iter().zip(&counts).map(|(group, count)| group.time(*count)).max();
        let gains = |time: &u64| time * 100 <= even_time * 95 && micro_batches >= mesh.degree();
        let Some(time) = time.filter(gains) else { return (even, even_time) };
        let is_idle = |pipeline: &u32| {
            let at = (pipeline / size) as usize;
            pipelines[*pipeline as usize] > NORMAL && groups[at].time_with_all(counts[at]) > time
        };
        let idle = (0..mesh.degree()).filter(is_idle).collect();
        (Self { shares: job_types::shares::uneven(&counts), idle }, time)
    }
}

/// How many pipelines run in lockstep.
fn lockstep(mesh: Mesh, sharding: Sharding) -> u32 {
    if sharding.cuts_gradients() { mesh.shards } else { 1 }
}

/// Pipelines in lockstep.
struct Group {
    size: u32,
    healthy: u32,
    slowest: u32,
}

impl Group {
    fn new(slowdowns: &[u32]) -> Self {
        Self {
            size: slowdowns.len() as u32,
            healthy: slowdowns.iter().filter(|slowdown| **slowdown == NORMAL).count() as u32,
            slowest: slowdowns.iter().copied().max().unwrap_or(NORMAL),
        }
    }

    fn time_with_all(&self, micro_batches: u32) -> u64 {
        u64::from(micro_batches.div_ceil(self.size)) * u64::from(self.slowest)
    }

    /// The mean step time, with the slow pipelines idle between retries if that is faster.
    fn time(&self, micro_batches: u32) -> u64 {
        let all = self.time_with_all(micro_batches);
        if self.healthy == 0 {
            return all;
        }
        let healthy = u64::from(micro_batches.div_ceil(self.healthy)) * u64::from(NORMAL);
        all.min((healthy * (RETRY_STEPS - 1) + all).div_ceil(RETRY_STEPS))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DDP: Mesh = Mesh { replicas: 4, ..Mesh::SOLO };

    /// The last rank's slowdown after each of its times, beside three that take 100.
    fn follow(times: &[u64]) -> Vec<u32> {
        let mut detector = Detector::new(DDP);
        let next = |time: &u64| {
            detector.update(&[100, 100, 100, *time].map(Some));
            detector.slowdowns()[3]
        };
        times.iter().map(next).collect()
    }

    #[test]
    fn three_slow_windows_count_and_two_do_not() {
        assert_eq!(follow(&[200, 200, 200, 100, 100, 100]), [100, 100, 200, 200, 200, 100]);
        assert_eq!(follow(&[900, 900, 100, 100, 100, 900, 900]), [100; 7]);
    }

    #[test]
    fn a_stage_is_slow_by_its_blocks_and_not_by_its_share_of_the_model() {
        let slowdowns = |blocks: [u64; 3]| {
            let mut detector = Detector::new(Mesh { stages: 3, ..Mesh::SOLO });
            for _ in 0..WINDOWS {
                detector.update_with_blocks(&[100, 100, 900].map(Some), &blocks.map(Some));
            }
            detector.slowdowns().to_vec()
        };
        assert_eq!(slowdowns([10, 15, 10]), [100; 3]);
        assert_eq!(slowdowns([10, 50, 10]), [100, 500, 100]);
    }

    proptest! {
        #[test]
        fn noise_around_the_threshold_does_not_flap(times in prop::collection::vec(116..150_u64, 200)) {
            let changes = follow(&times).windows(2).filter(|pair| pair[0] != pair[1]).count();
            prop_assert!(changes <= 1);
        }
    }

    #[test]
    fn a_rank_at_half_speed_gets_less() {
        let slowdowns = [100, 200, 100, 100];
        let (ddp, time) = Workload::balanced(DDP, Sharding::Replicated, 28, &slowdowns);
        assert_eq!(
            (ddp.shares, ddp.idle.len(), time),
            (job_types::shares::uneven(&[8, 4, 8, 8]), 0, 800)
        );

        let mesh = Mesh { shards: 4, sharded: true, ..Mesh::SOLO };
        let (fsdp, time) = Workload::balanced(mesh, Sharding::Zero3, 24, &slowdowns);
        assert_eq!((fsdp.idle, time), ([1].into(), 813));
        // Three ranks would need two turns.
        let (fsdp, _) = Workload::balanced(mesh, Sharding::Zero3, 4, &slowdowns);
        assert_eq!(fsdp, Workload::even(mesh, Sharding::Zero3, 4));
    }
}
