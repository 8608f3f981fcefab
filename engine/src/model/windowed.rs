//! Causal attention with any of a sliding window, sinks (arXiv 2309.17453) and soft-capped logits.

use tch::{Kind, Tensor};

use super::{Error, fused::repeat_heads};
use crate::{
    ffi::{flash::Packed, link},
    parallel::context::{TOKENS, UNSEEN, attention, attention_backward, sink_gradient},
};

/// The fewest queries in one call of the kernel.
const MIN_BLOCK: i64 = 256;

/// Which keys a query sees.
pub(crate) enum Visible {
    All,
    Causal,
    /// The keys that this additive mask does not hide.
    Masked(Tensor),
    /// The earlier keys of the query's own sequence, among several packed ones.
    Packed(Packed),
}

impl Visible {
    /// The output and its logsumexp, from queries, keys and values.
    pub(crate) fn attention(
        &self,
        inputs: [&Tensor; 3],
        cap: Option<f64>,
    ) -> Result<[Tensor; 2], Error> {
        match self {
            Self::All => attention(inputs, None, /* causal */ false, cap),
            Self::Causal => attention(inputs, None, true, cap),
            Self::Masked(mask) => attention(inputs, Some(mask), false, cap),
            Self::Packed(packed) => packed.attention(inputs),
        }
    }

    /// The gradients of query, key and value. The inputs are those of [`attention_backward`].
    pub(crate) fn attention_backward(
        &self,
        inputs: [&Tensor; 6],
        cap: Option<f64>,
    ) -> Result<[Tensor; 3], Error> {
        match self {
            Self::All => attention_backward(inputs, None, /* causal */ false, cap),
            Self::Causal => attention_backward(inputs, None, true, cap),
            Self::Masked(mask) => attention_backward(inputs, Some(mask), false, cap),
            Self::Packed(packed) => packed.attention_backward(inputs),
        }
    }
}

/// Takes and returns `[batch, time, heads, head_dim]`. `sinks` has one logit for each head.
pub(super) fn attend(
    inputs: [&Tensor; 3],
    (window, cap): (Option<i64>, Option<f64>),
    sinks: Option<&Tensor>,
) -> Result<Tensor, Error> {
    let (batch, time, heads, _) = inputs[0].size4()?;
    let [query, key, value] = inputs.map(|x| repeat_heads(&x.f_transpose(1, 2)?, heads));
    let (query, key, value) = (query?, key?, value?);
    let Some(window) = window.filter(|window| *window < time) else {
        return Ok(block([&query, &key, &value], Visible::Causal, sinks, cap)?.f_transpose(1, 2)?);
    };
    // A block of queries gets the last `window` keys of the block before, and then its own.
    // Query `i` sees the keys `i + 1..=i + window` of those, and the mask `band` hides the rest.
    let size = window.max(MIN_BLOCK).min(time);
    let band = Tensor::f_ones([size, window + size], (Kind::Bool, query.device()))?
        .f_triu(1)?
        .f_tril(window)?;
    let band = band.f_logical_not()?.f_to_kind(query.kind())?.f_mul_scalar(UNSEEN)?;
    let (keys, values) = (key.f_split(size, TOKENS)?, value.f_split(size, TOKENS)?);
    let mut blocks = Vec::new();
    for (at, query) in query.f_split(size, TOKENS)?.iter().enumerate() {
        let tail = |block: &Tensor| block.f_narrow(TOKENS, size - window, window);
        let seen = |all: &[Tensor]| match at {
            0 => Ok(all[0].shallow_clone()),
            _ => Tensor::f_cat(&[&tail(&all[at - 1])?, &all[at]], TOKENS),
        };
        let rows = query.size()[TOKENS as usize];
        let first = if at == 0 { window } else { 0 }; // The first block has no keys before it.
        let mask = band
            .f_narrow(0, 0, rows)?
            .f_slice(1, first, window + rows, 1)?
            .f_expand([batch, 1, -1, -1], false)?;
        let inputs = [query, &seen(&keys)?, &seen(&values)?];
        blocks.push(block(inputs, Visible::Masked(mask), sinks, cap)?);
    }
    Ok(Tensor::f_cat(&blocks, TOKENS)?.f_transpose(1, 2)?)
}

/// One call of a fused kernel, on `[batch, heads, time, head_dim]`. A sink only enlarges the
/// softmax's denominator, so the backward kernel is right when it is given the corrected output
/// and logsumexp.
pub(super) fn block(
    inputs: [&Tensor; 3],
    visible: Visible,
    sinks: Option<&Tensor>,
    cap: Option<f64>,
) -> Result<Tensor, Error> {
    let (query, key, value) = (inputs[0].f_detach()?, inputs[1].f_detach()?, inputs[2].f_detach()?);
    let [mut out, mut logsumexp] = visible.attention([&query, &key, &value], cap)?;
    let logits = sinks.map(|sinks| sinks.f_detach()?.f_view([1, -1, 1])).transpose()?;
    if let Some(logits) = &logits {
        let total = logsumexp.f_logaddexp(&logits.f_to_kind(logsumexp.kind())?)?;
        _ = out.f_mul_(&logsumexp.f_sub(&total)?.f_exp()?.f_unsqueeze(3)?)?;
        logsumexp.f_copy_(&total)?;
    }
    let result = out.f_detach()?;
    link(&result, &Vec::from_iter(inputs.into_iter().chain(sinks)), move |gradient| {
        let saved = [gradient, &query, &key, &value, &out, &logsumexp];
        let mut gradients = Vec::from(visible.attention_backward(saved, cap)?);
        if let Some(logits) = &logits {
            gradients.push(sink_gradient(logits, gradient, &out, &logsumexp)?);
        }
        Ok(gradients)
    })?;
    Ok(result)
}
