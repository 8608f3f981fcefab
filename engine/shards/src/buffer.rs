//! The tensor interface of this crate. The built-in engine and the Python package implement it.

use std::{fmt::Debug, ops::Range, sync::Arc};

use transport::collective::{self, View, ViewMut};

use crate::{Kernels, Result};

/// A contiguous 1-D tensor on the host or on a GPU, outside any autograd graph.
///
/// [`Self::slice`] shares memory, as a tensor view does. Callers never write through one handle
/// while they borrow the same elements from another, or while a collective uses them. On a GPU,
/// every operation is queued on the default stream.
pub trait Buffer: Debug + Send + Sized + 'static {
    /// Identifies the host or a GPU.
    type Device: Copy + Debug + Eq + Send + Sync + 'static;
    /// A dtype.
    type Kind: Copy + Debug + Eq + Send + 'static;

    /// The host.
    const HOST: Self::Device;
    /// float32.
    const F32: Self::Kind;
    /// float64.
    const F64: Self::Kind;

    /// Uninitialized memory.
    fn empty(length: usize, kind: Self::Kind, device: Self::Device) -> Result<Self>;

    /// Uninitialized float32 memory for a range of the layout.
    fn for_range(range: &Range<usize>, device: Self::Device) -> Result<Self> {
        Self::empty(range.len(), Self::F32, device)
    }

    /// A copy of `parts`, end to end. They are on `device`.
    fn concat(parts: &[Self], kind: Self::Kind, device: Self::Device) -> Result<Self>;

    /// The kernels of a GPU; `None` for the host.
    fn kernels(device: Self::Device) -> Result<Option<Arc<Kernels>>>;

    /// Returns what the allocators of the host and of `device` have cached to the system.
    fn release_cached_memory(device: Self::Device) -> Result<()>;

    /// For each part, the wrapping sum of its bit patterns. Any single damaged element changes it.
    /// It waits for the device.
    fn word_sums(parts: &[Self]) -> Result<Vec<i64>>;

    /// Number of elements.
    fn len(&self) -> usize;

    /// Whether it has no elements.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The dtype.
    fn kind(&self) -> Self::Kind;

    /// The device that holds the elements.
    fn device(&self) -> Self::Device;

    /// Some elements, without a copy.
    fn slice(&self, range: Range<usize>) -> Result<Self>;

    /// Sets all elements to zero.
    fn zeroed(self) -> Result<Self>;

    /// Copies and casts. A copy between host and GPU blocks.
    fn copy_from(&mut self, other: &Self) -> Result<()>;

    /// Adds `other` with one rounding for each element if `adds`, and otherwise copies it. It may
    /// have a narrower dtype.
    fn accumulate(&mut self, other: &Self, adds: bool) -> Result<()>;

    /// The sums of elements 0 and 1, 2 and 3, and so on.
    fn pair_sums(&self) -> Result<Self>;

    /// Borrows the elements as the input of a collective.
    fn view(&self) -> Result<View<'_>, collective::Error>;

    /// Borrows the elements as the output of a collective.
    fn view_mut(&mut self) -> Result<ViewMut<'_>, collective::Error>;

    /// A kernel that sums `rows` in tree order, if there is one. It acts like [`Self::accumulate`].
    fn fused_sum(_rows: &Rows<Self>) -> Result<Option<impl FnOnce(&mut Self, bool) -> Result<()>>> {
        Ok(None::<fn(&mut Self, bool) -> Result<()>>)
    }

    /// Overwrites all elements with bytes from the host.
    fn upload(&mut self, bytes: &[u8]) -> Result<()> {
        if self.device() == Self::HOST {
            self.view_mut()?.host()?.copy_from_slice(bytes);
            return Ok(());
        }
        let mut staged = Self::empty(self.len(), self.kind(), Self::HOST)?;
        staged.upload(bytes)?;
        self.copy_from(&staged)
    }

    /// The same elements on `device`, copied only if they are elsewhere.
    fn to_device(&self, device: Self::Device) -> Result<Self> {
        if self.device() == device {
            return self.slice(0..self.len());
        }
        let mut copy = Self::empty(self.len(), self.kind(), device)?;
        copy.copy_from(self).map(|()| copy)
    }

    /// How many elements to move at a time: few enough for a CPU's cache, many for a GPU launch.
    fn piece_len(device: Self::Device) -> usize {
        if device == Self::HOST { 1 << 20 } else { 16 << 20 }
    }

    /// Consecutive slices of at most [`Self::piece_len`] elements.
    fn pieces(&self) -> Result<Vec<Self>> {
        let max_len = Self::piece_len(self.device());
        let piece = |start| self.slice(start..self.len().min(start + max_len));
        (0..self.len()).step_by(max_len).map(piece).collect()
    }
}

/// Equally spaced rows of a matrix.
#[derive(Debug)]
pub struct Rows<'a, B> {
    /// The whole matrix, in C order.
    pub matrix: &'a B,
    /// The matrix's numbers of rows and columns.
    pub shape: [usize; 2],
    /// The range that rows are selected from.
    pub rows: Range<usize>,
    /// The stride between selected rows.
    pub step: usize,
}

impl<B: Buffer> Rows<'_, B> {
    /// The rows, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Result<B>> {
        let [count, length] = self.shape;
        let rows = (self.rows.start..self.rows.end.min(count)).step_by(self.step);
        rows.map(move |row| self.matrix.slice(row * length..(row + 1) * length))
    }
}

/// Casts a finished sum to float32, unless it already has that dtype.
pub fn widen<B: Buffer>(sum: B) -> Result<B> {
    if sum.kind() == B::F32 { Ok(sum) } else { cast(&sum, B::F32) }
}

pub(crate) fn cast<B: Buffer>(values: &B, kind: B::Kind) -> Result<B> {
    let mut copy = B::empty(values.len(), kind, values.device())?;
    copy.accumulate(values, /* adds */ false).map(|()| copy)
}
