//! The description of a model family. A family is one file with a [`Family`], plus its entry in
//! [`FAMILIES`]; configuration, engine and converters read nothing else about it.

use super::{
    Error, Extensions, Features, Outline, Shape, Variant, deepseek_v3, gemma2, gemma3, gpt_oss,
    gpt2, granite, hugging_face::Format, llama2, llama3, llama4, mistral, mixtral, olmo3, phi3,
    qwen2, qwen3, qwen3_moe, smollm3,
};

/// The built-in families. If several share a `model_type`, the first one loads such models.
pub static FAMILIES: &[&Family] = &[
    &llama3::FAMILY,
    &qwen3::FAMILY,
    &gpt2::FAMILY,
    &llama2::FAMILY,
    &mistral::FAMILY,
    &qwen2::FAMILY,
    &qwen3_moe::FAMILY,
    &deepseek_v3::FAMILY,
    &llama4::FAMILY,
    &gpt_oss::FAMILY,
    &gemma2::FAMILY,
    &gemma3::FAMILY,
    &phi3::FAMILY,
    &mixtral::FAMILY,
    &smollm3::FAMILY,
    &olmo3::FAMILY,
    &granite::FAMILY,
];

/// An architecture with its flavors, parameters and Hugging Face format.
#[derive(Debug)]
pub struct Family {
    /// `model.name`.
    pub name: &'static str,
    /// The values of `model.flavor`.
    pub flavors: &'static [&'static str],
    /// The flavors whose default `model.attn_mask_type` is `block_causal`.
    pub block_causal: &'static [&'static str],
    /// The forward pass.
    pub block: Block,
    /// Its norms and its activation.
    pub variant: Variant,
    /// Its `config.json` and tensor names in transformers.
    pub hugging_face: Format,
    /// transformers also pairs adjacent elements in RoPE, so no rows are permuted.
    pub interleaved_in_hugging_face: bool,
    pub(super) shape: fn(&str) -> Option<Shape>,
    pub(super) outline: fn(&Shape) -> Result<Outline, Error>,
    /// Returns a flavor's features for a sequence length.
    pub(super) features: fn(&Shape, usize) -> Features,
    /// Adds what all models of the family have, and no key changes.
    pub(super) specialize: fn(&mut Extensions),
}

/// A kind of transformer block. A linear layer has a bias if the outline declares one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// RMSNorm, grouped-query attention with RoPE, and SwiGLU.
    Llama {
        /// RoPE pairs adjacent elements, as Meta's code does, instead of the halves of a head.
        interleaved_rope: bool,
        /// Each query and key head has an RMSNorm.
        qk_norm: bool,
    },
    /// LayerNorm, learned positions and GELU.
    Gpt2,
}

impl Family {
    /// The family with this `model.name`. Fails with [`Error::Name`] if there is none.
    pub fn named(name: &str) -> Result<&'static Self, Error> {
        let family = FAMILIES.iter().copied().find(|family| family.name == name);
        family.ok_or_else(|| Error::Name { name: name.to_owned() })
    }

    /// The names of all families.
    #[must_use]
    pub fn names() -> Vec<&'static str> {
        FAMILIES.iter().map(|family| family.name).collect()
    }
}
