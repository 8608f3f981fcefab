//! What can be said about a model without computing with it.
//!
//! A [`Shape`] has the sizes of a decoder, and is found by a name and a flavor. For a shape
//! an architecture declares its parameters, unit by unit: an [`Outline`]. A [`Footprint`] is
//! what a mesh has to know of a model, whoever wrote it. A [`Family`] describes a built-in one.

mod attention;
mod deepseek_v3;
mod dimension;
mod extensions;
mod family;
mod features;
mod float8;
mod footprint;
mod gemma2;
mod gemma3;
mod gpt2;
mod gpt_oss;
mod granite;
pub mod hugging_face;
mod layers;
mod llama2;
mod llama3;
mod llama4;
mod lora;
mod mistral;
mod mixtral;
mod moe;
mod olmo3;
mod outline;
mod phi3;
mod qwen2;
mod qwen3;
mod qwen3_moe;
mod scales;
mod smollm3;
pub mod variant;

use serde::{Deserialize, Serialize};

pub(crate) use self::{dimension::Dimension, variant::Variant};
pub use attention::{Attention, Latent, Local, LongRope, Temperature, Yarn};
pub use extensions::{Extensions, expert_batches};
pub use family::{Block, FAMILIES, Family};
pub use features::Features;
pub use float8::{Float8, Float8Recipe, check_float8_shards};
pub use footprint::{Elements, Footprint};
pub use llama3::LLAMA_3_1;
pub use lora::{BaseFormat, Lora, set_lora_tokens};
pub use moe::{ClampedSwiglu, Moe, Scores};
pub use outline::{Declaration, Facts, Initial, Outline, Split};
pub use scales::Scales;

/// The sizes of a decoder. Field names are torchtitan's model arguments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shape {
    /// The architecture.
    pub name: String,
    /// Which of its shapes this one is, or began as.
    pub flavor: String,
    /// Width of the residual stream.
    pub dim: usize,
    /// Number of decoder blocks.
    pub n_layers: usize,
    /// Query heads.
    pub n_heads: usize,
    /// Key and value heads (grouped-query attention); divides `n_heads`.
    pub n_kv_heads: usize,
    /// Width of a head; none: `dim / n_heads`.
    pub head_dim: Option<usize>,
    /// Number of token ids.
    pub vocab_size: usize,
    /// Width within the feed-forward layers; none: by the two fields that follow.
    pub hidden_dim: Option<usize>,
    /// The feed-forward width is rounded up to a multiple of this.
    pub multiple_of: usize,
    /// Factor on the feed-forward width before rounding.
    pub ffn_dim_multiplier: Option<f64>,
    /// Added to the mean square, or the variance, in norms.
    pub norm_eps: f64,
    /// Base of the rotary frequencies; none where positions are learned.
    pub rope_theta: Option<f64>,
    /// Llama 3.1's stretching of the rotary frequencies, if any.
    pub rope_scaling: Option<RopeScaling>,
    /// Positions that are learned, if they are.
    pub max_seq_len: Option<usize>,
    /// Whether the output projection is the embedding's matrix.
    pub enable_weight_tying: bool,
}

/// Llama 3.1's rotary scaling: long wavelengths are stretched by `factor`,
/// short ones kept, those between interpolated.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RopeScaling {
    /// How far long wavelengths are stretched.
    pub factor: f64,
    /// Wavelengths above `original_context / low_freq_factor` are stretched fully.
    pub low_freq_factor: f64,
    /// Wavelengths below `original_context / high_freq_factor` are kept.
    pub high_freq_factor: f64,
    /// Context length, in tokens, that the unscaled frequencies were made for.
    /// With 0, all wavelengths are stretched fully, which is linear scaling.
    pub original_context: usize,
}

/// A shape that no model can have.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// No such architecture.
    #[error("unknown model {name:?}: the available models are {}", Family::names().join(", "))]
    Name {
        /// `model.name` of the configuration.
        name: String,
    },
    /// No such shape of it.
    #[error("unknown model {name:?} flavor {flavor:?}: {name} has the sizes {}", known.join(", "))]
    Flavor {
        /// `model.name` of the configuration.
        name: String,
        /// `model.flavor` of the configuration.
        flavor: String,
        /// Those that there are.
        known: Vec<&'static str>,
    },
    /// A field breaks the rule of its documentation.
    #[error("model.{field} = {value}: {rule}")]
    Invalid {
        /// Field of [`Shape`].
        field: &'static str,
        /// What it holds.
        value: String,
        /// What it must be.
        rule: String,
    },
}

/// The flavor of a model whose sizes all come from a `config.json`.
pub const PRETRAINED: &str = "pretrained";

/// The reserved model names. A custom worker may redefine the other [`FAMILIES`].
pub const NAMES: [&str; 3] = ["llama3", "qwen3", "gpt2"];

/// The shapes of an architecture that have a name; none for one that is not known here.
#[must_use]
pub fn flavors(name: &str) -> &'static [&'static str] {
    Family::named(name).map_or(&[], |family| family.flavors)
}

/// The shape of a named model. Its experts and attention variants are in [`Features::of`].
///
/// # Errors
/// [`Error::Name`] and [`Error::Flavor`].
pub fn find(name: &str, flavor: &str) -> Result<Shape, Error> {
    // torchtitan has one name for Qwen 3 with and without experts.
    let has_experts =
        name == "qwen3" && flavor != "byte-1M" && qwen3_moe::FAMILY.flavors.contains(&flavor);
    let name = if has_experts { qwen3_moe::FAMILY.name } else { name };
    let known = flavors(name).iter().copied().find(|known| known.eq_ignore_ascii_case(flavor));
    let flavor = known.unwrap_or(flavor);
    let shape = (Family::named(name)?.shape)(if flavor == PRETRAINED { "byte-1M" } else { flavor });
    let (name, flavor) = (name.to_owned(), flavor.to_owned());
    match shape {
        Some(shape) => Ok(Shape { name, flavor, ..shape }),
        None => {
            let known = flavors(&name).to_vec();
            Err(Error::Flavor { name, flavor, known })
        }
    }
}

/// A Llama of a million parameters over bytes.
impl Default for Shape {
    fn default() -> Self {
        Self {
            name: "llama3".into(),
            flavor: "byte-1M".into(),
            dim: 128,
            n_layers: 4,
            n_heads: 8,
            n_kv_heads: 4,
            head_dim: None,
            vocab_size: 256,
            hidden_dim: None,
            multiple_of: 256,
            ffn_dim_multiplier: None,
            norm_eps: 1e-5,
            rope_theta: Some(500_000.0),
            rope_scaling: None,
            max_seq_len: None,
            enable_weight_tying: false,
        }
    }
}

impl Shape {
    /// Width of one attention head.
    #[must_use]
    pub fn head_dim(&self) -> usize {
        self.head_dim.unwrap_or_else(|| self.dim / self.n_heads)
    }

    /// Width of the feed-forward hidden layer. Unless it is given, torchtitan's rule:
    /// `8·dim/3`, times the multiplier, rounded up to `multiple_of`.
    #[must_use]
    pub fn hidden_dim(&self) -> usize {
        if let Some(width) = self.hidden_dim {
            return width;
        }
        let hidden = 8 * self.dim / 3;
        let hidden = match self.ffn_dim_multiplier {
            Some(factor) => (factor * hidden as f64) as usize,
            None => hidden,
        };
        hidden.div_ceil(self.multiple_of) * self.multiple_of
    }

    /// What its architecture declares.
    ///
    /// # Errors
    /// [`Error::Name`] for one that is not known here, [`Error::Invalid`] for the first
    /// field that breaks its rule.
    pub fn outline(&self) -> Result<Outline, Error> {
        self.validate()?;
        let family = Family::named(&self.name)?;
        Ok(family.variant.apply(self, (family.outline)(self)?))
    }

    /// Checks the rules that the fields document.
    fn validate(&self) -> Result<(), Error> {
        let positive = [
            ("dim", Some(self.dim)),
            ("n_layers", Some(self.n_layers)),
            ("n_heads", Some(self.n_heads)),
            ("n_kv_heads", Some(self.n_kv_heads)),
            ("head_dim", self.head_dim),
            ("vocab_size", Some(self.vocab_size)),
            ("hidden_dim", self.hidden_dim),
            ("multiple_of", Some(self.multiple_of)),
            ("max_seq_len", self.max_seq_len),
        ];
        for (field, value) in positive {
            check(value != Some(0), field, 0, "must be positive")?;
        }
        let heads = self.n_heads;
        let whole = self.head_dim.is_some() || self.dim.is_multiple_of(heads);
        let even = self.rope_theta.is_none() || self.head_dim().is_multiple_of(2);
        let width = self.head_dim.map_or(("dim", self.dim), |width| ("head_dim", width));
        let rule = match self.head_dim {
            None => format!("must split into {heads} heads of an even width"),
            Some(_) => "must be even".into(),
        };
        check(whole && even, width.0, width.1, &rule)?;
        let rule = format!("must divide n_heads = {heads}");
        check(heads.is_multiple_of(self.n_kv_heads), "n_kv_heads", self.n_kv_heads, &rule)?;
        let factor = self.ffn_dim_multiplier.unwrap_or(1.0);
        let finite = |x: f64| x.is_finite() && x > 0.0;
        check(finite(factor), "ffn_dim_multiplier", factor, "must be positive")?;
        check(finite(self.norm_eps), "norm_eps", self.norm_eps, "must be positive")?;
        if let Some(RopeScaling { low_freq_factor: low, high_freq_factor: high, .. }) =
            self.rope_scaling
        {
            check(
                high >= low,
                "rope_high_freq_factor",
                high,
                &format!("must be at least the low one, {low}"),
            )?;
        }
        let theta = self.rope_theta.unwrap_or(f64::MAX);
        check(theta > 1.0, "rope_theta", theta, "must exceed 1")
    }
}

fn check(good: bool, field: &'static str, value: impl ToString, rule: &str) -> Result<(), Error> {
    if good {
        return Ok(());
    }
    Err(Error::Invalid { field, value: value.to_string(), rule: rule.to_owned() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[track_caller]
    fn check(name: &str, flavor: &str, hidden: usize, elements: usize) {
        let shape = find(name, flavor).unwrap();
        assert_eq!(shape.hidden_dim(), hidden);
        assert_eq!(Footprint::of(&shape.outline().unwrap()).parameters, elements, "{flavor}");
    }

    #[test]
    fn flavors_have_the_sizes_that_are_published() {
        check("llama3", "debugmodel", 768, 6_163_712);
        check("llama3", "8B", 14336, 8_030_261_248);
        check("llama3", "70B", 28672, 70_553_706_496);
        check("llama3", "405B", 53248, 405_853_388_800);
        check("llama3", "byte-1M", 512, 1_049_728);
        check("qwen3", "0.6B", 3072, 596_049_920);
        check("qwen3", "8B", 12288, 8_190_735_360);
        check("llama2", "7B", 11008, 6_738_415_616);
        check("llama2", "13B", 13824, 13_015_864_320);
        check("llama2", "70B", 28672, 68_976_648_192);
        check("llama2", "TinyLlama-1.1B", 5632, 1_100_048_384);
        check("mistral", "7B", 14336, 7_248_023_552);
        check("qwen2", "0.5B", 4864, 494_032_768);
        check("qwen2", "1.5B", 8960, 1_543_714_304);
        check("qwen2", "3B", 11008, 3_085_938_688);
        check("qwen2", "7B", 18944, 7_615_616_512);
        check("qwen2", "14B", 13824, 14_770_033_664);
        check("qwen2", "32B", 27648, 32_763_876_352);
        check("qwen2", "72B", 29568, 72_706_203_648);
        check("gemma2", "2B", 9216, 2_614_341_888);
        check("gemma2", "9B", 14336, 9_241_705_984);
        check("gemma3", "1B", 6912, 999_885_952);
        check("phi3", "14B", 17920, 14_659_507_200);
        check("smollm3", "3B", 11008, 3_075_098_624);
        check("olmo3", "7B", 11008, 7_298_011_136);
        check("granite", "8B", 12800, 8_170_864_640);
        check("gpt2", "124M", 3072, 124_439_808);
        check("gpt2", "1558M", 6400, 1_557_611_200);
    }

    #[test]
    fn every_flavor_is_a_model() {
        for name in Family::names() {
            for flavor in flavors(name) {
                let outline = find(name, flavor).unwrap().outline();
                assert!(outline.is_ok(), "{name} {flavor}: {outline:?}");
            }
        }
    }

    #[test]
    fn what_is_unknown_lists_what_is_known() {
        let text = find("llama3", "7B").unwrap_err().to_string();
        assert!(text.contains("\"7B\"") && text.contains("byte-1M"), "{text}");
        let text = find("bert", "base").unwrap_err().to_string();
        assert!(text.starts_with("unknown model \"bert\": the available models are llama3, "));
    }

    #[test]
    fn a_broken_shape_names_the_field() {
        #[track_caller]
        fn check(shape: Shape, expected: &str) {
            assert_eq!(shape.outline().unwrap_err().to_string(), expected);
        }
        let good = Shape::default();
        let heads = Shape { n_heads: 7, ..good.clone() };
        check(heads, "model.dim = 128: must split into 7 heads of an even width");
        let groups = Shape { n_kv_heads: 3, ..good.clone() };
        check(groups, "model.n_kv_heads = 3: must divide n_heads = 8");
        check(Shape { head_dim: Some(31), ..good }, "model.head_dim = 31: must be even");
        let grouped = Shape { n_kv_heads: 4, ..find("gpt2", "byte-1M").unwrap() };
        check(
            grouped,
            "model.n_kv_heads = 4: must equal n_heads = 8, because gpt2 has no grouped-query \
             attention",
        );
    }
}
