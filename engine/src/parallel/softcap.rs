//! Attention whose logits are soft-capped, `cap · tanh(logit / cap)`, as in Gemma 2.
//!
//! libtorch has no fused kernel for it. These functions have the interface of those kernels, and
//! hold the scores of only a block of queries at a time.

use tch::{Kind, Tensor};

use super::context::{TOKENS, UNSEEN};
use crate::model::Error;

const BLOCK_QUERIES: i64 = 256;

/// The settings of one attention call on `[batch, heads, time, head_dim]`.
pub(super) struct Capped<'a> {
    pub(super) cap: f64,
    /// Additive, `[batch, 1, queries, keys]`.
    pub(super) mask: Option<&'a Tensor>,
    /// Query `i` sees the keys up to `i`.
    pub(super) causal: bool,
}

impl Capped<'_> {
    /// The output and its logsumexp.
    pub(super) fn forward(&self, [query, key, value]: [&Tensor; 3]) -> Result<[Tensor; 2], Error> {
        let (mut outs, mut logsumexps) = (Vec::new(), Vec::new());
        for (rows, columns) in self.blocks(query, key) {
            let [_, logits] = self.scores(query, key, rows, columns)?;
            let logsumexp = logits.f_logsumexp([3], true)?;
            let weights = logits.f_sub(&logsumexp)?.f_exp()?.f_to_kind(value.kind())?;
            outs.push(weights.f_matmul(&value.f_narrow(TOKENS, 0, columns)?)?);
            logsumexps.push(logsumexp.f_squeeze_dim(3)?);
        }
        Ok([Tensor::f_cat(&outs, TOKENS)?, Tensor::f_cat(&logsumexps, TOKENS)?])
    }

    /// The gradients of query, key and value. `out` and `logsumexp` may cover further keys.
    pub(super) fn backward(&self, inputs: [&Tensor; 6]) -> Result<[Tensor; 3], Error> {
        let [gradient, query, key, value, out, logsumexp] = inputs;
        let (kind, wide) = (query.kind(), wide(query));
        let zeros = || Tensor::f_zeros(key.size(), (wide, key.device()));
        let (mut d_query, d_key, d_value) = (Vec::new(), zeros()?, zeros()?);
        for (rows, columns) in self.blocks(query, key) {
            let block = |x: &Tensor| x.f_narrow(TOKENS, rows.0, rows.1);
            let seen = |x: &Tensor| x.f_narrow(TOKENS, 0, columns);
            let [tanh, logits] = self.scores(query, key, rows, columns)?;
            let weights = logits.f_sub(&block(logsumexp)?.f_unsqueeze(3)?)?.f_exp()?;
            let upstream = block(gradient)?.f_to_kind(kind)?;
            let row_dot = upstream.f_to_kind(wide)?.f_mul(&block(out)?)?;
            let row_dot = row_dot.f_sum_dim_intlist([3].as_slice(), true, wide)?;
            let d_weights = upstream.f_matmul(&seen(value)?.f_transpose(2, 3)?)?;
            let slope = tanh.f_square()?.f_neg()?.f_add_scalar(1.0)?.f_mul_scalar(scale(query))?;
            // This is softmax's derivative, since `row_dot` equals Σ weights · d_weights.
            let d_logits = d_weights.f_sub(&row_dot)?.f_mul(&weights)?;
            let d_products = d_logits.f_mul(&slope)?.f_to_kind(kind)?;
            d_query.push(d_products.f_matmul(&seen(key)?)?);
            _ = seen(&d_key)?.f_add_(&d_products.f_transpose(2, 3)?.f_matmul(&block(query)?)?)?;
            let weights = weights.f_to_kind(kind)?.f_transpose(2, 3)?;
            _ = seen(&d_value)?.f_add_(&weights.f_matmul(&upstream)?)?;
        }
        Ok([Tensor::f_cat(&d_query, TOKENS)?, d_key.f_to_kind(kind)?, d_value.f_to_kind(kind)?])
    }

    /// Each block's first query and number of queries, and the number of keys that it may see.
    fn blocks(&self, query: &Tensor, key: &Tensor) -> impl Iterator<Item = ((i64, i64), i64)> {
        let [queries, keys] = [query, key].map(|x| x.size()[TOKENS as usize]);
        let causal = self.causal;
        (0..queries).step_by(BLOCK_QUERIES as usize).map(move |first| {
            let count = BLOCK_QUERIES.min(queries - first);
            ((first, count), if causal { keys.min(first + count) } else { keys })
        })
    }

    /// A block's `tanh(logit / cap)`, and its capped and masked logits.
    fn scores(
        &self,
        query: &Tensor,
        key: &Tensor,
        (first, count): (i64, i64),
        columns: i64,
    ) -> Result<[Tensor; 2], Error> {
        let keys = key.f_narrow(TOKENS, 0, columns)?.f_transpose(2, 3)?;
        let products = query.f_narrow(TOKENS, first, count)?.f_matmul(&keys)?;
        let tanh =
            products.f_to_kind(wide(query))?.f_mul_scalar(scale(query) / self.cap)?.f_tanh()?;
        let mut logits = tanh.f_mul_scalar(self.cap)?;
        if let Some(mask) = self.mask {
            logits = logits.f_add(&mask.f_narrow(TOKENS, first, count)?)?;
        } else if self.causal {
            let future = Tensor::f_full([count, columns], UNSEEN, (logits.kind(), key.device()))?;
            logits = logits.f_add(&future.f_triu(first + 1)?)?;
        }
        Ok([tanh, logits])
    }
}

fn scale(query: &Tensor) -> f64 {
    1.0 / (query.size()[3] as f64).sqrt()
}

fn wide(x: &Tensor) -> Kind {
    if x.kind() == Kind::Double { Kind::Double } else { Kind::Float }
}
