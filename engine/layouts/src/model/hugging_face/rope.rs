//! The keys of a `config.json` that describe RoPE.

use serde_json::{Value, json};

use super::{Keys, Pretrained, merged};
use crate::model::{Features, LLAMA_3_1, RopeScaling};

const ORIGINAL: &str = "original_max_position_embeddings";

impl Keys {
    /// Returns the name of the RoPE section (`rope_scaling` in transformers 4, `rope_parameters` in
    /// 5) and its parameters, with defaults from the top-level keys.
    pub(in crate::model) fn rope_section(&self) -> Result<(&'static str, Self), String> {
        let is_set = |key: &&str| ![Value::Null, json!({})].contains(self.get(key));
        let section = ["rope_scaling", "rope_parameters"].into_iter().find(is_set);
        let given = section.map_or(json!({}), |key| self.get(key).clone());
        let section = section.unwrap_or_default();
        if given.as_object().is_none_or(|keys| keys.values().any(Value::is_object)) {
            return Err(self.refuse(section, "must be one set of parameters for all layers"));
        }
        let inherited = json!({
            "rope_type": given.get("type").unwrap_or(&json!("default")),
            "rope_theta": self.get("rope_theta"),
            "partial_rotary_factor": self.get("partial_rotary_factor"),
            "truncate": true,
            ORIGINAL: self.get("max_position_embeddings"),
        });
        Ok((section, Self(merged(inherited, given))))
    }

    /// Splits RoPE parameters that are given per layer type. Returns the keys with only the
    /// parameters of full attention, and the sliding layers' base, which defaults to `theta`.
    pub(in crate::model) fn rope_by_layer_type(&self, theta: f64) -> Result<(Self, f64), String> {
        let (all, types) = (self.get("rope_parameters"), ["full_attention", "sliding_attention"]);
        if all.as_object().is_some_and(|keys| keys.keys().any(|key| !types.contains(&&**key))) {
            return Err(
                self.refuse("rope_parameters", "must have parameters for each type of layer")
            );
        }
        let [full, sliding] = types.map(|kind| Self(merged(json!({}), all[kind].clone())));
        let plain = |key| sliding.only(key, &[json!("default")]);
        let theta =
            plain("rope_type").and(plain("type")).and(sliding.number_or("rope_theta", theta));
        let theta = theta.map_err(|why| format!("rope_parameters.sliding_attention.{why}"))?;
        let full = merged(full.0, self.get("rope_scaling").clone());
        Ok((self.with("rope_parameters", full).with("rope_scaling", Value::Null), theta))
    }

    /// Returns RoPE's base, its scaling (linear if `original_context` is 0), and the YaRN settings.
    pub(in crate::model) fn rope(&self) -> Result<(f64, Option<RopeScaling>, Features), String> {
        let (section, rope) = self.rope_section()?;
        rope.only("partial_rotary_factor", &[json!(1.0), json!(1), Value::Null])?;
        let original = || self.optional_size(ORIGINAL)?.map_or_else(|| rope.size(ORIGINAL), Ok);
        let mut features = Features::default();
        let mut scaling = || match rope.get("rope_type").as_str() {
            Some("default") => Ok(None),
            Some("linear") => Ok(Some(RopeScaling {
                factor: rope.number("factor")?,
                original_context: 0,
                ..LLAMA_3_1
            })),
            Some("llama3") => Ok(Some(RopeScaling {
                factor: rope.number("factor")?,
                low_freq_factor: rope.number("low_freq_factor")?,
                high_freq_factor: rope.number("high_freq_factor")?,
                original_context: original()?,
            })),
            Some("yarn") => {
                features = rope.yarn(original()?)?;
                Ok(None)
            }
            _ => {
                Err(rope.refuse("rope_type", "only default, linear, llama3 and yarn are supported"))
            }
        };
        let scaling = scaling().map_err(|why: String| format!("{section}.{why}"))?;
        Ok((rope.number("rope_theta")?, scaling.filter(|scaling| scaling.factor != 1.0), features))
    }

    fn yarn(&self, yarn_original_seq_len: usize) -> Result<Features, String> {
        let default = Features::default();
        let features = Features {
            yarn_factor: self.number("factor")?,
            yarn_original_seq_len,
            yarn_beta_fast: self.number_or("beta_fast", default.yarn_beta_fast)?,
            yarn_beta_slow: self.number_or("beta_slow", default.yarn_beta_slow)?,
            yarn_truncate: self.flag("truncate")?,
            yarn_mscale: self.number_or("mscale", 0.0)?,
            yarn_mscale_all_dim: self.number_or("mscale_all_dim", 0.0)?,
            ..default
        };
        let usual = features.yarn_attention_factor();
        if self.number_or("attention_factor", usual)? as f32 != usual as f32 {
            return Err(self.refuse("attention_factor", &format!("only {usual} is supported")));
        }
        Ok(features)
    }
}

/// The value of `rope_scaling`.
pub(in crate::model) fn rope_scaling(Pretrained { shape, features, .. }: &Pretrained) -> Value {
    if features.yarn_factor > 1.0 {
        let mut yarn = json!({
            "rope_type": "yarn",
            "factor": features.yarn_factor,
            "original_max_position_embeddings": features.yarn_original_seq_len,
            "beta_fast": features.yarn_beta_fast,
            "beta_slow": features.yarn_beta_slow,
            "truncate": features.yarn_truncate,
        });
        let scales =
            [("mscale", features.yarn_mscale), ("mscale_all_dim", features.yarn_mscale_all_dim)];
        for (key, scale) in scales.into_iter().filter(|(_, scale)| *scale > 0.0) {
            yarn[key] = json!(scale);
        }
        return yarn;
    }
    let Some(scaling) = shape.rope_scaling else { return Value::Null };
    if scaling.original_context == 0 {
        return json!({"rope_type": "linear", "factor": scaling.factor});
    }
    json!({
        "rope_type": "llama3",
        "factor": scaling.factor,
        "low_freq_factor": scaling.low_freq_factor,
        "high_freq_factor": scaling.high_freq_factor,
        "original_max_position_embeddings": scaling.original_context,
    })
}
