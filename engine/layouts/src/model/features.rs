//! The `[model]` settings for experts and attention, and the [`Extensions`] that they mean.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    Attention, Block, Error, Extensions, Family, Latent, Local, LongRope, Moe, PRETRAINED, Scales,
    Scores, Shape, Temperature, Yarn, check, layers,
};

/// torchtitan's default.
pub(super) const LOAD_BALANCE_COEFF: f64 = 1e-3;
/// transformers does not use `rms_norm_eps` for the norms of latent attention.
const LATENT_NORM_EPS: f64 = 1e-6;

/// What a flavor or a `config.json` says beyond its [`Shape`]. The default is Llama's.
///
/// Each field is the `[model]` key of its name, which `docs/reference/configuration.md` describes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Features {
    pub(super) num_experts: usize,
    pub(super) top_k: usize,
    pub(super) moe_inter_dim: usize,
    pub(super) num_shared_experts: usize,
    pub(super) moe_layers: String,
    pub(super) score_func: Scores,
    pub(super) route_norm: bool,
    pub(super) route_scale: f64,
    pub(super) num_expert_groups: usize,
    pub(super) num_limited_groups: usize,
    pub(super) load_balance_coeff: f64,
    pub(super) aux_loss_coeff: f64,
    pub(super) kv_lora_rank: usize,
    pub(super) q_lora_rank: usize,
    pub(super) qk_rope_head_dim: usize,
    pub(super) v_head_dim: usize,
    pub(super) sliding_window: usize,
    pub(super) sliding_layers: String,
    pub(super) attention_chunk_size: usize,
    pub(super) nope_layers: String,
    pub(super) attn_scale: f64,
    pub(super) floor_scale: usize,
    pub(super) qk_l2_norm: bool,
    pub(super) yarn_factor: f64,
    pub(super) yarn_original_seq_len: usize,
    pub(super) yarn_beta_fast: f64,
    pub(super) yarn_beta_slow: f64,
    pub(super) yarn_truncate: bool,
    pub(super) yarn_mscale: f64,
    pub(super) yarn_mscale_all_dim: f64,
    pub(super) sliding_rope_theta: f64,
    pub(super) partial_rotary_factor: f64,
    pub(super) longrope_short_factor: String,
    pub(super) longrope_long_factor: String,
    pub(super) longrope_original_seq_len: usize,
    pub(super) longrope_attention_factor: f64,
    pub(super) attention_multiplier: f64,
    pub(super) embedding_multiplier: f64,
    pub(super) residual_multiplier: f64,
    pub(super) logits_scaling: f64,
    pub(super) attn_logit_softcapping: f64,
    pub(super) final_logit_softcapping: f64,
}

impl Default for Features {
    fn default() -> Self {
        Self {
            num_experts: 0,
            top_k: 1,
            moe_inter_dim: 0,
            num_shared_experts: 0,
            moe_layers: layers::ALL.into(),
            score_func: Scores::Softmax,
            route_norm: false,
            route_scale: 1.0,
            num_expert_groups: 1,
            num_limited_groups: 1,
            load_balance_coeff: 0.0,
            aux_loss_coeff: 0.0,
            kv_lora_rank: 0,
            q_lora_rank: 0,
            qk_rope_head_dim: 64,
            v_head_dim: 128,
            sliding_window: 0,
            sliding_layers: layers::ALL.into(),
            attention_chunk_size: 0,
            nope_layers: String::new(),
            attn_scale: 0.0,
            floor_scale: 8192,
            qk_l2_norm: false,
            yarn_factor: 1.0,
            yarn_original_seq_len: 4096,
            yarn_beta_fast: 32.0,
            yarn_beta_slow: 1.0,
            yarn_truncate: true,
            yarn_mscale: 0.0,
            yarn_mscale_all_dim: 0.0,
            sliding_rope_theta: 0.0,
            partial_rotary_factor: 1.0,
            longrope_short_factor: String::new(),
            longrope_long_factor: String::new(),
            longrope_original_seq_len: 4096,
            longrope_attention_factor: 1.0,
            attention_multiplier: 0.0,
            embedding_multiplier: 1.0,
            residual_multiplier: 1.0,
            logits_scaling: 1.0,
            attn_logit_softcapping: 0.0,
            final_logit_softcapping: 0.0,
        }
    }
}

impl Features {
    /// The features of the flavor of `shape`, for sequences of `seq_len` tokens.
    #[must_use]
    pub fn of(shape: &Shape, seq_len: usize) -> Self {
        let family = Family::named(&shape.name).ok().filter(|_| shape.flavor != PRETRAINED);
        family.map(|family| (family.features)(shape, seq_len)).unwrap_or_default()
    }

    /// All keys with their values.
    #[must_use]
    pub fn keys(&self) -> Map<String, Value> {
        json!(self).as_object().cloned().unwrap_or_default()
    }

    /// The key that leaves `key` without effect, because it turns the feature off.
    #[must_use]
    pub fn disabled_by(&self, key: &str) -> Option<&'static str> {
        let (switch, is_on) = match key {
            "top_k" | "moe_inter_dim" | "num_shared_experts" | "moe_layers" | "score_func"
            | "route_norm" | "route_scale" | "num_expert_groups" | "num_limited_groups"
            | "load_balance_coeff" | "aux_loss_coeff" => ("num_experts", self.num_experts > 0),
            "q_lora_rank" | "qk_rope_head_dim" | "v_head_dim" => {
                ("kv_lora_rank", self.kv_lora_rank > 0)
            }
            "sliding_layers" | "sliding_rope_theta" => ("sliding_window", self.sliding_window > 0),
            "attn_scale" => ("nope_layers", !self.nope_layers.is_empty()),
            "floor_scale" => ("attn_scale", self.attn_scale > 0.0),
            _ if key.starts_with("yarn_") => ("yarn_factor", self.yarn_factor > 1.0),
            _ if key.starts_with("longrope_") => {
                ("longrope_short_factor", !self.longrope_short_factor.is_empty())
            }
            _ => return None,
        };
        (!is_on && key != switch).then_some(switch)
    }

    /// The keys that have an effect on a model of `n_layers`, with canonical values.
    #[must_use]
    pub fn effective_keys(&self, n_layers: usize) -> Map<String, Value> {
        let mut own = self.clone();
        for text in [&mut own.moe_layers, &mut own.sliding_layers, &mut own.nope_layers] {
            if let Some(set) = layers::parse(text, n_layers) {
                *text = layers::text(n_layers, |layer| set.contains(&layer));
            }
        }
        if own.sliding_layers.is_empty() {
            own.sliding_window = 0;
        }
        own.keys().into_iter().filter(|(key, _)| own.disabled_by(key).is_none()).collect()
    }

    /// Converts the settings into the engine's form, for sequences of at most `seq_len` tokens.
    /// Fails with [`Error::Invalid`] if settings exclude each other.
    pub fn extensions(&self, shape: &Shape, seq_len: usize) -> Result<Extensions, Error> {
        self.validate(shape)?;
        let mut extensions = Extensions {
            moe: (self.num_experts > 0).then(|| self.moe(shape)).transpose()?,
            attention: self.attention(shape, seq_len)?,
            scales: self.scales(shape),
            ..Extensions::default()
        };
        (Family::named(&shape.name)?.specialize)(&mut extensions);
        Ok(extensions)
    }

    fn validate(&self, shape: &Shape) -> Result<(), Error> {
        let excludes = |key: &'static str, value: f64, off: f64, others: &[(&str, bool)]| {
            others.iter().try_for_each(|(other, is_on)| {
                let rule = format!("cannot be combined with model.{other}: disable one of them");
                check(value == off || !is_on, key, value, &rule)
            })
        };
        let norm = ("qk_l2_norm", self.qk_l2_norm);
        let scaling = ("rope_scaling_factor", shape.rope_scaling.is_some());
        excludes("yarn_factor", self.yarn_factor, 1.0, &[norm, scaling])?;
        let nope = ("nope_layers", !self.nope_layers.is_empty());
        excludes("kv_lora_rank", self.kv_lora_rank as f64, 0.0, &[norm, nope])?;
        let longrope = ("longrope_short_factor", !self.longrope_short_factor.is_empty());
        let others = [
            ("partial_rotary_factor", self.partial_rotary_factor != 1.0),
            longrope,
            ("sliding_rope_theta", self.sliding_rope_theta > 0.0),
            ("attention_multiplier", self.attention_multiplier > 0.0),
        ];
        excludes("kv_lora_rank", self.kv_lora_rank as f64, 0.0, &others)?;
        excludes("yarn_factor", self.yarn_factor, 1.0, &[longrope])?;
        excludes("partial_rotary_factor", self.partial_rotary_factor, 1.0, &[norm])?;
        let factor = shape.rope_scaling.map_or(1.0, |scaling| scaling.factor);
        excludes("rope_scaling_factor", factor, 1.0, &[longrope])?;
        let rule = "must exceed 1, or be 0 for the RoPE of the other layers";
        let theta = self.sliding_rope_theta;
        check(theta == 0.0 || theta > 1.0, "sliding_rope_theta", theta, rule)?;
        let chunks = ("attention_chunk_size", self.attention_chunk_size > 0);
        excludes("sliding_window", self.sliding_window as f64, 0.0, &[chunks])?;
        let Family { block, variant, .. } = Family::named(&shape.name)?;
        let has_norm = variant.joint_qk_norm || matches!(block, Block::Llama { qk_norm: true, .. });
        let rule = "latent attention has norms of its own";
        let is_compatible = self.kv_lora_rank == 0 || !variant.post_norms;
        check(is_compatible, "kv_lora_rank", self.kv_lora_rank, rule)?;
        let rule = "the model already normalizes queries and keys";
        check(!(self.qk_l2_norm && has_norm), "qk_l2_norm", true, rule)
    }

    fn moe(&self, shape: &Shape) -> Result<Moe, Error> {
        let layers = layer_set("moe_layers", &self.moe_layers, shape)?;
        let rule = format!(
            "selects none of the {} layers: for a dense model, set num_experts = 0",
            shape.n_layers
        );
        check(!layers.is_empty(), "moe_layers", json!(self.moe_layers), &rule)?;
        Ok(Moe {
            layers,
            num_experts: self.num_experts,
            top_k: self.top_k,
            hidden_dim: self.moe_inter_dim,
            num_shared_experts: self.num_shared_experts,
            score_func: self.score_func,
            route_norm: self.route_norm,
            route_scale: Some(self.route_scale).filter(|scale| *scale != 1.0),
            groups: Some((self.num_expert_groups, self.num_limited_groups))
                .filter(|(all, used)| all != used),
            load_balance_coeff: Some(self.load_balance_coeff).filter(|step| *step > 0.0),
            aux_loss_coeff: self.aux_loss_coeff,
            ..Moe::default()
        })
    }

    fn attention(&self, shape: &Shape, seq_len: usize) -> Result<Attention, Error> {
        let nope_layers = layer_set("nope_layers", &self.nope_layers, shape)?;
        let sliding = layer_set("sliding_layers", &self.sliding_layers, shape)?;
        let has_own_rope = self.sliding_window > 0 && self.sliding_rope_theta > 0.0;
        let local_rope = has_own_rope.then(|| (self.sliding_rope_theta, sliding.clone()));
        // A window or chunk that covers the sequence changes nothing, and would rule out CP.
        let local = if (1..seq_len).contains(&self.sliding_window) {
            Some((Local::Window(self.sliding_window), sliding))
        } else if (1..seq_len).contains(&self.attention_chunk_size) {
            let rotated = (0..shape.n_layers).filter(|layer| !nope_layers.contains(layer));
            Some((Local::Chunks(self.attention_chunk_size), rotated.collect()))
        } else {
            None
        };
        let yarn = Yarn {
            factor: self.yarn_factor,
            original_context: self.yarn_original_seq_len,
            beta_fast: self.yarn_beta_fast,
            beta_slow: self.yarn_beta_slow,
            truncate: self.yarn_truncate,
            attention_factor: self.yarn_attention_factor(),
        };
        let latent = Latent {
            q_lora_rank: self.q_lora_rank,
            kv_lora_rank: self.kv_lora_rank,
            qk_rope_head_dim: self.qk_rope_head_dim,
            v_head_dim: self.v_head_dim,
            norm_eps: LATENT_NORM_EPS,
            logit_scale: self.yarn_magnitude(self.yarn_mscale_all_dim).powi(2),
        };
        let temperature = Temperature { floor: self.floor_scale as f64, scale: self.attn_scale };
        Ok(Attention {
            latent: (self.kv_lora_rank > 0).then_some(latent),
            local,
            nope_layers,
            temperature: (self.attn_scale > 0.0).then_some(temperature),
            qk_l2_norm: self.qk_l2_norm,
            yarn: (self.yarn_factor > 1.0).then_some(yarn),
            local_rope,
            rotary_dim: Some(self.rotary_dim(shape)?).filter(|size| *size != shape.head_dim()),
            long_rope: self.long_rope(shape, seq_len)?,
            logit_cap: Some(self.attn_logit_softcapping).filter(|cap| *cap > 0.0),
            ..Attention::default()
        })
    }

    fn yarn_magnitude(&self, mscale: f64) -> f64 {
        0.1 * mscale * self.yarn_factor.ln() + 1.0
    }

    pub(super) fn yarn_attention_factor(&self) -> f64 {
        if self.yarn_mscale > 0.0 && self.yarn_mscale_all_dim > 0.0 {
            self.yarn_magnitude(self.yarn_mscale) / self.yarn_magnitude(self.yarn_mscale_all_dim)
        } else {
            self.yarn_magnitude(1.0)
        }
    }

    /// The elements of a head that RoPE rotates.
    fn rotary_dim(&self, shape: &Shape) -> Result<usize, Error> {
        let (factor, all) = (self.partial_rotary_factor, shape.head_dim());
        let size = (all as f64 * factor) as usize;
        let fits = size == all || (2..all).contains(&size) && size.is_multiple_of(2);
        let rule = format!("must select an even number of the {all} elements of a head");
        check(fits, "partial_rotary_factor", factor, &rule).map(|()| size)
    }

    /// LongRoPE's divisors of the frequencies, for short and for long sequences.
    pub(super) fn longrope_factors(&self) -> Result<Option<[Vec<f64>; 2]>, Error> {
        let parse = |field: &'static str, text: &str| {
            let number =
                |it: &str| it.trim().parse().ok().filter(|it: &f64| it.is_normal() && *it > 0.0);
            let all: Option<Vec<f64>> = text.split(',').map(number).collect();
            let rule = "must be positive numbers, separated by commas".into();
            all.ok_or_else(|| Error::Invalid { field, value: format!("{text:?}"), rule })
        };
        if self.longrope_short_factor.is_empty() {
            return Ok(None);
        }
        let short = parse("longrope_short_factor", &self.longrope_short_factor)?;
        Ok(Some([short, parse("longrope_long_factor", &self.longrope_long_factor)?]))
    }

    fn long_rope(&self, shape: &Shape, seq_len: usize) -> Result<Option<LongRope>, Error> {
        let Some([short, long]) = self.longrope_factors()? else { return Ok(None) };
        let count = self.rotary_dim(shape)? / 2;
        let rule = format!("must be {count} numbers, one for each frequency");
        for (field, all) in [("longrope_short_factor", &short), ("longrope_long_factor", &long)] {
            check(all.len() == count, field, format!("{} numbers", all.len()), &rule)?;
        }
        let factors = if seq_len > self.longrope_original_seq_len { long } else { short };
        Ok(Some(LongRope { factors, attention_factor: self.longrope_attention_factor }))
    }

    fn scales(&self, shape: &Shape) -> Scales {
        let factor = |factor: f64| Some(factor).filter(|it| *it != 1.0 && *it > 0.0);
        Scales {
            embedding: factor(self.embedding_multiplier),
            query: factor(self.attention_multiplier * (shape.head_dim() as f64).sqrt()),
            residual: factor(self.residual_multiplier),
            logits: factor(self.logits_scaling.recip()),
            logit_cap: Some(self.final_logit_softcapping).filter(|cap| *cap > 0.0),
        }
    }
}

fn layer_set(field: &'static str, text: &str, shape: &Shape) -> Result<BTreeSet<usize>, Error> {
    layers::parse(text, shape.n_layers).ok_or_else(|| Error::Invalid {
        field,
        value: format!("{text:?}"),
        rule: format!(
            "must list indexes below {} or slices, such as \"0,2\" or \"1::2\"",
            shape.n_layers
        ),
    })
}
