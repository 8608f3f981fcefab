//! Llama 3 (arXiv 2407.21783): grouped-query attention (arXiv 2305.13245) with rotary
//! positions, and SwiGLU (arXiv 2002.05202). Llama 2, Mistral and Qwen use this block too.

use tch::Tensor;

use super::{Error, Model, Outline, Pairs, Rotary, Shape, Unit, fused::gated, registry};

#[derive(Debug)]
pub(super) struct Llama3 {
    outline: Outline,
    rotary: Rotary,
    head_dim: usize,
    eps: f64,
    qk_norm: bool,
}

impl Llama3 {
    pub(super) fn new(shape: &Shape, pairs: Pairs, qk_norm: bool) -> Result<Self, registry::Error> {
        let (head_dim, eps) = (shape.head_dim(), shape.norm_eps);
        let rotary = Rotary::of(shape, pairs);
        Ok(Self { outline: shape.outline()?, rotary, head_dim, eps, qk_norm })
    }
}

impl Model for Llama3 {
    fn outline(&self) -> Outline {
        self.outline.clone()
    }

    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error> {
        unit.embedding("tok_embeddings", ids)
    }

    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        let normed = unit.gather(&unit.rms_norm("attention_norm", x, self.eps)?)?;
        let heads = |matrix, norm| {
            let heads = unit.heads(matrix, &normed, self.head_dim)?;
            if self.qk_norm { unit.rms_norm(norm, &heads, self.eps) } else { Ok(heads) }
        };
        let query = heads("attention.wq", "attention.q_norm")?;
        let key = heads("attention.wk", "attention.k_norm")?;
        let value = unit.heads("attention.wv", &normed, self.head_dim)?;
        let mixed = unit.attend(&query, &key, &value, Some(&self.rotary))?;
        let hidden = x.f_add(&unit.join("attention.wo", &mixed)?)?;
        Ok(hidden.f_add(&swiglu(unit, &hidden, self.eps)?)?)
    }

    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        unit.linear("output", &unit.gather(&unit.rms_norm("norm", x, self.eps)?)?)
    }
}

/// `w2(silu(w1 x) · w3 x)` of what is normalised.
fn swiglu(unit: &Unit, x: &Tensor, eps: f64) -> Result<Tensor, Error> {
    let normed = unit.gather(&unit.rms_norm("ffn_norm", x, eps)?)?;
    let gate = unit.linear("feed_forward.w1", &normed)?;
    let value = unit.linear("feed_forward.w3", &normed)?;
    let inner = unit.cheap(&[&gate, &value], |of| gated(&of[0], &of[1]))?;
    unit.join("feed_forward.w2", &inner)
}
