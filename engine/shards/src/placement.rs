//! Which elements of the flat buffer a rank holds, gathers and sums.
//!
//! The model is cut by pipeline stages into runs of units, and those into
//! *buckets*, which are gathered and reduced in one go: a single unit where weights or
//! gradients are cut as they are used, elsewhere as many as make up a size that is worth an
//! exchange. A shard is one cut of every bucket of its stage, so
//! that it is a list of ranges: a [`Portion`]. With tensor parallelism all of this
//! is within one lane of the layout.
//!
//! Expert parallelism is the exception. Each tensor-parallel group of lanes, which may be a single
//! one, computes with the same *dense* parameters, those outside the experts. Under FSDP they get
//! buckets of their own, and each cut of such a bucket is cut again over the groups, so that all
//! ranks share their state. That state has its place in the lanes of the first group, which
//! checkpoints, digests and the gradient norm read.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use job_types::shard::Shard;
use layouts::mesh::Deal;

use crate::layout::{Layout, Param, Slice, lanes::dense_lanes};

/// The rules by which the flat buffer is cut; they depend on no rank.
#[derive(Clone, Debug)]
pub struct Placement {
    layout: Arc<Layout>,
    /// Elements of each unit in the first lane: embedding, blocks, head.
    units: Vec<Range<usize>>,
    /// Elements from which on a bucket is closed.
    enough: usize,
    chunks: u32,
    deal: Deal,
    /// The dense parameters of the first lane, if they are sharded over the lanes too.
    dense: Portion,
    /// Under LoRA, that of the frozen weights.
    base: Option<Box<Placement>>,
}

/// Disjoint ranges of the flat buffer in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Portion {
    ranges: Vec<Range<usize>>,
}

impl Placement {
    /// `enough` elements close a bucket, and a rank of a pipeline has `chunks` of the model.
    pub fn new(
        layout: Arc<Layout>,
        units: Vec<Range<usize>>,
        enough: usize,
        (chunks, deal): (u32, Deal),
    ) -> Self {
        Self { layout, units, enough, chunks, deal, dense: Portion::default(), base: None }
    }

    /// Shards the parameters that several lanes have over those lanes too. Needs FSDP's buckets.
    pub fn with_dense_shards(self) -> Self {
        let is_dense = |param: &Param| param.parts() < self.layout.lanes();
        let runs = self.layout.lane(0).chunk_by(|a, b| is_dense(a) == is_dense(b));
        let ends =
            runs.clone().skip(1).map(|run| run[0].offset).chain([self.layout.lane_elements()]);
        let dense = runs.zip(ends).filter(|(run, _)| is_dense(&run[0]));
        Self { dense: Portion::new(dense.map(|(run, end)| run[0].offset..end)), ..self }
    }

    /// See [`Self::with_dense_shards`].
    pub fn shards_dense(&self) -> bool {
        !self.dense.ranges.is_empty()
    }

    /// Whether a range of a shard's lane is one of the parameters of [`Self::with_dense_shards`].
    pub fn is_dense(&self, shard: Shard, range: &Range<usize>) -> bool {
        let start = range.start % self.layout.lane_elements().max(1);
        shard != Shard::WHOLE && self.dense.within(start..start + 1).next().is_some()
    }

    /// Adds the placement of the frozen weights.
    pub fn with_base(self, base: Option<Self>) -> Self {
        Self { base: base.map(Box::new), ..self }
    }

    /// That of the frozen weights.
    pub fn base(&self) -> Option<&Self> {
        self.base.as_deref()
    }

    /// The layout that it cuts.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// A shard's elements of the trained and of the frozen weights.
    pub fn portions(&self, shard: Shard) -> [Portion; 2] {
        [self.portion(shard), self.base().map(|base| base.portion(shard)).unwrap_or_default()]
    }

    /// Chunks of the model on a rank of a pipeline of so many stages.
    pub fn chunks(&self, stages: u32) -> u32 {
        if stages == 1 { 1 } else { self.chunks }
    }

    /// The units of part `chunk · stages + stage`.
    pub fn part(&self, stages: u32, stage: u32, chunk: u32) -> Range<usize> {
        let parts = stages * self.chunks(stages);
        if parts == 1 {
            return 0..self.units.len();
        }
        let part = (chunk * stages + stage) as usize;
        let blocks = (self.units.len() - 2) as u32;
        let split = self.deal.blocks(blocks, parts);
        let own = &split[part];
        let start = if part == 0 { 0 } else { own.start as usize + 1 };
        let end = if part + 1 == split.len() { self.units.len() } else { own.end as usize + 1 };
        start..end
    }

    /// What the holder of a shard gathers and reduces in one go.
    ///
    /// # Panics
    /// When there is no such shard.
    pub fn buckets(&self, shard: Shard) -> Vec<Range<usize>> {
        if shard == Shard::WHOLE {
            return (0..self.layout.lanes()).flat_map(|lane| self.stage(1, 0, lane)).collect();
        }
        let (stage, _, lane) = self.locate(shard);
        self.stage(shard.stages, stage, lane)
    }

    /// Whether the ranks of some stage have several buckets.
    pub fn has_several(&self, stages: u32) -> bool {
        (0..stages).any(|stage| self.stage(stages, stage, 0).len() > 1)
    }

    /// The buckets of a stage in a lane.
    fn stage(&self, stages: u32, stage: u32, lane: usize) -> Vec<Range<usize>> {
        let parts = (0..self.chunks(stages)).map(|chunk| self.part(stages, stage, chunk));
        parts.flat_map(|part| self.cluster(part)).map(|bucket| self.shift(bucket, lane)).collect()
    }

    /// Units in buckets, from the last one on: in that order their gradients come.
    fn cluster(&self, units: Range<usize>) -> Vec<Range<usize>> {
        let mut buckets: Vec<Range<usize>> = Vec::new();
        for unit in self.units[units].iter().rev().filter(|unit| !unit.is_empty()) {
            match buckets.last_mut() {
                Some(bucket) if bucket.len() < self.enough => bucket.start = unit.start,
                _ => buckets.push(unit.clone()),
            }
        }
        buckets.reverse();
        if self.shards_dense() {
            let whole = Portion::new(buckets);
            buckets = [whole.intersection(&self.dense).ranges, whole.without(&self.dense).ranges]
                .concat();
            buckets.sort_by_key(|bucket| bucket.start);
        }
        buckets
    }

    /// Stage, cut and lane of a shard.
    pub fn locate(&self, shard: Shard) -> (u32, usize, usize) {
        let (lanes, each) = (self.layout.lanes(), shard.of / shard.stages);
        let within = (shard.index % each) as usize;
        (shard.index / each, within / lanes, within % lanes)
    }

    fn shift(&self, range: Range<usize>, lane: usize) -> Range<usize> {
        let start = lane * self.layout.lane_elements();
        range.start + start..range.end + start
    }

    /// Ranks over which each bucket of a shard's stage is cut.
    pub fn cuts(&self, shard: Shard) -> usize {
        match shard {
            Shard::WHOLE => 1,
            Shard { of, stages, .. } => (of / stages) as usize / self.layout.lanes(),
        }
    }

    /// Whether a state can be cut so.
    pub fn divides(&self, of: u32, stages: u32) -> bool {
        let parts = stages.checked_mul(self.layout.lanes() as u32).filter(|parts| *parts > 0);
        (of, stages) == (1, 1) || parts.is_some_and(|parts| of > 0 && of.is_multiple_of(parts))
    }

    /// The elements of a shard: its cut of each bucket of its stage.
    ///
    /// # Panics
    /// When there is no such shard.
    pub fn portion(&self, shard: Shard) -> Portion {
        let buckets = self.buckets(shard);
        let mut ranges: Vec<_> = buckets.iter().map(|bucket| self.held(shard, bucket)).collect();
        ranges.sort_by_key(|range| (range.start, range.end));
        Portion { ranges }
    }

    /// The range of a shard's portion that belongs to one of its buckets.
    pub fn held(&self, shard: Shard, bucket: &Range<usize>) -> Range<usize> {
        let (own, (_, _, lane)) = (self.own_cut(shard, bucket), self.locate(shard));
        if !self.is_dense(shard, bucket) {
            return own;
        }
        let each = dense_lanes(&self.layout);
        let own = self.nth_cut(&own, self.layout.lanes() / each, lane / each);
        let start = (lane - lane % each) * self.layout.lane_elements();
        own.start - start..own.end - start
    }

    /// A shard's cut of one of its buckets, before a dense one is cut over the lanes.
    pub fn own_cut(&self, shard: Shard, bucket: &Range<usize>) -> Range<usize> {
        self.nth_cut(bucket, self.cuts(shard), self.locate(shard).1)
    }

    /// The parts of a bucket, one for each rank that takes part in its all-gather.
    pub fn parts(&self, shard: Shard, bucket: &Range<usize>) -> Vec<Range<usize>> {
        let cuts = self.layout.cut(bucket, self.cuts(shard));
        if !self.is_dense(shard, bucket) {
            return cuts;
        }
        let groups = self.layout.lanes() / dense_lanes(&self.layout);
        cuts.iter().flat_map(|cut| self.layout.cut(cut, groups)).collect()
    }

    /// The dense buckets outside the first group, of which no rank holds anything. The first cut
    /// of each lane names them.
    pub fn vacant(&self, shard: Shard) -> Vec<Range<usize>> {
        let (_, cut, lane) = self.locate(shard);
        if !self.shards_dense() || cut > 0 || lane < dense_lanes(&self.layout) {
            return Vec::new();
        }
        self.buckets(shard).into_iter().filter(|bucket| self.is_dense(shard, bucket)).collect()
    }

    /// The shards of the layout of `like` that have some of these trained or frozen elements.
    pub fn overlapping(&self, [trained, frozen]: &[Portion; 2], like: Shard) -> BTreeSet<Shard> {
        if like == Shard::WHOLE {
            return [like].into();
        }
        let frozen = self.base().map(|base| base.holders(frozen, like)).unwrap_or_default();
        self.holders(trained, like).into_iter().chain(frozen).collect()
    }

    /// Searches the cuts of each bucket, which are in order.
    fn holders(&self, portion: &Portion, like: Shard) -> Vec<Shard> {
        let (lanes, each) = (self.layout.lanes() as u32, like.of / like.stages);
        let mut found = Vec::new();
        for stage in 0..like.stages {
            for bucket in self.stage(like.stages, stage, 0) {
                // The ranks that share a bucket are those of one lane, or of one in each group.
                let is_dense = self.is_dense(like, &bucket);
                let stride = if is_dense { dense_lanes(&self.layout) as u32 } else { lanes };
                for lane in 0..stride {
                    let shard = |at| Shard { index: stage * each + at * stride + lane, ..like };
                    let held = |at| {
                        self.held(shard(at), &self.shift(bucket.clone(), self.locate(shard(at)).2))
                    };
                    for range in portion.within(self.shift(bucket.clone(), lane as usize)) {
                        let first =
                            partition_point(each / stride, |at| held(at).end <= range.start);
                        let cuts = (first..each / stride).map(|at| (shard(at), held(at)));
                        let touched = cuts.take_while(|(_, cut)| cut.start < range.end);
                        found.extend(touched.filter(|(_, cut)| !cut.is_empty()).map(|(of, _)| of));
                    }
                }
            }
        }
        found
    }

    /// The `index`-th of `of` cuts of every range of a portion: the part for which
    /// one of its holders speaks.
    pub fn cut(&self, portion: &Portion, index: u32, of: u32) -> Portion {
        let cut = |range| self.nth_cut(range, of as usize, index as usize);
        Portion::new(portion.ranges.iter().map(cut))
    }

    fn nth_cut(&self, range: &Range<usize>, of: usize, index: usize) -> Range<usize> {
        #[cfg(test)]
        tests::CUTS_MADE.set(tests::CUTS_MADE.get() + 1);
        self.layout.bound(range, of, index)..self.layout.bound(range, of, index + 1)
    }

    /// The elements of a unit in a lane.
    pub fn unit(&self, unit: usize, lane: usize) -> Range<usize> {
        self.shift(self.units[unit].clone(), lane)
    }

    /// The places of a lane that are tied to each other.
    pub fn ties(&self, lane: usize) -> Vec<(Range<usize>, Range<usize>)> {
        self.layout.ties(lane)
    }
}

impl Portion {
    /// Takes disjoint ranges in order.
    pub fn new(ranges: impl IntoIterator<Item = Range<usize>>) -> Self {
        Self { ranges: ranges.into_iter().collect() }
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Whether it has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The ranges in order; some may be empty.
    pub fn ranges(&self) -> &[Range<usize>] {
        &self.ranges
    }

    /// The parameters that the portion overlaps, each with the rows that it has of them.
    pub fn slices<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = (&'a Param, Slice)> {
        let slices = self.ranges.iter().flat_map(|range| layout.slices(range));
        slices.map(|slice| (&layout.params()[slice.param], slice))
    }

    /// The non-empty overlaps with `range`.
    pub fn within(&self, range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let Range { start, end } = range;
        let first = self.ranges.partition_point(|own| own.end <= start);
        let touched = self.ranges[first..].iter().take_while(move |own| own.start < end);
        touched
            .map(move |own| own.start.max(start)..own.end.min(end))
            .filter(|both| !both.is_empty())
    }

    /// The common elements. Each range lies within one range of either portion.
    pub fn intersection(&self, other: &Self) -> Self {
        Self::new(self.ranges.iter().flat_map(|range| other.within(range.clone())))
    }

    /// The elements that `other` does not have.
    pub fn without(&self, other: &Self) -> Self {
        let starts = [0].into_iter().chain(other.ranges.iter().map(|range| range.end));
        let ends = other.ranges.iter().map(|range| range.start).chain([usize::MAX]);
        self.intersection(&Self::new(starts.zip(ends).map(|(start, end)| start..end)))
    }
}

/// The cuts of a bucket, counted from its start.
pub fn cuts_within(layout: &Layout, bucket: &Range<usize>, ranks: usize) -> Vec<Range<usize>> {
    let from_start = |cut: Range<usize>| cut.start - bucket.start..cut.end - bucket.start;
    layout.cut(bucket, ranks).into_iter().map(from_start).collect()
}

/// The first of `0..count` that `is_before` does not hold for.
fn partition_point(count: u32, is_before: impl Fn(u32) -> bool) -> u32 {
    let (mut low, mut high) = (0, count);
    while low < high {
        let middle = low.midpoint(high);
        (low, high) = if is_before(middle) { (middle + 1, high) } else { (low, middle) };
    }
    low
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;

    use layouts::{
        Sharding,
        model::{Declaration, Initial, Split},
    };

    use super::*;

    const ROW: usize = crate::layout::BLOCK_ELEMENTS;

    thread_local! {
        /// Single cuts that this thread has computed.
        pub(crate) static CUTS_MADE: Cell<usize> = const { Cell::new(0) };
    }

    /// A model whose rows are blocks, and whose units are a third experts if it has `dense` shards.
    pub(crate) fn placement(
        sharding: Sharding,
        chunks: u32,
        lanes: usize,
        dense: bool,
    ) -> Placement {
        let sizes = [9000, 700, 700, 700, 700, 700, 700, 5000];
        let outer = if dense { Split::Copied } else { Split::Rows };
        let declare = |(unit, size): (usize, usize)| {
            [(0, outer), (1, Split::Rows), (2, outer)].map(|(place, split)| {
                Declaration::new(&format!("p{unit}.{place}"), &[size, ROW], split, Initial::Zeros)
            })
        };
        let all = sizes.into_iter().enumerate().flat_map(declare);
        let layout = Layout::in_lanes(all, lanes).expect("distinct names");
        let units = layout.lane(0).chunks(3).map(|of| of[0].offset..of[2].range().end).collect();
        let enough = if sharding.cuts_gradients() { 0 } else { 3750 * ROW };
        let placement = Placement::new(Arc::new(layout), units, enough, (chunks, Deal::default()));
        if dense { placement.with_dense_shards() } else { placement }
    }

    /// The shards of every layout are the whole, once.
    #[track_caller]
    fn check(sharding: Sharding, chunks: u32, stages: u32, cuts: u32, lanes: u32) {
        let placement = placement(sharding, chunks, lanes as usize, false);
        let of = stages * cuts * lanes;
        assert!(placement.divides(of, stages) && !placement.divides(of + 1, of + 2));
        let mut ranges: Vec<_> = (0..of)
            .flat_map(|index| placement.portion(Shard { index, of, stages }).ranges().to_vec())
            .filter(|range| !range.is_empty())
            .collect();
        ranges.sort_by_key(|range| range.start);
        assert_eq!(ranges.first().map(|range| range.start), Some(0));
        assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].start), "{ranges:?}");
        assert_eq!(ranges.last().map(|range| range.end), Some(placement.layout.elements()));
        for index in 0..of {
            let portion = placement.portion(Shard { index, of, stages });
            for range in portion.ranges() {
                assert!(placement.layout.blocks_of(range).len() <= range.len());
            }
            let thirds = (0..3).map(|cut| placement.cut(&portion, cut, 3).len()).sum::<usize>();
            assert_eq!(thirds, portion.len());
        }
    }

    #[test]
    fn the_shards_of_every_mesh_are_the_whole_once() {
        let all = [Sharding::Replicated, Sharding::Zero1, Sharding::Zero2, Sharding::Zero3];
        for sharding in all {
            for (stages, chunks) in [(1, 1), (1, 2), (2, 1), (2, 2), (3, 2), (4, 1), (6, 1)] {
                for (cuts, lanes) in [(1, 1), (2, 1), (3, 1), (7, 1), (1, 2), (3, 2)] {
                    check(sharding, chunks, stages, cuts, lanes);
                }
            }
        }
    }

    #[test]
    fn all_ranks_share_the_dense_parameters_evenly() {
        let placement = placement(Sharding::Zero3, 1, 4, true);
        let parameters = placement.layout.parameter_count();
        for of in [4, 12, 20] {
            let mut rest = placement.portion(Shard::WHOLE);
            for shard in (0..of).map(|index| Shard { index, of, stages: 1 }) {
                let portion = placement.portion(shard);
                // Each of 24 buckets may be off by a block in each of its two cuts.
                assert!(portion.len().abs_diff(parameters / of as usize) <= 48 * ROW);
                assert!(portion.slices(&placement.layout).all(|(param, _)| !param.is_copy()));
                for part in [portion, Portion::new(placement.vacant(shard))] {
                    assert_eq!(part.without(&rest).len(), 0);
                    rest = rest.without(&part);
                }
            }
            assert_eq!(rest.len(), 0);
        }
    }

    #[test]
    fn neighbouring_units_share_a_bucket_until_it_is_large_enough() {
        let buckets = |sharding| {
            let buckets = placement(sharding, 1, 1, false).buckets(Shard::WHOLE);
            buckets.iter().map(|bucket| bucket.len() / (30 * ROW)).collect::<Vec<_>>()
        };
        assert_eq!(buckets(Sharding::Zero1), [900, 140, 140, 140, 500]);
        assert_eq!(buckets(Sharding::Zero2), [900, 70, 70, 70, 70, 70, 70, 500]);
    }

    #[test]
    fn portions_intersect_and_subtract() {
        let (portion, other) =
            (Portion::new([10..20, 30..30, 40..45]), Portion::new([12..15, 15..42]));
        assert_eq!(portion.len(), 15);
        assert_eq!(portion.intersection(&other).ranges(), [12..15, 15..20, 40..42]);
        assert_eq!(portion.without(&other).ranges(), [10..12, 42..45]);
        assert_eq!(portion.without(&Portion::default()).ranges(), [10..20, 40..45]);
        assert_eq!(portion.without(&portion).len(), 0);
    }
}
