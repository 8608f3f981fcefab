//! Llama 3 (arXiv 2407.21783): grouped-query attention (arXiv 2305.13245) with rotary
//! positions, and SwiGLU (arXiv 2002.05202). All families but GPT-2 use this block, with their
//! [`Variant`] and their [`Extensions`](layouts::model::Extensions).

use layouts::model::{Temperature, variant::Variant};
use tch::{Kind, Tensor};

use super::{
    Error, Model, Outline, Pairs, Rotary, Shape, Unit, fused::gated, latent, moe, registry,
    rope::local_theta,
};

#[derive(Debug)]
pub(super) struct Llama3 {
    outline: Outline,
    rotary: Rotary,
    head_dim: usize,
    eps: f64,
    qk_norm: bool,
    variant: Variant,
}

impl Llama3 {
    pub(super) fn new(
        shape: &Shape,
        pairs: Pairs,
        qk_norm: bool,
        variant: Variant,
    ) -> Result<Self, registry::Error> {
        let (head_dim, eps) = (shape.head_dim(), shape.norm_eps);
        let rotary = Rotary::of(shape, pairs);
        Ok(Self { outline: shape.outline()?, rotary, head_dim, eps, qk_norm, variant })
    }

    fn norm(&self, unit: &Unit, module: &str, x: &Tensor) -> Result<Tensor, Error> {
        match self.variant.zero_centered_norms {
            true => unit.zero_centered_norm(module, x, self.eps),
            false => unit.rms_norm(module, x, self.eps),
        }
    }

    /// `x` plus what `compute` makes of it, with the norms of this sublayer around that.
    fn sublayer(
        &self,
        unit: &Unit,
        [before, after]: [&str; 2],
        x: &Tensor,
        compute: impl FnOnce(&Tensor) -> Result<Tensor, Error>,
    ) -> Result<Tensor, Error> {
        let normed = self.variant.pre_norms.then(|| self.norm(unit, before, x)).transpose()?;
        let mut update = compute(normed.as_ref().unwrap_or(x))?;
        if self.variant.post_norms {
            update = self.norm(unit, after, &update)?;
        }
        Ok(x.f_add(&scaled(update, unit.extensions.scales.residual)?)?)
    }

    fn feed_forward(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        match unit.extensions.moe.as_ref().filter(|moe| moe.layers.contains(&unit.index())) {
            None if self.variant.gelu => geglu(unit, x),
            None => swiglu(unit, "feed_forward", x),
            Some(moe) if moe.num_shared_experts == 0 => moe::routed(unit, moe, x),
            Some(moe) => {
                Ok(moe::routed(unit, moe, x)?.f_add(&swiglu(unit, "moe.shared_experts", x)?)?)
            }
        }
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
            heads if self.qk_norm => self.norm(unit, norm, &heads),
            heads if self.variant.joint_qk_norm => unit.joint_norm(norm, &heads, self.eps),
            // RoPE keeps a head's length, so this norm may come first.
            heads if settings.qk_l2_norm && rotates => {
                Ok(heads.f_rms_norm([self.head_dim as i64], None::<&Tensor>, self.eps)?)
            }
            heads => Ok(heads),
        };
        let mut query = scaled(heads(query?, "attention.q_norm")?, unit.extensions.scales.query)?;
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
        let rotary = match local_theta(settings, unit.index()) {
            Some(theta) => Rotary { theta, scaling: None, ..self.rotary },
            None => self.rotary,
        };
        let Some(size) = settings.rotary_dim.filter(|_| rotates) else {
            return unit.attend(&query, &key, &value?, rotates.then_some(&rotary));
        };
        let rotate = |x: &Tensor| -> Result<Tensor, Error> {
            let parts = x.f_split_with_sizes([size as i64, (self.head_dim - size) as i64], 3)?;
            let first =
                unit.rotate(&parts[0].f_contiguous()?, &Rotary { head_dim: size, ..rotary })?;
            Ok(Tensor::f_cat(&[&first, &parts[1]], 3)?)
        };
        unit.attend(&rotate(&query)?, &rotate(&key)?, &value?, None)
    }
}

impl Model for Llama3 {
    fn outline(&self) -> Outline {
        self.outline.clone()
    }

    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error> {
        let root = self.variant.scales_embedding.then(|| (self.outline.facts.dim as f64).sqrt());
        scaled(scaled(unit.embed_tokens(ids)?, root)?, unit.extensions.scales.embedding)
    }

    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        let attend = |x: &Tensor| unit.join("attention.wo", &self.attend(unit, x)?);
        let hidden = self.sublayer(unit, ["attention_norm", "post_attention_norm"], x, attend)?;
        self.sublayer(unit, ["ffn_norm", "post_ffn_norm"], &hidden, |x| self.feed_forward(unit, x))
    }

    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        let scales = unit.extensions.scales;
        // The factors go onto the hidden states, which are far smaller than the logits.
        let factor = scales.logit_cap.map(|cap| scales.logits.unwrap_or(1.0) / cap);
        let normed = scaled(self.norm(unit, "norm", x)?, factor.or(scales.logits))?;
        let logits = unit.logits(&normed, self.outline.facts.vocab_size)?;
        match scales.logit_cap {
            Some(cap) => Ok(logits.f_tanh()?.f_mul_scalar(cap)?),
            None => Ok(logits),
        }
    }
}

fn scaled(x: Tensor, factor: Option<f64>) -> Result<Tensor, Error> {
    match factor {
        Some(factor) => Ok(x.f_mul_scalar(factor)?),
        None => Ok(x),
    }
}

/// `w2(gelu(w1 x) · w3 x)`.
fn geglu(unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
    let [gate, value] = unit.gather_linear(["feed_forward.w1", "feed_forward.w3"], x)?;
    let inner = unit.cheap(&[&gate, &value], |of| Ok(of[0].f_gelu("tanh")?.f_mul(&of[1])?))?;
    unit.join("feed_forward.w2", &inner)
}

/// `w2(silu(w1 x) · w3 x)` of what is normalised.
fn swiglu(unit: &Unit, module: &str, normed: &Tensor) -> Result<Tensor, Error> {
    let [w1, w3, w2] = ["w1", "w3", "w2"].map(|name| format!("{module}.{name}"));
    let peaks = unit.swiglu_peaks([&w1, &w3, &w2], normed)?;
    let [gate, value] = unit.gather_linear([&w1, &w3], normed)?;
    let inner = unit.cheap(&[&gate, &value], move |of| gated(&of[0], &of[1], peaks.as_ref()))?;
    unit.join(&w2, &inner)
}
