//! Host buffers from `malloc`. libtorch's `posix_memalign` cannot reuse a hole of equal size.

use std::ffi::c_char;

use tch::{Kind, Tensor};
use torch_sys::C_tensor;

use super::gradient::tensors;
use crate::model::Error;

const HUGE_PAGE: usize = 2 << 20;

unsafe extern "C" {
    fn elastic_host_buffer(bytes: i64, out: *mut *mut C_tensor) -> *mut c_char;
}

/// An uninitialized 1-D tensor in host memory, aligned to 64 bytes.
pub(crate) fn host_buffer(length: usize, kind: Kind) -> Result<Tensor, Error> {
    let bytes = (length * kind.elt_size_in_bytes()) as i64;
    // SAFETY: it writes one tensor to `out` or returns an error message, as `tensors` requires.
    let [tensor] = unsafe { tensors(|out| elastic_host_buffer(bytes, out)) }?;
    // With small pages, the first write to a new shard takes longer than its transfer.
    let lead = tensor.data_ptr().addr().wrapping_neg() % HUGE_PAGE; // Bytes to the next huge page.
    let paged = (bytes as usize).saturating_sub(lead) / HUGE_PAGE * HUGE_PAGE;
    if paged > 0 {
        // SAFETY: the range is within the buffer, and the advice changes no content.
        unsafe { libc::madvise(tensor.data_ptr().byte_add(lead), paged, libc::MADV_HUGEPAGE) };
    }
    Ok(tensor.f_view_dtype(kind)?)
}
