//! libtorch's variable-length FlashAttention; the other half is in `cuda.cpp`.

use std::ffi::c_char;

use tch::Tensor;
use torch_sys::C_tensor;

use super::gradient::tensors;
use crate::model::Error;

unsafe extern "C" {
    safe fn elastic_cuda_is_deterministic() -> bool;
    fn elastic_cuda_packed_attention(
        inputs: *const *const C_tensor,
        offsets: *const C_tensor,
        longest: i64,
        left: i64,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
    fn elastic_cuda_packed_attention_backward(
        inputs: *const *const C_tensor,
        offsets: *const C_tensor,
        longest: i64,
        left: i64,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
}

/// Sequences that lie end to end in tensors `[1, heads, tokens, head_dim]`.
pub(crate) struct Packed {
    /// The start of each sequence and the end of the last, as int32 on the GPU.
    pub(crate) offsets: Tensor,
    pub(crate) longest: i64,
    /// The sliding window: how many tokens a query attends to, itself included.
    pub(crate) window: Option<i64>,
}

/// Whether libtorch is restricted to deterministic kernels.
pub(crate) fn is_deterministic() -> bool {
    elastic_cuda_is_deterministic()
}

impl Packed {
    /// As [`super::cuda::attention`], causal within each sequence.
    pub(crate) fn attention(&self, inputs: [&Tensor; 3]) -> Result<[Tensor; 2], Error> {
        let (inputs, offsets) = (inputs.map(Tensor::as_ptr), self.offsets.as_ptr());
        let (from, left) = (inputs.as_ptr(), self.left());
        // SAFETY: it takes three live tensors and returns two.
        unsafe {
            tensors(|out| elastic_cuda_packed_attention(from, offsets, self.longest, left, out))
        }
    }

    /// As [`super::cuda::attention_backward`].
    pub(crate) fn attention_backward(&self, inputs: [&Tensor; 6]) -> Result<[Tensor; 3], Error> {
        let (inputs, offsets) = (inputs.map(Tensor::as_ptr), self.offsets.as_ptr());
        let (from, left) = (inputs.as_ptr(), self.left());
        // SAFETY: it takes six live tensors and returns three.
        unsafe {
            tensors(|out| {
                elastic_cuda_packed_attention_backward(from, offsets, self.longest, left, out)
            })
        }
    }

    /// FlashAttention's `window_size_left`, where -1 means no window.
    fn left(&self) -> i64 {
        self.window.map_or(-1, |window| window - 1)
    }
}
