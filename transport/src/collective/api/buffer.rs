//! Memory that a communicator hands out.

use std::fmt;

use crate::collective::{Cuda, Dtype, Element, Error, View, ViewMut};

/// Cache lines and vector registers, and what libtorch's kernels like.
const ALIGNMENT: usize = 64;

/// Elements in memory from which the operations of the communicator that made
/// it copy nothing, where its backend has such memory. Zeros at first, aligned
/// to 64 bytes at least. It belongs to its generation (ME-1): after an error its
/// content is undefined, and the next generation allocates anew.
pub struct Buffer {
    dtype: Dtype,
    memory: Box<dyn Memory>,
}

/// Bytes to write.
pub(crate) enum Place<'a> {
    Host(&'a mut [u8]),
    Cuda(Cuda<'a>),
}

/// Where a [`Buffer`]'s bytes are.
pub(crate) trait Memory: Send {
    /// In host memory; none for memory of a device.
    fn bytes(&self) -> &[u8];
    fn bytes_mut(&mut self) -> &mut [u8];

    /// On a device.
    fn cuda(&self) -> Option<Cuda<'_>> {
        None
    }

    /// Wherever it is, to write.
    fn place(&mut self) -> Place<'_> {
        Place::Host(self.bytes_mut())
    }

    /// Copies from host memory, of the same length.
    fn write(&mut self, from: &[u8]) -> Result<(), Error> {
        self.bytes_mut().copy_from_slice(from);
        Ok(())
    }

    /// Copies to host memory, of the same length.
    fn read(&self, to: &mut [u8]) -> Result<(), Error> {
        to.copy_from_slice(self.bytes());
        Ok(())
    }
}

impl Buffer {
    /// Ordinary memory of this process.
    #[must_use]
    pub fn ordinary(dtype: Dtype, elements: usize) -> Self {
        let bytes = elements * dtype.size();
        let words = vec![0_u64; (bytes + ALIGNMENT).div_ceil(size_of::<u64>())];
        let start = words.as_ptr().addr().next_multiple_of(ALIGNMENT) - words.as_ptr().addr();
        Self::new(dtype, Ordinary { words, start, bytes })
    }

    pub(crate) fn new(dtype: Dtype, memory: impl Memory + 'static) -> Self {
        Self { dtype, memory: Box::new(memory) }
    }

    /// The elements, to read.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        if let Some(cuda) = self.memory.cuda() {
            return View::on_device(self.dtype, cuda);
        }
        // Every kind of memory is aligned and a whole number of elements.
        match self.dtype {
            Dtype::F32 => View::of::<f32>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::Bf16 => View::of::<half::bf16>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::F16 => View::of::<half::f16>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::F64 => View::of::<f64>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::I64 => View::of::<i64>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::I32 => View::of::<i32>(bytemuck::cast_slice(self.memory.bytes())),
            Dtype::U8 => View::of(self.memory.bytes()),
        }
    }

    /// The elements, to write.
    pub fn view_mut(&mut self) -> ViewMut<'_> {
        let bytes = match self.memory.place() {
            Place::Host(bytes) => bytes,
            Place::Cuda(cuda) => return ViewMut::on_device(self.dtype, cuda),
        };
        match self.dtype {
            Dtype::F32 => ViewMut::of::<f32>(bytemuck::cast_slice_mut(bytes)),
            Dtype::Bf16 => ViewMut::of::<half::bf16>(bytemuck::cast_slice_mut(bytes)),
            Dtype::F16 => ViewMut::of::<half::f16>(bytemuck::cast_slice_mut(bytes)),
            Dtype::F64 => ViewMut::of::<f64>(bytemuck::cast_slice_mut(bytes)),
            Dtype::I64 => ViewMut::of::<i64>(bytemuck::cast_slice_mut(bytes)),
            Dtype::I32 => ViewMut::of::<i32>(bytemuck::cast_slice_mut(bytes)),
            Dtype::U8 => ViewMut::of(bytes),
        }
    }

    /// Copies elements from host memory, wherever this buffer is. On a GPU it comes
    /// after what the framework queued, and waits for it.
    ///
    /// # Errors
    /// [`Error::Refused`] when type or length differ, [`Error::System`] of a GPU.
    pub fn write<T: Element>(&mut self, from: &[T]) -> Result<(), Error> {
        self.check::<T>(from.len())?;
        self.memory.write(bytemuck::cast_slice(from))
    }

    /// Copies the elements to host memory, as [`Self::write`] does the other way.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn read<T: Element>(&self, to: &mut [T]) -> Result<(), Error> {
        self.check::<T>(to.len())?;
        self.memory.read(bytemuck::cast_slice_mut(to))
    }

    fn check<T: Element>(&self, length: usize) -> Result<(), Error> {
        let view = self.view();
        if (view.dtype(), view.len()) == (T::DTYPE, length) {
            return Ok(());
        }
        let (has, of) = (view.len(), view.dtype());
        Err(Error::refused(format!("{length} {} for a buffer of {has} {of}", T::DTYPE)))
    }

    /// The elements as a slice.
    ///
    /// # Errors
    /// [`Error::Refused`] when they are of another type, or on a GPU.
    pub fn typed<T: Element>(&self) -> Result<&[T], Error> {
        self.view().typed()
    }

    /// The elements as a slice.
    ///
    /// # Errors
    /// [`Error::Refused`] when they are of another type.
    pub fn typed_mut<T: Element>(&mut self) -> Result<&mut [T], Error> {
        self.view_mut().typed()
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} {})", self.view().len(), self.dtype)
    }
}

/// Words from a multiple of the alignment on: a vector's memory does not move.
struct Ordinary {
    words: Vec<u64>,
    start: usize,
    bytes: usize,
}

impl Memory for Ordinary {
    fn bytes(&self) -> &[u8] {
        &bytemuck::cast_slice(&self.words)[self.start..][..self.bytes]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut bytemuck::cast_slice_mut(&mut self.words)[self.start..][..self.bytes]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_typed_and_zero() {
        for dtype in Dtype::ALL {
            for elements in [0, 1, 63, 1000] {
                let mut buffer = Buffer::ordinary(dtype, elements);
                let view = buffer.view_mut();
                assert_eq!((view.dtype(), view.len()), (dtype, elements));
                let bytes = view.host().unwrap();
                assert!(bytes.as_ptr().addr().is_multiple_of(ALIGNMENT));
                assert!(bytes.iter().all(|byte| *byte == 0));
            }
        }
        let mut buffer = Buffer::ordinary(Dtype::F32, 1);
        assert!(buffer.typed::<f64>().is_err());
        assert!(buffer.write(&[1.0_f32, 2.0]).is_err() && buffer.write(&[1.0_f64]).is_err());
        buffer.write(&[7.0_f32]).unwrap();
        let mut read = [0.0_f32];
        buffer.read(&mut read).unwrap();
        assert_eq!(read, [7.0]);
    }
}
