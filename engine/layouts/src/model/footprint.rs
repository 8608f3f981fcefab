//! What a mesh has to know of a model: small enough to travel with a job's configuration.

use serde::{Deserialize, Serialize};

use super::{Declaration, Facts, Initial, Outline, Split};
use crate::recompute::Keeps;

/// The sizes of a model's units, and what its units are written for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Footprint {
    /// Elements of all parameters; tied ones count once.
    pub parameters: usize,
    /// Number of blocks.
    pub layers: usize,
    /// Elements of the first unit.
    pub embedding: Elements,
    /// Elements of a block, the mean where they differ.
    pub block: Elements,
    /// Elements of the last unit.
    pub head: Elements,
    /// Names of the modules in the first and in the last unit.
    pub ends: [Vec<String>; 2],
    /// What the architecture says of itself.
    pub facts: Facts,
}

/// Elements, by what tensor parallelism does with them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elements {
    /// Every rank has them.
    pub copied: usize,
    /// Each rank has its part.
    pub divided: usize,
}

impl Footprint {
    /// That of an architecture.
    #[must_use]
    pub fn of(outline: &Outline) -> Self {
        let own = |params: &[Declaration]| {
            let params = params.iter().filter(|param| param.tied.is_none());
            params.map(|param| param.shape.iter().product::<usize>()).sum::<usize>()
        };
        let units = outline.blocks.iter().chain([&outline.embedding, &outline.head]);
        let parameters = units.map(|unit| own(unit)).sum();
        let layers = outline.blocks.len();
        let sum = outline.blocks.iter().map(|block| Elements::of(block)).fold(
            Elements::default(),
            |a, b| Elements { copied: a.copied + b.copied, divided: a.divided + b.divided },
        );
        let mean = |elements: usize| elements / layers.max(1);
        let mut facts = outline.facts.clone();
        if facts.kept == Elements::default() {
            let guessed = outline.blocks.first().map(|block| guess(block));
            (facts.kept, facts.cheap) = guessed.unwrap_or_default();
        }
        Self {
            parameters,
            layers,
            embedding: Elements::of(&outline.embedding),
            block: Elements { copied: mean(sum.copied), divided: mean(sum.divided) },
            head: Elements::of(&outline.head),
            ends: [&outline.embedding, &outline.head].map(|unit| modules(unit)),
            facts,
        }
    }

    /// Whether the model takes sequences of `seq_len` tokens, and can be divided over
    /// `tensor` × `context` ranks with them.
    ///
    /// # Errors
    /// One line with the numbers and the possible values.
    pub fn check(&self, tensor: u32, context: u32, seq_len: u32) -> Result<(), String> {
        if let Some(most) = self.facts.max_seq_len.filter(|most| *most < seq_len as usize) {
            return Err(format!(
                "training.seq_len = {seq_len}: the model has {most} positions \
                 (model.max_seq_len), which is the most"
            ));
        }
        let tensor = tensor.max(1) as usize;
        self.check_widths(tensor)?;
        if context > 1 && !self.facts.context_parallel {
            return Err(format!(
                "context_parallel_degree = {context}: the model is not written for it"
            ));
        }
        // Early and late tokens are paired, so that all ranks attend to as many.
        let halves = if context > 1 { 2 * u64::from(context) } else { 1 };
        let (parts, seq_len) = (halves * tensor as u64, u64::from(seq_len));
        if seq_len.is_multiple_of(parts) {
            return Ok(());
        }
        let (below, above) = (seq_len / parts * parts, seq_len.next_multiple_of(parts));
        let nearest = if below == 0 { above.to_string() } else { format!("{below} or {above}") };
        let formula = if context > 1 {
            format!("2 · cp {context} · tp {tensor}")
        } else {
            format!("tp {tensor}")
        };
        Err(format!(
            "training.seq_len = {seq_len} does not split into {formula} = {parts} parts: the \
             nearest is {nearest}"
        ))
    }

    fn check_widths(&self, tensor: usize) -> Result<(), String> {
        let widths = &self.facts.divides;
        if tensor > 1 && widths.is_empty() {
            return Err(format!(
                "tensor_parallel_degree = {tensor}: the model is not written for it"
            ));
        }
        let Some((what, width)) = widths.iter().find(|(_, width)| !width.is_multiple_of(tensor))
        else {
            return Ok(());
        };
        let most = widths.iter().map(|(_, width)| *width).min().unwrap_or(1);
        let divides =
            |tensor: &usize| widths.iter().all(|(_, width)| width.is_multiple_of(*tensor));
        let possible: Vec<String> =
            (1..=most).filter(divides).map(|tensor| tensor.to_string()).collect();
        Err(format!(
            "tensor_parallel_degree = {tensor} does not divide the model's {width} {what}: \
             possible are {}",
            possible.join(", ")
        ))
    }

    /// Elements that a block keeps of each token for its backward pass, on a rank that has
    /// one of `tensor` parts of its matrices.
    #[must_use]
    pub fn kept(&self, keeps: Keeps, tensor: u32) -> f64 {
        let Facts { dim, kept, cheap, .. } = &self.facts;
        match keeps {
            Keeps::All => kept.part(tensor),
            Keeps::Expensive => kept.part(tensor) - cheap.part(tensor),
            Keeps::Input => *dim as f64 / f64::from(tensor.max(1)),
        }
    }

    /// Floating-point operations of forward and backward, per token of a sequence of
    /// `seq_len`, by torchtitan's formula (full, not causal, attention).
    #[must_use]
    pub fn flops_per_token(&self, seq_len: usize) -> f64 {
        let dense = self.layers * self.block.all() + self.head.all();
        6.0 * dense as f64 + 12.0 * (self.layers * self.facts.queries * seq_len) as f64
    }
}

impl Elements {
    fn of(params: &[Declaration]) -> Self {
        let mut all = Self::default();
        params.iter().for_each(|param| all.add(param.split, param.shape.iter().product()));
        all
    }

    fn add(&mut self, split: Split, elements: usize) {
        let side = if split == Split::Copied { &mut self.copied } else { &mut self.divided };
        *side += elements;
    }

    /// Of one rank of a tensor-parallel group.
    #[must_use]
    pub fn part(self, tensor: u32) -> f64 {
        self.copied as f64 + self.divided as f64 / f64::from(tensor.max(1))
    }

    fn all(self) -> usize {
        self.copied + self.divided
    }
}

/// `norm` has `norm.weight`, and maybe `norm.bias`.
fn modules(unit: &[Declaration]) -> Vec<String> {
    let module = |param: &Declaration| match param.name.rsplit_once('.') {
        Some((module, _)) => module.to_owned(),
        None => param.name.clone(),
    };
    let mut modules: Vec<String> = unit.iter().map(module).collect();
    modules.dedup();
    modules
}

/// What the backward pass needs of a token: the outputs of matrices, or the inputs of those
/// that join what ranks computed apart, and both sides of a norm. Then what of it is cheap:
/// the outputs of norms.
fn guess(block: &[Declaration]) -> (Elements, Elements) {
    let (mut kept, mut cheap) = (Elements::default(), Elements::default());
    for param in block {
        match (param.shape.as_slice(), param.split) {
            (&[_, inputs], Split::Columns) => kept.add(param.split, inputs),
            (&[outputs, _], split) => kept.add(split, outputs),
            // What scales, and does not shift.
            (&[width], split) if param.initial == Initial::Ones => {
                kept.add(split, 2 * width);
                cheap.add(split, width);
            }
            _ => {}
        }
    }
    (kept, cheap)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::model::find;

    fn footprint(name: &str, flavor: &str) -> Footprint {
        Footprint::of(&find(name, flavor).unwrap().outline().unwrap())
    }

    #[test]
    fn operations_are_counted_as_torchtitan_does() {
        #[track_caller]
        fn check(flavor: &str, seq_len: usize, expected: f64) {
            let flops = footprint("llama3", flavor).flops_per_token(seq_len);
            assert!((flops / expected - 1.0).abs() < 1e-4, "{flavor}: {flops}");
        }
        check("debugmodel", 2048, 71_585_280.0);
        check("8B", 8192, 57.914e9);
        check("70B", 8192, 481.44e9);
        check("405B", 8192, 2625.4e9);
        check("byte-1M", 128, 6_888_192.0);
    }

    #[test]
    fn degrees_that_do_not_divide_are_refused_with_the_possible_ones() {
        #[track_caller]
        fn check(name: &str, flavor: &str, degrees: (u32, u32, u32), expected: &str) {
            let (tensor, context, seq_len) = degrees;
            let checked = footprint(name, flavor).check(tensor, context, seq_len);
            assert_eq!(checked.err().unwrap_or_default(), expected);
        }
        check("llama3", "byte-1M", (4, 2, 128), "");
        check("llama3", "70B", (8, 4, 8192), "");
        check(
            "llama3",
            "byte-1M",
            (3, 1, 128),
            "tensor_parallel_degree = 3 does not divide the model's 8 query heads: possible are \
             1, 2, 4",
        );
        check(
            "llama3",
            "byte-1M",
            (8, 1, 128),
            "tensor_parallel_degree = 8 does not divide the model's 4 key and value heads: \
             possible are 1, 2, 4",
        );
        check("gpt2", "124M", (2, 1, 128), "");
        check(
            "llama3",
            "byte-1M",
            (2, 3, 128),
            "training.seq_len = 128 does not split into 2 · cp 3 · tp 2 = 12 parts: the nearest \
             is 120 or 132",
        );
        check(
            "llama3",
            "byte-1M",
            (4, 1, 3),
            "training.seq_len = 3 does not split into tp 4 = 4 parts: the nearest is 4",
        );
        check(
            "gpt2",
            "byte-1M",
            (1, 1, 2048),
            "training.seq_len = 2048: the model has 1024 positions (model.max_seq_len), which is \
             the most",
        );
    }

    #[test]
    fn what_units_are_not_written_for_is_refused() {
        let mut own = footprint("llama3", "byte-1M");
        own.facts = Facts { vocab_size: 256, dim: 128, ..Facts::default() };
        assert_eq!(own.check(1, 1, 100), Ok(()));
        let why = |tensor, context| own.check(tensor, context, 128).unwrap_err();
        assert_eq!(why(2, 1), "tensor_parallel_degree = 2: the model is not written for it");
        assert_eq!(why(1, 2), "context_parallel_degree = 2: the model is not written for it");
    }

    #[test]
    fn what_a_block_keeps_is_guessed_where_nobody_says() {
        let mut outline = find("gpt2", "124M").unwrap().outline().unwrap();
        let said = outline.facts.kept;
        outline.facts.kept = Elements::default();
        let guessed = Footprint::of(&outline).facts.kept;
        let ratio = guessed.all() as f64 / said.all() as f64;
        assert!((0.8..1.4).contains(&ratio), "{guessed:?}, not {said:?}");
    }
}
