//! How a family's block differs from Llama's in its norms and its activation.

use super::{Declaration, Initial, Outline, Shape, Split};

/// What all models of a family with [`Block::Llama`](super::Block::Llama) have, and no key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Variant {
    /// `attention_norm` and `ffn_norm` normalize the inputs of the two sublayers.
    pub pre_norms: bool,
    /// `post_attention_norm` and `post_ffn_norm` normalize their outputs.
    pub post_norms: bool,
    /// A norm multiplies by `1 + weight`.
    pub zero_centered_norms: bool,
    /// One norm covers all query heads, and one all key heads.
    pub joint_qk_norm: bool,
    /// The gate is the tanh approximation of GELU, instead of SiLU.
    pub gelu: bool,
    /// Embeddings are multiplied by `√dim`.
    pub scales_embedding: bool,
}

impl Variant {
    /// Llama's own.
    pub const LLAMA: Self = Self {
        pre_norms: true,
        post_norms: false,
        zero_centered_norms: false,
        joint_qk_norm: false,
        gelu: false,
        scales_embedding: false,
    };

    /// Changes the norms in the outline of a Llama.
    pub(super) fn apply(self, shape: &Shape, mut outline: Outline) -> Outline {
        let (dim, queries, keys) = (shape.dim, outline.facts.queries, outline.facts.keys);
        let norm = |(name, size, split)| Declaration::new(name, &[size], split, Initial::Ones);
        let mut added = Vec::new();
        if self.post_norms {
            let names = ["post_attention_norm.weight", "post_ffn_norm.weight"];
            added.extend(names.map(|name| (name, dim, Split::Copied)));
            outline.facts.kept.divided += 2 * dim;
        }
        if self.joint_qk_norm {
            added.push(("attention.q_norm.weight", queries, Split::Rows));
            added.push(("attention.k_norm.weight", keys, Split::Rows));
            // Each norm keeps its input and its normalized values in float32.
            outline.facts.kept.divided += 4 * (queries + keys);
        }
        for block in &mut outline.blocks {
            let is_pre_norm =
                |name: &str| matches!(name, "attention_norm.weight" | "ffn_norm.weight");
            block.retain(|param| self.pre_norms || !is_pre_norm(&param.name));
            block.extend(added.iter().copied().map(norm));
        }
        if self.zero_centered_norms {
            let params = outline.blocks.iter_mut().flatten().chain(&mut outline.head);
            let norms = params.filter(|param| param.name.ends_with("norm.weight"));
            norms.for_each(|param| param.initial = Initial::Zeros);
            // Such norms keep their input in float32.
            outline.facts.kept.divided += 4 * dim;
        }
        outline
    }
}
