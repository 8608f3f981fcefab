//! Host buffers that reuse each other's memory; `heap.cpp` says why libtorch's do not.

use std::ffi::c_char;

use tch::{Kind, Tensor};
use torch_sys::C_tensor;

use super::gradient::tensors;
use crate::model::Error;

unsafe extern "C" {
    fn elastic_host_buffer(bytes: i64, out: *mut *mut C_tensor) -> *mut c_char;
}

/// An uninitialized 1-D tensor in host memory, aligned to 64 bytes.
pub(crate) fn host_buffer(length: usize, kind: Kind) -> Result<Tensor, Error> {
    let bytes = (length * kind.elt_size_in_bytes()) as i64;
    // SAFETY: it returns one tensor.
    let [tensor] = unsafe { tensors(|out| elastic_host_buffer(bytes, out)) }?;
    Ok(tensor.f_view_dtype(kind)?)
}
