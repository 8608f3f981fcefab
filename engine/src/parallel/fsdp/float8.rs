//! The byte layout of an FSDP all-gather that sends matrices in float8, and the other parameters of
//! the bucket in the compute dtype. The model computes directly on the received bytes.

use std::{collections::BTreeMap, ops::Range};

use shards::layout::{Layout, Slice};
use tch::{Kind, Tensor};

use crate::{
    device::{Flat, cuda, fused::Kernels},
    model::Error,
    quantize::float8::{E4M3, quantize},
};

/// Where a bucket's parameters lie in the bytes that are gathered.
pub(super) struct Wire<'a> {
    layout: &'a Layout,
    /// The compute dtype.
    kind: Kind,
    /// The scales of the float8 parameters, by their index in the layout.
    scales: &'a BTreeMap<usize, Tensor>,
    /// The first byte of each parameter of the bucket.
    starts: BTreeMap<usize, usize>,
}

impl<'a> Wire<'a> {
    /// Each parameter is aligned as it is without this all-gather (TRAJ-1): one in float8 as a new
    /// tensor, and any other as in [`Flat::for_range`].
    pub(super) fn new(
        layout: &'a Layout,
        bucket: &Range<usize>,
        kind: Kind,
        scales: &'a BTreeMap<usize, Tensor>,
    ) -> Self {
        let mut wire = Self { layout, kind, scales, starts: BTreeMap::new() };
        let mut end = 0_usize;
        for slice in layout.slices(bucket) {
            let misalignment = match scales.contains_key(&slice.param) {
                true => 0,
                false => slice.elements.start * kind.elt_size_in_bytes() % Flat::ALIGNMENT,
            };
            wire.starts.insert(slice.param, end.next_multiple_of(Flat::ALIGNMENT) + misalignment);
            end = wire.bytes(&slice).end;
        }
        wire
    }

    /// The byte offset at which `range` ends.
    pub(super) fn end(&self, range: &Range<usize>) -> usize {
        self.layout.slices(range).last().map_or(0, |slice| self.bytes(slice).end)
    }

    /// A slice's elements among the bucket's `bytes`. Float8 values are scaled.
    pub(super) fn view(&self, slice: &Slice, bytes: &Flat) -> Result<Flat, Error> {
        Flat::of(&bytes.slice(self.bytes(slice))?.tensor().f_view_dtype(self.kind_of(slice))?)
    }

    /// Packs the master weights of `range` into the bucket's `bytes`. They are rounded to the
    /// compute dtype first, as they are without this all-gather.
    pub(super) fn pack(
        &self,
        range: &Range<usize>,
        master: &Flat,
        bytes: &Flat,
    ) -> Result<(), Error> {
        self.layout.slices(range).iter().try_for_each(|slice| {
            let Range { start, end } = slice.elements;
            let values = master.slice(start - range.start..end - range.start)?;
            let mut packed = self.view(slice, bytes)?;
            let Some(scale) = self.scales.get(&slice.param) else {
                return packed.copy_from(&values);
            };
            let can_fuse =
                |out: &_| self.kind == Kind::BFloat16 && Kernels::packs(out, values.tensor());
            if let Some(kernels) = cuda::fused(packed.tensor(), can_fuse)? {
                return Ok(kernels.pack(packed.tensor(), values.tensor(), scale)?);
            }
            let rounded = values.tensor().f_to_kind(self.kind)?;
            packed.copy_from(&Flat::of(&quantize(&rounded, scale, E4M3)?)?)
        })
    }

    fn kind_of(&self, slice: &Slice) -> Kind {
        if self.scales.contains_key(&slice.param) { E4M3 } else { self.kind }
    }

    fn bytes(&self, slice: &Slice) -> Range<usize> {
        let first = self.layout.params()[slice.param].offset;
        let size = self.kind_of(slice).elt_size_in_bytes();
        let byte = |element| self.starts[&slice.param] + (element - first) * size;
        byte(slice.elements.start)..byte(slice.elements.end)
    }
}
