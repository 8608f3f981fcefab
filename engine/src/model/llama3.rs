//! Llama 3 (arXiv 2407.21783): grouped-query attention (arXiv 2305.13245) with rotary
//! positions, and SwiGLU (arXiv 2002.05202). Llama 2, Mistral and Qwen use this block too, and with
//! [`Extensions`](layouts::model::Extensions) the families that have experts.

use layouts::model::Temperature;
use tch::{Kind, Tensor};

use super::{
    Error, Model, Outline, Pairs, Rotary, Shape, Unit, fused::gated, latent, moe, registry,
};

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

    /// From this rank's normalized tokens to the input of `wo`.
    fn attend(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        let settings = &unit.extensions.attention;
        if let Some(latent) = &settings.latent {
            return latent::attend(unit, latent, &unit.gather(x)?, &self.rotary);
        }
        let rotates = !settings.nope_layers.contains(&unit.index());
        let [query, key, value] = unit
            .gather_linear(["attention.wq", "attention.wk", "attention.wv"], x)?
            .map(|all| all.f_unflatten(2, [-1, self.head_dim as i64]));
        let heads = |heads, norm| match heads {
            heads if self.qk_norm => unit.rms_norm(norm, &heads, self.eps),
            // RoPE keeps a head's length, so this norm may come first.
            heads if settings.qk_l2_norm && rotates => {
                Ok(heads.f_rms_norm([self.head_dim as i64], None::<&Tensor>, self.eps)?)
            }
            heads => Ok(heads),
        };
        let mut query = heads(query?, "attention.q_norm")?;
        let key = heads(key?, "attention.k_norm")?;
        if let Some(Temperature { floor, scale }) = settings.temperature.filter(|_| !rotates) {
            let positions =
                unit.sequences.positions(&unit.peers.context)?.f_to_kind(Kind::Float)?;
            let steps = positions
                .f_add_scalar(1.0)?
                .f_div_scalar(floor)?
                .f_floor()?
                .f_unflatten(1, [-1, 1, 1])?;
            query = query
                .f_mul(&steps.f_log1p()?.f_mul_scalar(scale)?.f_add_scalar(1.0)?)?
                .f_to_kind(x.kind())?;
        }
        unit.attend(&query, &key, &value?, rotates.then_some(&self.rotary))
    }
}

impl Model for Llama3 {
    fn outline(&self) -> Outline {
        self.outline.clone()
    }

    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error> {
        unit.embed_tokens(ids)
    }

    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        let normed = unit.rms_norm("attention_norm", x, self.eps)?;
        let hidden = x.f_add(&unit.join("attention.wo", &self.attend(unit, &normed)?)?)?;
        let normed = unit.rms_norm("ffn_norm", &hidden, self.eps)?;
        let update =
            match unit.extensions.moe.as_ref().filter(|moe| moe.layers.contains(&unit.index())) {
                None => swiglu(unit, "feed_forward", &normed)?,
                Some(moe) if moe.num_shared_experts == 0 => moe::routed(unit, moe, &normed)?,
                Some(moe) => moe::routed(unit, moe, &normed)?.f_add(&swiglu(
                    unit,
                    "moe.shared_experts",
                    &normed,
                )?)?,
            };
        Ok(hidden.f_add(&update)?)
    }

    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        unit.logits(&unit.rms_norm("norm", x, self.eps)?, self.outline.facts.vocab_size)
    }
}

/// `w2(silu(w1 x) · w3 x)` of what is normalised.
fn swiglu(unit: &Unit, module: &str, normed: &Tensor) -> Result<Tensor, Error> {
    let [w1, w3, w2] = ["w1", "w3", "w2"].map(|name| format!("{module}.{name}"));
    let peaks = unit.swiglu_peaks([&w1, &w3, &w2], normed)?;
    let [gate, value] = unit.gather_linear([&w1, &w3], normed)?;
    let inner = unit.cheap(&[&gate, &value], move |of| gated(&of[0], &of[1], peaks.as_ref()))?;
    unit.join(&w2, &inner)
}
