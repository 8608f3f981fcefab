//! [`Flat`], the 1-D libtorch tensor that holds the engine's weights, gradients and moments.

use std::ops::Range;

use tch::{Device, Kind, Tensor};
use transport::collective::{self, View, ViewMut};

use super::{cuda, fused::Kernels};
use crate::{ffi, model::Error};

/// Elements that cross between host and GPU at a time, which bounds pinned memory.
const STAGING_ELEMENTS: usize = 16 << 20;

/// A contiguous 1-D tensor outside any autograd graph.
///
/// [`Self::slice`] shares memory, as a tensor view does. Callers never write through one handle
/// while they borrow the same elements from another, or while a collective uses them.
#[derive(Debug)]
pub(crate) struct Flat(Tensor);

impl Flat {
    /// cuBLASLt chooses kernels by the alignment of their operands, up to this many bytes.
    pub(crate) const ALIGNMENT: usize = 256;

    /// Uninitialized memory.
    pub(crate) fn empty(length: usize, kind: Kind, device: Device) -> Result<Self, Error> {
        if device == Device::Cpu && length > 0 {
            return ffi::host_buffer(length, kind).map(Self);
        }
        Ok(Self(Tensor::f_empty([length as i64], (kind, device))?))
    }

    /// Uninitialized memory for a range of the layout. Each element is aligned as it would be in
    /// a buffer of the whole layout, so no matmul depends on the bucketing (TRAJ-1).
    pub(crate) fn for_range(
        range: &Range<usize>,
        kind: Kind,
        device: Device,
    ) -> Result<Self, Error> {
        let lead = range.start % (Self::ALIGNMENT / kind.elt_size_in_bytes());
        Self::empty(lead + range.len(), kind, device)?.slice(lead..lead + range.len())
    }

    /// The elements of a tensor, without a copy if it is contiguous.
    pub(crate) fn of(tensor: &Tensor) -> Result<Self, Error> {
        Ok(Self(tensor.f_detach()?.f_contiguous()?.f_view([-1])?))
    }

    /// A copy of `parts`, end to end.
    pub(crate) fn concat(parts: &[Self], kind: Kind, device: Device) -> Result<Self, Error> {
        if parts.is_empty() {
            return Self::empty(0, kind, device);
        }
        let tensors: Vec<_> = parts.iter().map(Self::tensor).collect();
        Ok(Self(Tensor::f_cat(&tensors, 0)?.f_to_kind(kind)?))
    }

    pub(crate) fn filled(mut self, value: f64) -> Result<Self, Error> {
        Ok(Self(self.0.f_fill_(value)?))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.numel()
    }

    pub(crate) fn kind(&self) -> Kind {
        self.0.kind()
    }

    pub(crate) fn device(&self) -> Device {
        self.0.device()
    }

    pub(crate) fn address(&self) -> u64 {
        self.0.data_ptr() as u64
    }

    pub(crate) fn tensor(&self) -> &Tensor {
        &self.0
    }

    /// The same memory as a tensor of `shape` that is not a view for autograd.
    pub(crate) fn shaped(&self, shape: &[usize]) -> Result<Tensor, Error> {
        let shape: Vec<i64> = shape.iter().map(|&size| size as i64).collect();
        Ok(self.0.f_view(&*shape)?.f_detach()?)
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Result<Self, Error> {
        Ok(Self(self.0.f_narrow(0, range.start as i64, range.len() as i64)?))
    }

    /// Consecutive slices, as long as each of `like`.
    pub(crate) fn split_like(&self, like: &[Self]) -> Result<Vec<Self>, Error> {
        let ranges = shards::reduce_scatter::slots(like.iter().map(Self::len));
        ranges.into_iter().map(|range| self.slice(range)).collect()
    }

    /// The sum of the elements' bit patterns, as one int64 on the device. Any one damaged element
    /// changes it.
    pub(crate) fn word_sum(&self) -> Result<Self, Error> {
        if (self.device(), self.kind()) == (Device::Cpu, Kind::Float) {
            // libtorch would make an int64 copy first.
            let words =
                self.values::<f32>().iter().map(|value| i64::from(value.to_bits().cast_signed()));
            return Self::of(&Tensor::f_from_slice(&[words.fold(0, i64::wrapping_add)])?);
        }
        let word = if self.kind().elt_size_in_bytes() == 2 { Kind::Int16 } else { Kind::Int };
        Self::of(&self.0.f_view_dtype(word)?.f_sum(Kind::Int64)?)
    }

    /// Adds `other`, which may have a narrower dtype, with one rounding for each element.
    pub(crate) fn add(&mut self, other: &Self) -> Result<(), Error> {
        _ = self.0.f_add_(&other.0)?;
        Ok(())
    }

    /// [`Self::add`] if `adds`, otherwise [`Self::copy_from`], for gradients. libtorch does not
    /// vectorize these on a GPU when the dtypes differ.
    pub(crate) fn accumulate(&mut self, other: &Self, adds: bool) -> Result<(), Error> {
        let row = other.0.f_unsqueeze(0)?;
        let suits = |row: &_| other.kind() != self.kind() && Kernels::sums_into(&self.0, row);
        match cuda::fused(&row, suits)? {
            Some(kernels) => Ok(kernels.sum_tree(&self.0, &row, adds)?),
            None if adds => self.add(other),
            None => self.copy_from(other),
        }
    }

    /// Copies and casts. A copy between host and GPU goes through pinned memory and blocks.
    pub(crate) fn copy_from(&mut self, other: &Self) -> Result<(), Error> {
        assert_eq!(self.len(), other.len(), "a copy does not broadcast");
        if self.device() == other.device() {
            return Ok(self.0.f_copy_(&other.0)?);
        }
        for start in (0..self.len()).step_by(STAGING_ELEMENTS) {
            let range = start..self.len().min(start + STAGING_ELEMENTS);
            let mut staged = ffi::cuda::pinned(range.len(), self.kind())?;
            staged.f_copy_(&other.slice(range.clone())?.0)?;
            self.slice(range)?.0.f_copy_(&staged)?;
        }
        Ok(())
    }

    /// The same elements on `device`, copied only if they are elsewhere.
    pub(crate) fn to_device(&self, device: Device) -> Result<Self, Error> {
        if self.device() == device {
            return Ok(Self(self.0.shallow_clone()));
        }
        let mut copy = Self::empty(self.len(), self.kind(), device)?;
        copy.copy_from(self)?;
        Ok(copy)
    }

    /// Overwrites the elements with what `write` puts into a host buffer of the same length.
    pub(crate) fn write_on_host<E: From<Error>>(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.device() == Device::Cpu {
            return write(self);
        }
        let mut staged = Self(ffi::cuda::pinned(self.len(), self.kind())?);
        write(&mut staged)?;
        Ok(self.0.f_copy_(&staged.0).map_err(Error::from)?)
    }

    /// The elements of a host buffer.
    pub(crate) fn values<T: ffi::Value>(&self) -> &[T] {
        ffi::values(&self.0)
    }

    pub(crate) fn values_mut<T: ffi::Value>(&mut self) -> &mut [T] {
        ffi::values_mut(&mut self.0)
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        ffi::bytes_mut(&mut self.0)
    }

    /// The input of a collective.
    pub(crate) fn view(&self) -> Result<View<'_>, collective::Error> {
        ffi::view(&self.0)
    }

    /// The output of a collective.
    pub(crate) fn view_mut(&mut self) -> Result<ViewMut<'_>, collective::Error> {
        ffi::view_mut(&mut self.0)
    }
}
