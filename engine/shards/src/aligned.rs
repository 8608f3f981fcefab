//! Memory for flat buffers, aligned so that every parameter in them is.

use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// f32 elements in 64 bytes.
pub(crate) const LINE: usize = 16;

/// f32 values that start at a 64-byte boundary, zero at first. Their memory comes as they are
/// written, and goes back to the system with the buffer.
///
/// The memory never moves while the buffer lives, not even when the buffer
/// itself is moved, so that tensors may view it.
#[derive(Debug)]
pub struct AlignedBuffer {
    start: NonNull<f32>,
    length: usize,
}

// SAFETY: the mapping is owned by this value alone, like a `Vec`'s memory.
unsafe impl Send for AlignedBuffer {}
// SAFETY: shared access only reads.
unsafe impl Sync for AlignedBuffer {}

impl AlignedBuffer {
    /// `length` zeros.
    ///
    /// # Panics
    /// When there is no address space left.
    #[must_use]
    pub fn zeroed(length: usize) -> Self {
        // PANIC: as of a `Vec`.
        Self::map(length).expect("address space for a buffer")
    }

    /// `length` zeros from a page boundary on, of which none takes memory yet.
    ///
    /// # Errors
    /// When there is no address space left.
    fn map(length: usize) -> std::io::Result<Self> {
        // SAFETY: takes a constant and returns a number.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(4096) as usize;
        let bytes = length * size_of::<f32>();
        if bytes == 0 {
            // PANIC: no null.
            let nowhere = NonNull::new(std::ptr::without_provenance_mut(page)).expect("a page");
            return Ok(Self { start: nowhere, length });
        }
        // SAFETY: a new private mapping at an address that the kernel chooses.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                bytes,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
                -1,
                0,
            )
        };
        if address == libc::MAP_FAILED {
            return Err(std::io::Error::last_os_error());
        }
        let start = NonNull::new(address.cast()).ok_or_else(std::io::Error::last_os_error)?;
        Ok(Self { start, length })
    }
}

impl Default for AlignedBuffer {
    /// An empty one.
    fn default() -> Self {
        Self::zeroed(0)
    }
}

impl Deref for AlignedBuffer {
    type Target = [f32];
    fn deref(&self) -> &[f32] {
        // SAFETY: mapped, zeroed and as long as said; nowhere only when empty.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.length) }
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [f32] {
        // SAFETY: as above, and borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.length) }
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if self.length > 0 {
            // SAFETY: the mapping that `map` made, which nobody uses any more.
            unsafe { libc::munmap(self.start.as_ptr().cast(), self.length * size_of::<f32>()) };
        }
    }
}

impl Clone for AlignedBuffer {
    fn clone(&self) -> Self {
        let mut copy = Self::zeroed(self.len());
        copy.copy_from_slice(self);
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_wherever_they_land() {
        for length in 0..70 {
            let mut buffer = AlignedBuffer::zeroed(length);
            assert_eq!((buffer.len(), buffer.as_ptr() as usize % 64), (length, 0));
            buffer.fill(1.5);
            let copy = buffer.clone();
            assert_eq!((&*copy, copy.as_ptr() as usize % 64), (&*buffer, 0));
        }
    }
}
