//! Sums the gradients of a rank's micro-batches on its device, for both trainers.

use std::ops::Range;

use job_types::tree::Counter;
use transport::collective::Reduction;

use crate::{Buffer, Result, Rows, buffer::cast};

/// Accumulates the gradients of consecutive micro-batches.
///
/// [`Reduction::Ordered`] adds them along a fixed binary tree over the step's micro-batches
/// (TRAJ-1). It ends with one partial sum for each complete subtree of its range, so it holds a
/// logarithmic number of buffers. [`Reduction::Fast`] keeps one running sum.
#[derive(Debug)]
pub struct Accumulator<B: Buffer> {
    remaining: Range<u32>,
    buffer: BufferSpec<B::Device>,
    kind: B::Kind,
    reduction: Reduction,
    /// The stack of partial sums. It merges sibling subtrees, as a binary counter carries.
    counter: Counter<B>,
    open: Option<Open<B>>,
}

/// How to allocate a gradient buffer.
#[derive(Clone, Copy, Debug)]
pub struct BufferSpec<D> {
    /// The number of elements.
    pub length: usize,
    /// The device to allocate on.
    pub device: D,
    /// Whether the buffer has padding, which no gradient overwrites and so must start at zero.
    pub padded: bool,
}

/// The partial sum that the current micro-batch goes into. It starts at micro-batch `first`.
#[derive(Debug)]
struct Open<B> {
    first: u32,
    sum: B,
}

impl<D> BufferSpec<D> {
    /// Describes a buffer without allocating it.
    pub fn new(length: usize, device: D, padded: bool) -> Self {
        Self { length, device, padded }
    }

    fn allocate<B: Buffer<Device = D>>(self, kind: B::Kind) -> Result<B> {
        let buffer = B::empty(self.length, kind, self.device)?;
        if self.padded { buffer.zeroed() } else { Ok(buffer) }
    }
}

impl<B: Buffer> Accumulator<B> {
    /// Creates an accumulator for the micro-batches `range` of the step's `0..total`.
    pub fn new(
        range: Range<u32>,
        total: u32,
        buffer: BufferSpec<B::Device>,
        reduction: Reduction,
    ) -> Self {
        assert!(range.start <= range.end && range.end <= total, "{range:?} is within 0..{total}");
        let counter = Counter::new(total);
        Self { remaining: range, buffer, kind: B::F32, reduction, counter, open: None }
    }

    /// Keeps the gradient in dtype `kind`. Only for a range of at most one micro-batch.
    pub fn in_kind(self, kind: B::Kind) -> Self {
        assert!(self.remaining.len() <= 1, "sums are in float32");
        Self { kind, ..self }
    }

    /// Keeps its sums in this dtype instead of float32. Every addition then rounds to it.
    pub fn summing_in(self, kind: B::Kind) -> Self {
        Self { kind, ..self }
    }

    /// The dtype of its sums.
    pub fn kind(&self) -> B::Kind {
        self.kind
    }

    /// How the buffers of the sums are allocated.
    pub fn buffer(&self) -> BufferSpec<B::Device> {
        self.buffer
    }

    /// The number of micro-batches in the step, over all ranks.
    pub fn total(&self) -> u32 {
        self.counter.total()
    }

    /// The current micro-batch; `None` after the last.
    pub fn due(&self) -> Option<u32> {
        self.remaining.clone().next()
    }

    /// Accumulates a `part` of the current gradient at offset `at`. Put each element only once.
    pub fn put(&mut self, at: usize, part: &B) -> Result<()> {
        let open = self.take_open(1)?;
        let open = self.open.insert(open);
        let mut sum = open.sum.slice(at..at + part.len())?;
        // A first gradient is copied, because 0 + −0 would be +0.
        let adds = open.first != self.remaining.start;
        if adds && self.kind != B::F32 && part.kind() != self.kind {
            // TRAJ-1: a gradient is rounded whether it starts a sum or joins one.
            return sum.accumulate(&cast(part, self.kind)?, adds);
        }
        sum.accumulate(part, adds)
    }

    /// Takes the current micro-batch's whole gradient, without a copy if it starts a sum.
    pub fn push_whole(&mut self, gradient: B) -> Result<()> {
        let first = self.remaining.start;
        if gradient.kind() == self.kind && (self.counter.held().is_empty() || !self.joins_last(1)) {
            return self.push(Open { first, sum: gradient }, 1);
        }
        self.put(0, &gradient)?;
        self.close()
    }

    /// Moves on to the next micro-batch.
    pub fn close(&mut self) -> Result<()> {
        let open = self.take_open(1)?;
        self.push(open, 1)
    }

    /// Skips ahead to the subtree `node` and accumulates it. Each row is the sum of an equal number
    /// of the subtree's micro-batches. A GPU adds the rows in one kernel.
    pub fn extend(&mut self, node: Range<u32>, rows: &Rows<B>) -> Result<()> {
        let Range { start, end } = self.remaining;
        assert!(start <= node.start && node.end <= end, "{node:?} is within {start}..{end}");
        self.remaining.start = node.start;
        let (count, leaves) = (rows.iter().len() as u32, node.len() as u32);
        if let Some(sum_into) = B::fused_sum(rows)? {
            let mut open = self.take_open(leaves)?;
            sum_into(&mut open.sum, /* adds */ open.first != node.start)?;
            return self.push(open, leaves);
        }
        rows.iter().try_for_each(|row| {
            let mut open = self.take_open(leaves / count)?;
            let adds = open.first != self.remaining.start;
            open.sum.accumulate(&row?, adds)?;
            self.push(open, leaves / count)
        })
    }

    /// Stores a partial sum, merges complete subtrees, and advances by `count` micro-batches.
    fn push(&mut self, Open { first, sum }: Open<B>, count: u32) -> Result<()> {
        self.remaining.start += count;
        let mut failure = None;
        self.counter.push(first..self.remaining.start, sum, |mut left, right| {
            failure = failure.take().or(left.accumulate(&right, /* adds */ true).err());
            left
        });
        failure.map_or(Ok(()), Err)
    }

    /// The partial sums, in micro-batch order.
    pub fn partials(&self) -> impl Iterator<Item = &B> {
        self.counter.held().iter().map(|(_, sum)| sum)
    }

    /// [`Self::partials`], by value.
    pub fn into_partials(mut self) -> Vec<B> {
        self.counter.drain().map(|(_, sum)| sum).collect()
    }

    /// The only partial sum, or zeros if there was no micro-batch.
    pub fn into_sum(mut self) -> Result<B> {
        assert!(self.due().is_none() && self.counter.held().len() <= 1, "one complete sum");
        match self.counter.pop() {
            Some((_, sum)) => Ok(sum),
            None => self.buffer.allocate::<B>(self.kind)?.zeroed(),
        }
    }

    /// Whether the next `count` micro-batches join the last partial sum instead of starting one.
    fn joins_last(&self, count: u32) -> bool {
        let current = self.remaining.start;
        self.reduction == Reduction::Fast || self.counter.joins(&(current..current + count))
    }

    /// Removes or allocates the partial sum that the next `count` micro-batches go into.
    fn take_open(&mut self, count: u32) -> Result<Open<B>> {
        if let Some(open) = self.open.take() {
            return Ok(open);
        }
        assert!(self.due().is_some(), "every micro-batch is already accumulated");
        let current = self.remaining.start;
        Ok(match self.joins_last(count).then(|| self.counter.pop()).flatten() {
            Some((left, sum)) => Open { first: left.start, sum },
            None => Open { first: current, sum: self.buffer.allocate(self.kind)? },
        })
    }
}
