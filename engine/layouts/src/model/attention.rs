//! Attention beyond Llama's: latent keys and values, local layers, sinks and YaRN.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Declaration, Error, Initial, Outline, Shape, Split, check};

/// The default is Llama's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Attention {
    /// Multi-head latent attention.
    pub latent: Option<Latent>,
    /// The four projections have biases.
    pub bias: bool,
    /// Each head has a learned logit that takes part in the softmax.
    pub sinks: bool,
    /// Local attention, and the layers that use it instead of full causal attention.
    pub local: Option<(Local, BTreeSet<usize>)>,
    /// Layers without RoPE.
    pub nope_layers: BTreeSet<usize>,
    /// Scales the queries of the layers without RoPE.
    pub temperature: Option<Temperature>,
    /// In layers with RoPE, queries and keys pass an RMSNorm without weights.
    pub qk_l2_norm: bool,
    /// Stretches RoPE, in place of [`Shape::rope_scaling`].
    pub yarn: Option<Yarn>,
    /// Stretches RoPE with LongRoPE instead.
    #[serde(default)]
    pub long_rope: Option<LongRope>,
    /// A RoPE base, and the layers that use it without scaling.
    #[serde(default)]
    pub local_rope: Option<(f64, BTreeSet<usize>)>,
    /// The number of leading elements of a head that RoPE rotates, if not all.
    #[serde(default)]
    pub rotary_dim: Option<usize>,
    /// Attention logits become `cap · tanh(logit / cap)`.
    #[serde(default)]
    pub logit_cap: Option<f64>,
}

/// LongRoPE (arXiv 2402.13753).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LongRope {
    /// A divisor for each frequency.
    pub factors: Vec<f64>,
    /// A factor on the rotated queries and keys.
    pub attention_factor: f64,
}

/// Multi-head latent attention (arXiv 2405.04434). [`Shape::head_dim`] is the size of a query
/// head, with its rotated part.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Latent {
    /// The size of compressed queries; 0 if they are not compressed.
    pub q_lora_rank: usize,
    /// The size of compressed keys and values.
    pub kv_lora_rank: usize,
    /// The part of a query or key head that RoPE rotates.
    pub qk_rope_head_dim: usize,
    /// The size of a value head.
    pub v_head_dim: usize,
    /// Epsilon of the norms after compression.
    pub norm_eps: f64,
    /// A factor on the attention logits, besides the usual one.
    pub logit_scale: f64,
}

/// Attention to nearby tokens only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Local {
    /// A sliding window of this many tokens, including the token itself.
    Window(usize),
    /// The tokens of the same chunk of this size.
    Chunks(usize),
}

/// The factor `1 + scale · ln(1 + ⌊(position + 1) / floor⌋)`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Temperature {
    /// `floor_scale` in transformers.
    pub floor: f64,
    /// `attn_scale` in transformers.
    pub scale: f64,
}

/// YaRN (arXiv 2309.00071).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Yarn {
    /// How far long wavelengths are stretched.
    pub factor: f64,
    /// The context length before stretching.
    pub original_context: usize,
    /// Frequencies with more rotations than this in the original context are kept.
    pub beta_fast: f64,
    /// Frequencies with fewer rotations than this are stretched fully.
    pub beta_slow: f64,
    /// Rounds both limits outwards to whole frequency indexes.
    pub truncate: bool,
    /// A factor on the rotated queries and keys.
    pub attention_factor: f64,
}

impl Attention {
    pub(super) fn apply(&self, shape: &Shape, outline: &mut Outline) -> Result<(), Error> {
        if let Some((Local::Window(size) | Local::Chunks(size), _)) = self.local {
            check(size > 0, "sliding_window", size, "must be positive")?;
        }
        if let Some(latent) = self.latent {
            check(!self.bias, "attention_bias", true, "latent attention has no biases")?;
            latent.apply(shape, outline)?;
        }
        let (queries, keys) = (outline.facts.queries, outline.facts.keys);
        let biases = [
            ("wq", queries, Split::Rows),
            ("wk", keys, Split::Rows),
            ("wv", keys, Split::Rows),
            ("wo", shape.dim, Split::Copied),
        ];
        for (layer, block) in outline.blocks.iter_mut().enumerate() {
            if self.bias {
                for (projection, size, split) in biases {
                    let name = format!("attention.{projection}.bias");
                    block.push(Declaration::new(&name, &[size], split, Initial::Zeros));
                }
            }
            if self.sinks {
                let heads = [shape.n_heads];
                block.push(Declaration::new("attention.sinks", &heads, Split::Rows, deep(layer)));
            }
        }
        Ok(())
    }
}

impl Latent {
    fn apply(self, shape: &Shape, outline: &mut Outline) -> Result<(), Error> {
        use Split::{Columns, Copied, Rows};
        let Self { q_lora_rank, kv_lora_rank, qk_rope_head_dim: rope, v_head_dim, .. } = self;
        let (dim, heads, head_dim) = (shape.dim, shape.n_heads, shape.head_dim());
        let fits = |size| (1..=head_dim).contains(&size);
        let rule = format!("must be even, and from 2 to head_dim = {head_dim}");
        check(fits(rope) && rope.is_multiple_of(2), "qk_rope_head_dim", rope, &rule)?;
        let rule = format!("must be from 1 to head_dim = {head_dim}");
        check(fits(v_head_dim), "v_head_dim", v_head_dim, &rule)?;
        check(kv_lora_rank > 0, "kv_lora_rank", 0, "must be positive")?;
        let rule = "must equal n_heads with latent attention";
        check(shape.n_kv_heads == heads, "n_kv_heads", shape.n_kv_heads, rule)?;
        let declare = |name: &str, shape: &[usize], split, initial| {
            Declaration::new(&format!("attention.{name}.weight"), shape, split, initial)
        };
        for (layer, block) in outline.blocks.iter_mut().enumerate() {
            block.retain(|param| !param.name.starts_with("attention."));
            match q_lora_rank {
                0 => block.push(declare("wq", &[heads * head_dim, dim], Rows, SHALLOW)),
                rank => block.extend([
                    declare("wq_a", &[rank, dim], Copied, SHALLOW),
                    declare("q_norm", &[rank], Copied, Initial::Ones),
                    declare("wq_b", &[heads * head_dim, rank], Rows, SHALLOW),
                ]),
            }
            let kv_rows = heads * (head_dim - rope + v_head_dim);
            block.extend([
                declare("wkv_a", &[kv_lora_rank + rope, dim], Copied, SHALLOW),
                declare("kv_norm", &[kv_lora_rank], Copied, Initial::Ones),
                declare("wkv_b", &[kv_rows, kv_lora_rank], Rows, SHALLOW),
                declare("wo", &[dim, heads * v_head_dim], Columns, deep(layer)),
            ]);
        }
        outline.facts.kept.copied += 2 * (q_lora_rank + kv_lora_rank);
        outline.facts.kept.divided += heads * v_head_dim;
        Ok(())
    }
}

/// torchtitan's initialization of most matrices.
pub(super) const SHALLOW: Initial = Initial::Truncated { std: 0.02, bound: 2.0 };

/// torchtitan's depth-scaled initialization, whose deviation shrinks in later layers.
pub(super) fn deep(layer: usize) -> Initial {
    Initial::Truncated { std: 0.02 / (2.0 * (layer + 1) as f64).sqrt(), bound: 2.0 }
}
