//! What an architecture declares: its units with their parameters, and what may be done
//! with them.

use serde::{Deserialize, Serialize};

use super::Elements;

/// A named parameter.
#[derive(Clone, Debug, PartialEq)]
pub struct Declaration {
    /// Unique name; within an [`Outline`], that in its unit.
    pub name: String,
    /// Sizes of the dimensions; empty for a scalar.
    pub shape: Vec<usize>,
    /// How tensor parallelism divides it.
    pub split: Split,
    /// How it starts.
    pub initial: Initial,
    /// Whether weight decay applies.
    pub decay: bool,
    /// The parameter, of the same shape and split, that it always equals. Both have a
    /// gradient, and the sum is everybody's.
    pub tied: Option<String>,
}

/// What each rank of a tensor-parallel group holds of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// All of it. Its gradient is the sum of what the ranks compute, each from its
    /// own tokens or heads.
    Copied,
    /// Its part of the first dimension: of the outputs of a matrix, or of the
    /// vocabulary.
    Rows,
    /// Its part of the second dimension: of the inputs of a matrix.
    Columns,
}

/// The values with which a parameter starts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Initial {
    /// 0.
    Zeros,
    /// 1.
    Ones,
    /// Normal around 0.
    Normal {
        /// Standard deviation.
        std: f64,
    },
    /// The same, on condition that no value is beyond a bound.
    Truncated {
        /// Standard deviation.
        std: f64,
        /// Largest absolute value.
        bound: f64,
    },
}

/// A model as a chain of units: embedding, blocks, head.
#[derive(Clone, Debug, PartialEq)]
pub struct Outline {
    /// Parameters from token ids to what the first block takes.
    pub embedding: Vec<Declaration>,
    /// Parameters of each block. Elsewhere their names begin with `layers.N.`.
    pub blocks: Vec<Vec<Declaration>>,
    /// Parameters from what the last block gives to the logits.
    pub head: Vec<Declaration>,
    /// What else a mesh has to know.
    pub facts: Facts,
}

/// Sizes of a model, and what its units are written for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Facts {
    /// Number of token ids.
    pub vocab_size: usize,
    /// Width of what flows between units.
    pub dim: usize,
    /// Width of all queries of a block together; 0 without attention.
    pub queries: usize,
    /// Width of all keys of a block together, which is that of the values too.
    pub keys: usize,
    /// What a block keeps of each token for its backward pass; 0: guessed from its matrices.
    pub kept: Elements,
    /// What of it `selective_ac_option = "op"` computes again: outputs of norms and gates.
    pub cheap: Elements,
    /// What tensor parallelism divides, by what it is called. Empty where the units are not
    /// written for it.
    pub divides: Vec<(String, usize)>,
    /// Whether ranks may share sequences: tokens learn of each other by the engine's
    /// attention and positions alone. Only then does fine-tuning skip the padding.
    pub context_parallel: bool,
    /// Longest sequence, where the parameters set one.
    pub max_seq_len: Option<usize>,
}

impl Declaration {
    /// A parameter that decays and is tied to no other.
    #[must_use]
    pub fn new(name: &str, shape: &[usize], split: Split, initial: Initial) -> Self {
        let (name, shape) = (name.to_owned(), shape.to_vec());
        Self { name, shape, split, initial, decay: true, tied: None }
    }

    /// The embedding and the output projection as one matrix, which starts as the output.
    pub(super) fn tie(embedding: &mut Self, output: &mut Self) {
        embedding.initial = output.initial;
        output.tied = Some(embedding.name.clone());
    }
}

impl Outline {
    /// The parameters of each unit under their full names, in the order of the chain.
    pub fn units(&self) -> impl Iterator<Item = Vec<Declaration>> {
        let named = |(index, block): (usize, &Vec<Declaration>)| {
            let full = |own: &Declaration| {
                let name = format!("layers.{index}.{}", own.name);
                Declaration { name, ..own.clone() }
            };
            block.iter().map(full).collect()
        };
        let blocks = self.blocks.iter().enumerate().map(named);
        [self.embedding.clone()].into_iter().chain(blocks).chain([self.head.clone()])
    }

    /// All parameters under their full names.
    #[must_use]
    pub fn parameters(&self) -> Vec<Declaration> {
        self.units().flatten().collect()
    }
}
