//! The GPU buffers of a [`Counter`], a running sum in tree order. A *leaf* is one addend, and the
//! *levels* are a stack of float32 partial sums, which merge like the carries of a binary counter.

use std::ops::Range;

use super::{ffi::Stream, gpu::Context, launch::Launch, memory::Allocation, ordered::exchange};
use crate::collective::{Counter, Cuda, Dtype, Error, View, ViewMut};

#[derive(Debug)]
pub(crate) struct Sums {
    context: Context,
    levels: Vec<Allocation>,
}

impl Sums {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), levels: Vec::new() }
    }

    pub(crate) fn reserve(&mut self, levels: usize, length: usize) -> Result<(), Error> {
        while self.levels.len() < levels {
            self.levels.push(Allocation::new(&self.context, length * size_of::<f32>())?);
        }
        Ok(())
    }

    /// Adds a leaf and these levels into `levels.start`, on the compute stream.
    pub(crate) fn push(&self, levels: Range<usize>, leaf: View) -> Result<(), Error> {
        self.add(&self.context.compute, levels, 0, self.gpu_memory(leaf)?)
    }

    /// Copies the sum of all leaves, on the compute stream.
    pub(crate) fn finish(&self, out: ViewMut) -> Result<(), Error> {
        self.context.compute.copy(self.gpu_memory(out.as_view())?, self.levels[0].view())
    }

    fn gpu_memory<'a>(&self, view: View<'a>) -> Result<Cuda<'a>, Error> {
        if view.dtype() != Dtype::F32 {
            return Err(Error::refused(format!("a counter takes f32, not {}", view.dtype())));
        }
        self.context.device.enter()?;
        self.context.place(view)
    }

    /// Like [`Self::push`] on any stream, for the part of a leaf that begins at byte `start`.
    fn add(
        &self,
        stream: &Stream,
        levels: Range<usize>,
        start: usize,
        leaf: Cuda,
    ) -> Result<(), Error> {
        let level = |level: usize| self.levels[level].view().slice(start..start + leaf.bytes);
        if levels.is_empty() {
            return stream.copy(level(levels.start), leaf);
        }
        let mut right = leaf;
        for left in levels.rev().map(level) {
            self.context.kernels.add(stream, left, left, right)?;
            right = left;
        }
        Ok(())
    }
}

/// Reduce-scatters one leaf from each of the first `leaves` ranks into `sum`. Splits are in bytes.
pub(super) fn reduce_wave(
    launch: &mut Launch<'_>,
    leaves: usize,
    dtype: Dtype,
    leaf: Option<Cuda>,
    splits: &[Range<usize>],
    sum: &mut Counter,
) -> Result<(), Error> {
    sum.begin(leaves as u32)?;
    let (next, total) = (sum.next(), sum.total());
    let sums = sum.device().ok_or_else(|| Error::refused("the counter is in host memory"))?;
    let counts: Vec<_> = (0..splits.len()).map(|rank| usize::from(rank < leaves)).collect();
    let f32_ratio = size_of::<f32>() / dtype.size();
    // The spare rows together hold one leaf as f32.
    let own = leaf.as_slice();
    exchange(launch, own, &counts, splits, f32_ratio, |stream, range, inputs, scratch| {
        for (number, mut leaf) in (next..).zip(inputs.iter().copied()) {
            if dtype == Dtype::Bf16 {
                let wide = scratch.row(leaves, leaf.bytes * f32_ratio);
                sums.context.kernels.widen(stream, wide, leaf)?;
                leaf = wide;
            }
            sums.add(stream, Counter::merges(number, total), range.start * f32_ratio, leaf)?;
        }
        Ok(())
    })?;
    sum.end(leaves as u32);
    Ok(())
}
