//! FlashAttention for heads that are wider than 192, such as Gemma 3's.
//!
//! Their backward kernel depends on the GPU's shared memory, and libtorch's own attention never
//! calls it with a window. So a job checks it on its GPU before it trains.

use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::check::{Heads, LENGTH, wrong_values};
use crate::{
    config::Dtype,
    device::{cuda::context, self_check},
    model::{Error, Shape},
};

/// The widest heads for which no check is needed.
pub(crate) const NARROW: i64 = 192;

/// The checks that this process has run, and whether they passed.
static CHECKS: Mutex<Vec<(Heads, bool)>> = Mutex::new(Vec::new());

/// Checks FlashAttention for the model's heads if they are wide, once in each process. Returns
/// whether the check failed. The engine then rounds differently, so it must not train together with
/// ranks whose check passed. Fails if the GPU cannot be opened.
pub fn wide_attention_falls_back(
    device: crate::Device,
    dtype: Dtype,
    shape: &Shape,
) -> Result<bool, Error> {
    let device @ Device::Cuda(index) = device.torch() else { return Ok(false) };
    let kind = dtype.kind();
    let width = shape.head_dim() as i64;
    let has_kernel = has_kernel(width, context(index)?.properties.capability);
    if kind == Kind::Float || !has_kernel {
        return Ok(false);
    }
    let heads = (device, kind, width);
    let mut checks = CHECKS.lock();
    if !checks.iter().any(|(checked, _)| *checked == heads) {
        let faster = format!("FlashAttention for heads of width {width}");
        let wrong = wrong_values(&context(index)?.gpu, heads, &[None, Some(40)], as_documents);
        let passed = self_check::passes(&faster, "slower attention kernels", wrong)?;
        checks.push((heads, passed));
    }
    Ok(checks.contains(&(heads, false)))
}

/// Whether these heads were checked, and passed.
pub(super) fn passed(heads: Heads) -> bool {
    CHECKS.lock().contains(&(heads, true))
}

/// Whether libtorch trains wide heads with FlashAttention on a GPU of this compute capability.
fn has_kernel(width: i64, capability: (u32, u32)) -> bool {
    let has_large_shared_memory = matches!(capability, (8, 0) | (9 | 10, _));
    let wider_than = if has_large_shared_memory { NARROW } else { 224 };
    capability >= (8, 0) && width % 8 == 0 && width > wider_than && width <= 256
}

/// FlashAttention of two sequences as the documents of one.
fn as_documents(inputs: [&Tensor; 3], window: Option<i64>) -> Result<Tensor, Error> {
    let [query, key, value] = inputs.map(|x| x.f_flatten(0, 1)?.f_unsqueeze(0));
    let out = super::attend([&query?, &key?, &value?], Some(vec![LENGTH; 2]), window, None)?;
    Ok(out.f_reshape(inputs[0].size())?)
}
