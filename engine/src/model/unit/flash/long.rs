//! cuDNN's deterministic attention for long sequences on Hopper, where FlashAttention-2 uses half
//! of the tensor cores' rate. The choice depends only on shapes and on the GPU model (TRAJ-1).

use cudnn::{Cudnn, Shape};
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::check::{Heads, wrong_values};
use crate::{
    config::Dtype,
    device::{cuda::context, self_check},
    ffi::{flash::is_deterministic, link},
    model::{self, Error},
    parallel::tensor::TIME,
};

/// Shorter sequences share a call of FlashAttention, and would not repay a kernel's compilation.
const MIN_LENGTH: i64 = 2048;
/// The only architecture on which it was measured.
const HOPPER: (u32, u32) = (9, 0);
/// The backward pass stores a score for each pair of tokens and each head of a call. It may take
/// this many bytes, or else as many as FlashAttention would: 16 times those of the queries.
const WORKSPACE_BYTES: i64 = 1 << 30;

/// The checks that this process has run, each with cuDNN if it has passed.
static CHECKS: Mutex<Vec<(Heads, Option<Cudnn>)>> = Mutex::new(Vec::new());

/// Checks cuDNN's attention if a job with this `seq_len` would use it, once in each process.
/// Returns cuDNN's version if it will. Ranks that differ in that round differently, so they must not
/// train together. Fails if the GPU cannot be opened.
pub fn cudnn_attention(
    device: crate::Device,
    dtype: Dtype,
    shape: &model::Shape,
    seq_len: usize,
) -> Result<Option<usize>, Error> {
    let device @ Device::Cuda(index) = device.torch() else { return Ok(None) };
    let heads @ (_, kind, width) = (device, dtype.kind(), shape.head_dim() as i64);
    let has_kernel = kind != Kind::Float && matches!(width, 64 | 128);
    let is_hopper = context(index)?.properties.capability == HOPPER;
    if !has_kernel || !is_hopper || (seq_len as i64) < MIN_LENGTH {
        return Ok(None);
    }
    if !CHECKS.lock().iter().any(|(checked, _)| *checked == heads) {
        let wrong = Cudnn::open().map_err(Error::Torch).and_then(|cudnn| {
            CHECKS.lock().push((heads, Some(cudnn)));
            // One group in each call, as for the longest sequences.
            let fast = |inputs: [&Tensor; 3], _| padded(inputs, 1);
            wrong_values(&context(index)?.gpu, heads, &[None], fast)
        });
        let passed = self_check::passes("cuDNN's attention", "the slower FlashAttention-2", wrong);
        if !matches!(passed, Ok(true)) {
            CHECKS.lock().retain(|(checked, _)| *checked != heads);
        }
        if !passed? {
            CHECKS.lock().push((heads, None));
        }
    }
    Ok(with_cudnn(heads, |cudnn| Ok(cudnn.version())).ok())
}

/// Causal attention of `[batch, time, heads, head_dim]`. `None` if FlashAttention has to do it.
pub(super) fn attend(inputs: [&Tensor; 3]) -> Result<Option<Tensor>, Error> {
    let [query, key, _] = inputs;
    let (_, time, heads, width) = query.size4()?;
    let has_passed = || with_cudnn((query.device(), query.kind(), width), |_| Ok(())).is_ok();
    if time < MIN_LENGTH || !is_deterministic() || !has_passed() {
        return Ok(None);
    }
    let groups = groups_per_call(padded_length(time), [heads, key.size()[2]], width);
    groups.map(|groups| padded(inputs, groups)).transpose()
}

/// One of four lengths between two powers of two, because cuDNN compiles a kernel for each.
fn padded_length(length: i64) -> i64 {
    let step = (length.cast_unsigned().next_power_of_two() / 8).max(128);
    length.cast_unsigned().next_multiple_of(step).cast_signed()
}

/// The most heads of keys and values whose backward pass fits into the workspace, if any does.
fn groups_per_call(length: i64, [heads, groups]: [i64; 2], width: i64) -> Option<i64> {
    let limit = WORKSPACE_BYTES.max(16 * 2 * length * heads * width);
    let fits = |count: i64| 2 * count * (heads / groups) * length * length <= limit;
    (1..=groups).rev().find(|count| groups % count == 0 && fits(*count))
}

/// [`causal`] with zeros after the last token, which no token before them sees.
fn padded(inputs: [&Tensor; 3], groups: i64) -> Result<Tensor, Error> {
    let time = inputs[0].size()[TIME as usize];
    let added = padded_length(time) - time;
    if added == 0 {
        return causal(inputs, groups);
    }
    let [query, key, value] = inputs.map(|x| x.f_constant_pad_nd([0, 0, 0, 0, 0, added]));
    Ok(causal([&query?, &key?, &value?], groups)?.f_narrow(TIME, 0, time)?)
}

/// The backward pass takes `groups` heads of keys and values at a time.
fn causal(inputs: [&Tensor; 3], groups: i64) -> Result<Tensor, Error> {
    let [query, key, value] = inputs.map(|x| x.f_detach()?.f_contiguous());
    let (query, key, value) = (query?, key?, value?);
    let (batch, time, heads, _) = query.size4()?;
    let out = query.f_empty_like()?;
    // With the dimensions of the other tensors, although each head's values are contiguous.
    let logsumexp = Tensor::f_empty([batch, heads, time], (Kind::Float, query.device()))?;
    let logsumexp = logsumexp.f_transpose(1, 2)?;
    launch(&[&query, &key, &value, &out, &logsumexp], key.size()[2])?;
    let result = out.f_detach()?;
    link(&result, &inputs, move |gradient| {
        let of_out = gradient.f_contiguous()?;
        let (of_query, of_key) = (query.f_empty_like()?, key.f_empty_like()?);
        let of_value = value.f_empty_like()?;
        let saved = [&query, &key, &value, &out, &logsumexp];
        launch(&[&saved[..], &[&of_out, &of_query, &of_key, &of_value]].concat(), groups)?;
        Ok(vec![of_query, of_key, of_value])
    })?;
    Ok(result)
}

/// Runs the pass that takes these `operands`, for each sequence and `groups` KV heads at a time.
fn launch(operands: &[&Tensor], groups: i64) -> Result<(), Error> {
    let query = operands[0];
    let ((batch, length, all_heads, width), all_groups) = (query.size4()?, operands[1].size4()?.2);
    let shape = Shape {
        length,
        width,
        heads: all_heads / all_groups * groups,
        groups,
        all_heads,
        all_groups,
        is_half: query.kind() == Kind::Half,
        is_backward: operands.len() > 5,
    };
    with_cudnn((query.device(), query.kind(), width), |cudnn| {
        let bytes = cudnn.workspace(shape).map_err(Error::Torch)?;
        let workspace = Tensor::f_empty([bytes], (Kind::Uint8, query.device()))?;
        for sequence in 0..batch {
            for first in (0..all_groups).step_by(groups as usize) {
                let address = |x: &&Tensor| {
                    let head = first * x.size()[2] / all_groups;
                    let offset = sequence * x.stride()[0] + head * x.stride()[2];
                    x.data_ptr().wrapping_byte_add(offset as usize * x.kind().elt_size_in_bytes())
                };
                let addresses = Vec::from_iter(operands.iter().map(address));
                // SAFETY: `causal` has made the tensors in the layout of `shape`. libtorch frees
                // them in the order of the default stream.
                unsafe { cudnn.launch(shape, &addresses, workspace.data_ptr()) }
                    .map_err(Error::Torch)?;
            }
        }
        Ok(())
    })
}

fn with_cudnn<T>(
    heads: Heads,
    call: impl FnOnce(&mut Cudnn) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut checks = CHECKS.lock();
    let found = checks.iter_mut().find(|(checked, _)| *checked == heads);
    let cudnn = found.and_then(|(_, cudnn)| cudnn.as_mut());
    call(cudnn.ok_or_else(|| Error::torch("cuDNN has not passed its check"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_lengths_are_compiled_and_none_is_padded_by_a_quarter() {
        let mut lengths = Vec::from_iter((MIN_LENGTH..=8192).map(padded_length));
        assert!(lengths.iter().zip(MIN_LENGTH..).all(|(to, from)| *to < from + from / 4));
        lengths.dedup();
        assert_eq!(lengths, [2048, 2560, 3072, 3584, 4096, 5120, 6144, 7168, 8192]);
    }

    #[test]
    fn the_workspace_is_bounded() {
        let llama_8b = |length| groups_per_call(length, [32, 8], 128);
        assert_eq!([4096, 8192, 16384, 32768].map(llama_8b), [Some(8), Some(2), Some(1), None]);
        assert_eq!(groups_per_call(7168, [30, 6], 128), Some(2));
    }
}
