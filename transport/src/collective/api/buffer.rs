//! Elements that own their memory, for programs that have no framework to take it from.

use std::fmt;

use crate::collective::{Dtype, Element, Error, View, ViewMut, nccl::DeviceBuffer};

/// Cache lines and vector registers, and what libtorch's kernels like.
const ALIGNMENT: usize = 64;

/// Elements in host memory, or on a GPU ([`Gpu::zeros`](crate::collective::Gpu::zeros)).
pub struct Buffer {
    dtype: Dtype,
    memory: Memory,
}

enum Memory {
    Host(Ordinary),
    Cuda(DeviceBuffer),
}

impl Buffer {
    /// Zeros in host memory, aligned to 64 bytes.
    #[must_use]
    pub fn ordinary(dtype: Dtype, elements: usize) -> Self {
        let bytes = elements * dtype.size();
        let words = vec![0_u64; (bytes + ALIGNMENT).div_ceil(size_of::<u64>())];
        let start = words.as_ptr().addr().next_multiple_of(ALIGNMENT) - words.as_ptr().addr();
        Self { dtype, memory: Memory::Host(Ordinary { words, start, bytes }) }
    }

    pub(crate) fn on_device(dtype: Dtype, memory: DeviceBuffer) -> Self {
        Self { dtype, memory: Memory::Cuda(memory) }
    }

    /// The elements, to read.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        match &self.memory {
            Memory::Host(memory) => View::on_host(self.dtype, memory.bytes()),
            Memory::Cuda(memory) => View::on_device(self.dtype, memory.view()),
        }
    }

    /// The elements, to write.
    pub fn view_mut(&mut self) -> ViewMut<'_> {
        match &mut self.memory {
            Memory::Host(memory) => ViewMut::on_host(self.dtype, memory.bytes_mut()),
            Memory::Cuda(memory) => ViewMut::on_device(self.dtype, memory.view()),
        }
    }

    /// Copies elements from host memory, wherever this buffer is. On a GPU it comes
    /// after what the framework queued, and waits for it.
    ///
    /// # Errors
    /// [`Error::Refused`] when type or length differ, [`Error::System`] of a GPU.
    pub fn write<T: Element>(&mut self, from: &[T]) -> Result<(), Error> {
        self.check::<T>(from.len())?;
        let from: &[u8] = bytemuck::cast_slice(from);
        match &mut self.memory {
            Memory::Host(memory) => memory.bytes_mut().copy_from_slice(from),
            Memory::Cuda(memory) => memory.write(from)?,
        }
        Ok(())
    }

    /// Copies the elements to host memory, as [`Self::write`] does the other way.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn read<T: Element>(&self, to: &mut [T]) -> Result<(), Error> {
        self.check::<T>(to.len())?;
        let to: &mut [u8] = bytemuck::cast_slice_mut(to);
        match &self.memory {
            Memory::Host(memory) => to.copy_from_slice(memory.bytes()),
            Memory::Cuda(memory) => memory.read(to)?,
        }
        Ok(())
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

impl Ordinary {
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
