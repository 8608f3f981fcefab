//! Calls of libtorch's FlashAttention-2 on GPUs: documents and sliding windows in variable-length
//! calls, and a deterministic backward pass that fills the GPU.

pub(crate) mod wide;

use layouts::estimate::attention::{Launch, TILE};
use tch::{Device, Kind, Tensor};

use crate::{
    device::cuda::context,
    ffi::{
        cuda,
        flash::{Packed, is_deterministic},
    },
    model::{
        Error,
        batch::upload_int32,
        windowed::{Visible, block as fused_attention},
    },
    parallel::{context::TOKENS, tensor::TIME},
};

/// In deterministic mode a longer document gets its own call, so that it can use all SMs.
const LONG_DOCUMENT: i64 = 16 * TILE;
/// The backward pass allocates a tile of float32 query gradients for each document of a call.
const MAX_DOCUMENTS: usize = 128;

/// Whether FlashAttention takes these queries, keys and values, forward and backward.
pub(crate) fn suits([query, key, value]: [&Tensor; 3]) -> Result<bool, Error> {
    let Device::Cuda(index) = query.device() else { return Ok(false) };
    let width = query.size4()?.3;
    let has_kernel = width <= wide::NARROW || wide::passed((query.device(), query.kind(), width));
    Ok(matches!(query.kind(), Kind::BFloat16 | Kind::Half)
        && width % 8 == 0
        && has_kernel
        && key.size() == value.size()
        && context(index)?.properties.capability >= (8, 0))
}

/// Causal attention of `[batch, time, heads, head_dim]`, within documents of these `lengths` and
/// a `window`. The result has the same elements, but may have all samples in one row.
pub(super) fn attend(
    inputs: [&Tensor; 3],
    lengths: Option<Vec<i64>>,
    window: Option<i64>,
    sinks: Option<&Tensor>,
) -> Result<Tensor, Error> {
    let (batch, time, ..) = inputs[0].size4()?;
    let call = |inputs: [&Tensor; 3], visible| -> Result<Tensor, Error> {
        let [query, key, value] = inputs.map(|x| x.f_contiguous()?.f_transpose(1, 2));
        Ok(fused_attention([&query?, &key?, &value?], visible, sinks, None)?.f_transpose(1, 2)?)
    };
    let lengths = lengths.unwrap_or_else(|| vec![time; batch as usize]);
    let window = window.filter(|window| *window < time);
    if lengths.len() == batch as usize && window.is_none() {
        return call(inputs, Visible::Causal);
    }
    let visible = |lengths| visible(lengths, window, inputs[0].device());
    let [query, key, value] = inputs.map(|x| x.f_flatten(0, 1)?.f_unsqueeze(0));
    let (rows, calls) = ([query?, key?, value?], calls(&lengths));
    if let [lengths] = calls[..] {
        return call(rows.each_ref(), visible(lengths)?);
    }
    let sizes: Vec<i64> = calls.iter().map(|lengths| lengths.iter().sum()).collect();
    let [queries, keys, values] = rows.map(|x| x.f_split_with_sizes(&sizes[..], TIME));
    let (queries, keys, values) = (queries?, keys?, values?);
    let one = |at: usize| call([&queries[at], &keys[at], &values[at]], visible(calls[at])?);
    Ok(Tensor::f_cat(&(0..calls.len()).map(one).collect::<Result<Vec<_>, _>>()?, TIME)?)
}

/// The attention pattern of one call: causal within each document, and within the `window`.
pub(crate) fn visible(
    lengths: &[i64],
    window: Option<i64>,
    device: Device,
) -> Result<Visible, Error> {
    if lengths.len() == 1 && window.is_none() {
        return Ok(Visible::Causal);
    }
    let mut offsets = vec![0];
    lengths.iter().for_each(|length| offsets.push(offsets[offsets.len() - 1] + length));
    let offsets = upload_int32(&Tensor::f_from_slice(&offsets)?, device)?;
    let longest = lengths.iter().copied().max().unwrap_or(0);
    Ok(Visible::Packed(Packed { offsets, longest, window }))
}

/// Groups the documents, given by their lengths, into kernel calls.
pub(crate) fn calls(lengths: &[i64]) -> Vec<&[i64]> {
    split_calls(lengths, is_deterministic())
}

fn split_calls(lengths: &[i64], deterministic: bool) -> Vec<&[i64]> {
    let runs = lengths.chunk_by(|a, b| !deterministic || *a.max(b) <= LONG_DOCUMENT);
    runs.flat_map(|run| run.chunks(MAX_DOCUMENTS)).collect()
}

/// [`cuda::attention_backward`] without a mask, with heads of zeros added if that is faster. The
/// deterministic kernel divides the SMs among the heads, which some head counts do badly.
pub(crate) fn backward(inputs: [&Tensor; 6], causal: bool) -> Result<[Tensor; 3], Error> {
    let kernel = |inputs: [&Tensor; 6]| cuda::attention_backward(inputs, None, causal);
    let [_, query, key, ..] = inputs;
    let (Device::Cuda(index), true) = (query.device(), is_deterministic()) else {
        return kernel(inputs);
    };
    let (batch, heads, queries, _) = query.size4()?;
    let tiles = [queries, key.size()[TOKENS as usize]].map(|tokens| (tokens + TILE - 1) / TILE);
    let sms = context(index)?.properties.multiprocessors.into();
    match (Launch { sms, batch, tiles, causal }).fastest(heads) {
        padded if padded > heads => with_padded_heads(padded, inputs, kernel),
        _ => kernel(inputs),
    }
}

/// Runs a backward `kernel` with the heads zero-padded to `padded`. Shared KV heads are repeated.
fn with_padded_heads(
    padded: i64,
    inputs: [&Tensor; 6],
    kernel: impl FnOnce([&Tensor; 6]) -> Result<[Tensor; 3], Error>,
) -> Result<[Tensor; 3], Error> {
    let [gradient, query, key, value, out, logsumexp] = inputs;
    let (heads, groups) = (query.size()[1], key.size()[1]);
    let pad = |x: &Tensor| -> Result<Tensor, Error> {
        let (batch, own, time, width) = x.size4()?;
        let all = Tensor::f_empty([batch, time, padded, width], (x.kind(), x.device()))?;
        let all = all.f_transpose(1, 2)?;
        all.f_narrow(1, 0, heads)?.f_unflatten(1, [own, -1])?.f_copy_(&x.f_unsqueeze(2)?)?;
        _ = all.f_narrow(1, heads, padded - heads)?.f_zero_()?;
        Ok(all)
    };
    let logsumexp = logsumexp.f_constant_pad_nd([0, 0, 0, padded - heads])?;
    let all =
        kernel([&pad(gradient)?, &pad(query)?, &pad(key)?, &pad(value)?, &pad(out)?, &logsumexp])?;
    let unpad = |x: &Tensor, own: i64| -> Result<Tensor, Error> {
        let x = x.f_narrow(1, 0, heads)?.f_transpose(1, 2)?;
        let x = match own == heads {
            true => x.f_contiguous()?,
            false => x.f_unflatten(2, [own, -1])?.f_sum_dim_intlist([3].as_slice(), false, None)?,
        };
        Ok(x.f_transpose(1, 2)?)
    };
    Ok([unpad(&all[0], heads)?, unpad(&all[1], groups)?, unpad(&all[2], groups)?])
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::parallel::context::{attention, attention_backward};

    #[test]
    fn documents_share_a_call_unless_they_are_long_or_many() {
        let lengths = [100, 2048, 5000, 44, 1000];
        assert_eq!(split_calls(&lengths, false), [&lengths[..]]);
        assert_eq!(split_calls(&lengths, true), [&lengths[..2], &lengths[2..3], &lengths[3..]]);
        assert_eq!(split_calls(&[1; 300], false).len(), 3);
    }

    #[test]
    fn added_heads_do_not_change_the_gradients() {
        let some = |heads: i64, seed: f64| {
            let wave = Tensor::arange(2 * 5 * heads * 8, (Kind::Double, Device::Cpu)) * seed;
            wave.sin().view([2, 5, heads, 8]).transpose(1, 2)
        };
        for groups in [2, 4] {
            let [gradient, query] = [0.3, 0.7].map(|seed| some(4, seed));
            let [key, value] = [1.1, 1.3].map(|seed| some(groups, seed));
            let [out, logsumexp] = attention([&query, &key, &value], None, true, None).unwrap();
            let inputs = [&gradient, &query, &key, &value, &out, &logsumexp];
            let kernel = |inputs: [&Tensor; 6]| attention_backward(inputs, None, true, None);
            let padded = with_padded_heads(5, inputs, kernel).unwrap();
            for (padded, plain) in padded.iter().zip(kernel(inputs).unwrap()) {
                assert!(padded.allclose(&plain, 0.0, 1e-12, false));
            }
        }
    }
}
