//! What a model has beyond its [`Shape`]: experts, attention variants, adapters and quantization.

use serde::{Deserialize, Serialize};

use super::{Attention, Block, Error, Family, Float8, Lora, Moe, Outline, Scales, Shape, check};

/// The default is a dense model that is trained in full.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Extensions {
    /// Mixtures of experts in place of feed-forward layers.
    pub moe: Option<Moe>,
    /// How attention differs from Llama's.
    pub attention: Attention,
    /// Trains adapters, and freezes everything else.
    pub lora: Option<Lora>,
    /// Computes linear layers in float8.
    pub float8: Option<Float8>,
    /// Constant factors on activations.
    #[serde(default)]
    pub scales: Scales,
}

impl Extensions {
    /// Extends the `outline` of `shape` to the whole model, without adapters.
    /// Fails with [`Error::Invalid`] for the first setting that the model cannot have.
    pub fn apply(&self, shape: &Shape, mut outline: Outline) -> Result<Outline, Error> {
        let is_llama =
            Family::named(&shape.name).is_ok_and(|of| matches!(of.block, Block::Llama { .. }));
        let is_plain = self.moe.is_none()
            && self.attention == Attention::default()
            && self.scales == Scales::default();
        let rule = "it has no experts or attention variants";
        check(is_llama || is_plain, "name", &shape.name, rule)?;
        let rule = "float8 needs trained weights, and LoRA freezes them: use quantize.base instead";
        check(self.float8.is_none() || self.lora.is_none(), "converters", "float8", rule)?;
        let has_gelu = Family::named(&shape.name).is_ok_and(|of| of.variant.gelu);
        check(!has_gelu || self.moe.is_none(), "name", &shape.name, "it has no experts")?;
        self.attention.apply(shape, &mut outline)?;
        if let Some(moe) = &self.moe {
            moe.apply(shape, &mut outline)?;
        }
        Ok(outline)
    }
}

/// The number of groups among which `ranks` expert-parallel ranks divide a micro-batch's sequences.
#[must_use]
pub fn expert_batches(extensions: &Extensions, ranks: usize) -> usize {
    match &extensions.moe {
        Some(moe) if moe.expert_parallel => (ranks / moe.tensor_parallel.max(1)).max(1),
        _ => 1,
    }
}
