//! Mixtures of experts, with torchtitan's parameter names and shapes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::attention::{SHALLOW, deep};
use crate::model::{
    Declaration, Dimension, Elements, Error, Initial, Outline, Shape, Split, check,
};

/// Grouped matmuls need rows of whole 16-byte vectors.
const ALIGNMENT: usize = 8;
/// More expert biases would not fit one block of the layout, and so not one rank.
const MAX_EXPERTS: usize = 4096;

/// Token-choice top-k routing. No token is dropped.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Moe {
    /// The layers that have experts.
    pub layers: BTreeSet<usize>,
    /// Routed experts of a layer.
    pub num_experts: usize,
    /// Experts for each token.
    pub top_k: usize,
    /// The intermediate size of an expert.
    pub hidden_dim: usize,
    /// Experts that every token passes.
    pub num_shared_experts: usize,
    /// From the router's logits to scores.
    pub score_func: Scores,
    /// A token's chosen scores are scaled to add up to 1.
    pub route_norm: bool,
    /// A factor on the chosen scores, after any normalization.
    pub route_scale: Option<f64>,
    /// Scores weight the experts' inputs instead of their outputs.
    pub score_before_experts: bool,
    /// The router has a bias.
    pub gate_bias: bool,
    /// Into how many groups the experts fall, and from how many of them a token may choose.
    pub groups: Option<(usize, usize)>,
    /// Experts have a bias on their scores that only affects the choice (arXiv 2408.15664). It
    /// moves by this much in each step, towards an equal load.
    pub load_balance_coeff: Option<f64>,
    /// The weight of the auxiliary loss (arXiv 2101.03961), averaged over layers.
    pub aux_loss_coeff: f64,
    /// GPT-OSS's experts, which also have biases.
    pub clamped: Option<ClampedSwiglu>,
    /// The mesh's tensor dimension always divides the experts. With this, it divides the sequences
    /// of a micro-batch instead of the other matrices: expert parallelism.
    pub expert_parallel: bool,
    /// The tensor-parallel degree within expert parallelism: this many neighboring ranks share
    /// their sequences and divide the non-expert matrices. 0 counts as 1.
    #[serde(default)]
    pub tensor_parallel: usize,
}

/// The function that makes scores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scores {
    /// Over all experts.
    #[default]
    Softmax,
    /// Of each logit.
    Sigmoid,
}

/// `g · sigmoid(alpha · g) · (u + 1)`, with `g` at most `limit` and `u` within ±`limit`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClampedSwiglu {
    /// The slope of the gate.
    pub alpha: f64,
    /// The bound.
    pub limit: f64,
}

impl Moe {
    /// Whether a parameter has one slice for each expert, along its first dimension.
    #[must_use]
    pub fn is_expert(name: &str) -> bool {
        name.contains("moe.experts.")
    }

    /// Whether a parameter is the bias of [`Self::load_balance_coeff`], which no optimizer updates.
    #[must_use]
    pub fn is_balance_bias(name: &str) -> bool {
        name.ends_with("moe.expert_bias")
    }

    pub(super) fn apply(&self, shape: &Shape, outline: &mut Outline) -> Result<(), Error> {
        self.validate(shape)?;
        for &layer in &self.layers {
            let block = &mut outline.blocks[layer];
            block.retain(|param| !param.name.starts_with("feed_forward."));
            block.extend(self.declare(shape.dim, deep(layer)));
        }
        let (facts, shared) = (&mut outline.facts, self.hidden_dim * self.num_shared_experts);
        // Correct the activation sizes per token, as a mean over layers with evenly loaded experts.
        let mean = |elements: usize| elements * self.layers.len() / shape.n_layers;
        let routed = self.top_k * (4 * self.hidden_dim + 2 * shape.dim) + 2 * shape.dim;
        facts.kept.divided += mean(routed + 4 * shared);
        facts.kept.divided -= mean(4 * shape.hidden_dim());
        facts.cheap.divided += mean(self.top_k * self.hidden_dim + shared);
        facts.cheap.divided -= mean(shape.hidden_dim());
        facts.divides.extend((shared > 0).then(|| ("shared expert columns".into(), shared)));
        if self.expert_parallel {
            let tensor = self.tensor_parallel.max(1);
            // Keep only the sizes that `tensor` does not divide, for `Footprint::check` to refuse.
            facts.divides.retain(|(_, width)| !width.is_multiple_of(tensor));
            // Only `tensor` ranks share a sequence, so a copied activation exists that many times.
            for elements in [&mut facts.kept, &mut facts.cheap] {
                *elements =
                    Elements { copied: 0, divided: tensor * elements.copied + elements.divided };
            }
            let units =
                outline.blocks.iter_mut().chain([&mut outline.embedding, &mut outline.head]);
            units
                .flatten()
                .filter(|param| tensor == 1 && !Self::is_expert(&param.name))
                .for_each(|param| param.split = Split::Copied);
        }
        facts.divides.push((Dimension::Experts.label().into(), self.num_experts));
        Ok(())
    }

    fn declare(&self, dim: usize, deep: Initial) -> Vec<Declaration> {
        use Split::{Columns, Copied, Rows};
        let (experts, hidden, mut all) = (self.num_experts, self.hidden_dim, Vec::new());
        let mut add = |name: &str, shape: &[usize], split, initial| {
            all.push(Declaration::new(&format!("moe.{name}"), shape, split, initial));
        };
        add("router.gate.weight", &[experts, dim], Copied, deep);
        if self.gate_bias {
            add("router.gate.bias", &[experts], Copied, Initial::Zeros);
        }
        if self.load_balance_coeff.is_some() {
            add("expert_bias", &[experts], Copied, Initial::Zeros);
        }
        if self.clamped.is_some() {
            add("experts.mlp1_weight", &[experts, 2 * hidden, dim], Rows, deep);
            add("experts.mlp1_bias", &[experts, 2 * hidden], Rows, deep);
            add("experts.mlp2_weight", &[experts, dim, hidden], Rows, deep);
            add("experts.mlp2_bias", &[experts, dim], Rows, deep);
        } else {
            add("experts.w1", &[experts, hidden, dim], Rows, SHALLOW);
            add("experts.w2", &[experts, dim, hidden], Rows, deep);
            add("experts.w3", &[experts, hidden, dim], Rows, deep);
        }
        if let shared @ 1.. = hidden * self.num_shared_experts {
            add("shared_experts.w1.weight", &[shared, dim], Rows, SHALLOW);
            add("shared_experts.w2.weight", &[dim, shared], Columns, deep);
            add("shared_experts.w3.weight", &[shared, dim], Rows, deep);
        }
        all
    }

    fn validate(&self, shape: &Shape) -> Result<(), Error> {
        let Self { num_experts: experts, top_k, .. } = *self;
        let rule = format!("must be from 1 to {MAX_EXPERTS}");
        check((1..=MAX_EXPERTS).contains(&experts), "num_experts", experts, &rule)?;
        let has_layers = self.layers.last().is_none_or(|last| *last < shape.n_layers);
        check(has_layers, "n_layers", shape.n_layers, "must include the layers with experts")?;
        for (field, size) in [("dim", shape.dim), ("moe_inter_dim", self.hidden_dim)] {
            let rule =
                format!("must be a positive multiple of {ALIGNMENT} in a model with experts");
            check(size > 0 && size.is_multiple_of(ALIGNMENT), field, size, &rule)?;
        }
        let mut choices = experts;
        if let Some((groups, limited)) = self.groups {
            let rule = format!("must divide the {experts} experts into groups of at least 2");
            let divides = experts.is_multiple_of(groups) && experts > groups;
            check(divides, "num_expert_groups", groups, &rule)?;
            let rule = format!("must be from 1 to {groups}");
            check((1..=groups).contains(&limited), "num_limited_groups", limited, &rule)?;
            choices = experts / groups * limited;
        }
        let rule = format!("must be from 1 to {choices}");
        check((1..=choices).contains(&top_k), "top_k", top_k, &rule)
    }
}
