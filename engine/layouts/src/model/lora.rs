//! Low-rank adapters (arXiv 2106.09685) over frozen, optionally quantized weights (arXiv 2305.14314).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Moe;
use crate::model::{Declaration, Initial, Outline, Split, layers};

/// A linear layer `M` computes `M x + alpha / r · M.lora_B (M.lora_A dropout(x))`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lora {
    /// The rank.
    pub r: usize,
    /// The scale, times the rank.
    pub alpha: f64,
    /// The dropout probability of an adapter's input.
    pub dropout: f64,
    /// Linear layers by the end of their names, such as `wq`, `attention.wv` or `output`.
    pub target_modules: Vec<String>,
    /// How the frozen matrices of blocks are held.
    pub base: BaseFormat,
    /// The sorted tokens whose rows of the embedding and the head are trained too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<usize>,
}

/// How a frozen parameter is held in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BaseFormat {
    /// In the compute dtype.
    #[default]
    Plain,
    /// 4-bit NormalFloat, with a float32 scale for every 64 elements.
    Nf4,
    /// The same with 8-bit scales.
    Nf4Double,
}

impl Declaration {
    /// The linear layer whose matrix this is, in a block or the head. Routers do not count.
    #[must_use]
    pub fn linear_module(&self) -> Option<&str> {
        self.name
            .strip_suffix(".weight")
            .filter(|module| self.shape.len() == 2 && !module.ends_with("router.gate"))
    }
}

impl Lora {
    /// The trained parameters of a model. Fails if the model lacks a target.
    pub fn adapters(&self, model: &Outline) -> Result<Outline, String> {
        let matches = |module: &str, target: &str| {
            module.strip_suffix(target).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        let params = model.blocks.iter().chain([&model.head]).flatten();
        let known: BTreeSet<&str> = params.filter_map(Declaration::linear_module).collect();
        let is_known = |target: &String| known.iter().any(|module| matches(module, target));
        if self.target_modules.is_empty() || !self.target_modules.iter().all(is_known) {
            let known = Vec::from_iter(known).join(", ");
            return Err(format!(
                "lora.target_modules = {:?}: the model's linear layers are {known}",
                self.target_modules
            ));
        }
        let adapters = |unit: &Vec<Declaration>| {
            let linear = unit.iter().filter_map(|param| Some((param.linear_module()?, param)));
            let targets = linear.filter(|(module, _)| {
                self.target_modules.iter().any(|target| matches(module, target))
            });
            targets.flat_map(|(module, matrix)| self.declare(module, matrix)).collect()
        };
        let (mut embedding, mut head): (_, Vec<_>) = (Vec::new(), adapters(&model.head));
        if !self.tokens.is_empty() {
            if !head.is_empty() {
                return Err(
                    "lora.trainable_token_indices, which a larger model.vocab_size sets too, \
                            trains rows of the output head: remove lm_head from lora.target_modules"
                        .into(),
                );
            }
            let shape = [self.tokens.len(), model.facts.dim];
            let [input, mut output] = ["tok_embeddings", "output"].map(|module| {
                let name = format!("{module}.lora_tokens.weight");
                Declaration::new(&name, &shape, Split::Copied, Initial::Zeros)
            });
            output.tied = model.head.iter().any(|it| it.tied.is_some()).then(|| input.name.clone());
            (embedding, head) = (vec![input], vec![output]);
        }
        let blocks = model.blocks.iter().map(adapters).collect();
        Ok(Outline { embedding, blocks, head, facts: model.facts.clone() })
    }

    /// The format of a frozen parameter, which has its full name.
    #[must_use]
    pub fn format(&self, param: &Declaration) -> BaseFormat {
        let is_matrix = param.linear_module().is_some()
            || Moe::is_expert(&param.name) && param.shape.len() == 3;
        if is_matrix && param.name.starts_with("layers.") { self.base } else { BaseFormat::Plain }
    }

    fn declare(&self, module: &str, matrix: &Declaration) -> [Declaration; 2] {
        let (outputs, inputs) = (matrix.shape[0], matrix.shape[1]);
        let split = |own| if matrix.split == own { own } else { Split::Copied };
        // PEFT draws uniformly within this bound. A very wide truncated normal approximates that.
        let bound = 1.0 / (inputs as f64).sqrt();
        let uniform = Initial::Truncated { std: 1e3 * bound, bound };
        let name = |factor: &str| format!("{module}.lora_{factor}.weight");
        [
            Declaration::new(&name("A"), &[self.r, inputs], split(Split::Columns), uniform),
            Declaration::new(&name("B"), &[outputs, self.r], split(Split::Rows), Initial::Zeros),
        ]
    }
}

impl BaseFormat {
    /// Returns the elements and the bytes of one record, the unit in which a parameter is sharded.
    #[must_use]
    pub fn record(self, element_bytes: usize) -> (usize, usize) {
        match self {
            Self::Plain => (64, 64 * element_bytes),
            // Codes and their scale.
            Self::Nf4 => (64, 32 + 4),
            // Codes, 256 scales, and the scale and offset of those.
            Self::Nf4Double => (256 * 64, 256 * 32 + 256 + 4 + 4),
        }
    }
}

/// Sets the trained tokens, which are written as indexes and Python slices.
pub fn set_lora_tokens(lora: &mut Lora, text: &str, vocab_size: usize) -> Result<(), String> {
    let ids = layers::parse(text.trim_matches(['[', ']']), vocab_size);
    lora.tokens = Vec::from_iter(ids.filter(|ids| !ids.is_empty()).ok_or_else(|| {
        format!(
            "lora.trainable_token_indices = {text:?}: must be ids below model.vocab_size = \
             {vocab_size} or slices of them, such as \"2,100:104\""
        )
    })?);
    Ok(())
}
