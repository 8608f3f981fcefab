//! The lengths of a fine-tune's examples, from a sample of its prepared sequences.
//!
//! Padding and the boundaries between examples decide how much a step computes, so the estimates of
//! `elastic plan` and the MFU of the progress lines depend on them.

use std::num::NonZeroU64;

use datasets::{
    Mixture, TokenFile,
    examples::{self, MASKED, STARTS},
    used_tokens,
};
use layouts::cost::Fill;
use settings::Config;
use trajectory::permutation::Permutation;

use super::{dataset, validation};

/// The most sequences and tokens that a sample reads.
const MAX_SEQUENCES: u64 = 4096;
const MAX_TOKENS: u64 = 4 << 20;
/// The steps over which the wait for the slowest rank is averaged.
const STEPS: usize = 64;

/// Sums over the sampled sequences.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lengths {
    /// The tokens of the examples, and those of them that are in the loss.
    tokens: usize,
    targets: usize,
    /// The sum of the squares of the examples' lengths.
    squares: f64,
    /// The tokens of each sequence, without its padding.
    used: Vec<usize>,
    /// The tokens that the engine computes for each micro-batch, in random order.
    micro_batches: Vec<usize>,
    /// The sequences of a micro-batch.
    batch: usize,
    /// Whether the head skips the tokens that are not in the loss.
    skips_unlabelled: bool,
    /// Set if only one record in so many was prepared.
    pub(crate) sampling: Option<NonZeroU64>,
}

impl Lengths {
    /// `None` unless the job is a fine-tune whose examples can be read on this machine.
    pub(crate) fn sample(config: &Config) -> Option<Self> {
        if !config.sft.enable {
            return None;
        }
        let corpus = dataset::open(config).ok()?;
        let seq_len = u64::from(config.training.seq_len.max(1));
        // A long example that is drawn twice would make micro-batches that the job never has.
        let all = corpus.train.samples_in_one_pass(seq_len).max(1);
        let count = sample_size(config).min(all);
        // Shuffle, with seed 0 and epoch 0, because preparation has sorted the sequences by length.
        let order = Permutation::new(0, 0, count);
        let places = (0..count).map(|index| spread(&corpus.train, seq_len, order.at(index), count));
        Self::read(config, &corpus.train, places)
    }

    /// The same for the micro-batches that a validation reads, which are the first held-out ones.
    /// Only one record in `sampling` may have been prepared.
    pub(crate) fn sample_held_out(config: &Config, sampling: Option<NonZeroU64>) -> Option<Self> {
        let corpus = dataset::open(config).ok()?;
        let (mixture, one_in) = (corpus.validation.as_ref()?, sampling.map_or(1, u64::from));
        let held_out = validation::held_out(config, &corpus)? * one_in;
        let all = validation::micro_batches(config, held_out).div_ceil(one_in);
        let batch = u64::from(config.micro_batch_size().max(1));
        let count = all.min(sample_size(config) / batch);
        let positions =
            (0..count).flat_map(|index| (index * all / count * batch..).take(batch as usize));
        Self::read(config, mixture, positions.map(|position| Some(mixture.locate(position))))
    }

    /// Reads the sequences at `places`, each of which is a dataset and an index in it.
    fn read(
        config: &Config,
        mixture: &Mixture,
        places: impl Iterator<Item = Option<(usize, u64)>>,
    ) -> Option<Self> {
        if mixture.files().iter().any(TokenFile::is_remote) {
            return None;
        }
        let seq_len = u64::from(config.training.seq_len.max(1));
        let mut lengths = Self::default();
        for place in places {
            let (dataset, index) = place?;
            let (file, first) = (&mixture.files()[dataset], index * seq_len);
            let mut tokens = Vec::new();
            file.decode(first, &file.read_bytes(first, seq_len as usize).ok()?, &mut tokens)
                .ok()?;
            lengths.add(&tokens);
        }
        lengths.regroup(config);
        (lengths.targets > 0).then_some(lengths)
    }

    /// Forms the micro-batches of `config` from the sampled sequences.
    pub(crate) fn regroup(&mut self, config: &Config) {
        let batch = config.micro_batch_size().max(1) as usize;
        let compaction = startup::dataset::compaction(config);
        let full = [batch, config.training.seq_len.max(1) as usize];
        // A sample that ends within a micro-batch starts over.
        let count = self.used.len().next_multiple_of(batch);
        let used = Vec::from_iter(self.used.iter().copied().cycle().take(count));
        let tokens = |used| compaction.map_or(full, |it| it.shape(used)).into_iter().product();
        self.micro_batches = used.chunks(batch).map(tokens).collect();
        self.batch = batch;
        self.skips_unlabelled = compaction.is_some();
    }

    pub(crate) fn with_sampling(self, sampling: Option<NonZeroU64>) -> Self {
        Self { sampling, ..self }
    }

    /// Adds a sequence, and returns its length without padding.
    fn add(&mut self, tokens: &[i64]) -> usize {
        let has = |token: &i64, flag: u32| examples::split(*token).1 & flag != 0;
        let used = &tokens[..used_tokens(tokens)];
        for example in used.chunk_by(|_, next| !has(next, STARTS)) {
            self.squares += (example.len() as f64).powi(2);
        }
        self.used.push(used.len());
        self.tokens += used.len();
        self.targets += used.iter().filter(|token| !has(token, MASKED)).count();
        used.len()
    }

    /// The size of the sample.
    pub(crate) fn sequences(&self) -> usize {
        self.used.len()
    }

    /// The mean tokens of a sequence, without padding.
    pub(crate) fn useful(&self) -> f64 {
        self.tokens as f64 / self.used.len() as f64
    }

    /// The mean tokens of a sequence, including the padding that the engine computes.
    pub(crate) fn computed(&self) -> f64 {
        self.micro_batches.iter().sum::<usize>() as f64
            / (self.micro_batches.len() * self.batch) as f64
    }

    /// The mean length of the sequences in the sample's fullest micro-batch.
    pub(crate) fn fullest(&self) -> u32 {
        self.micro_batches.iter().max().map_or(0, |tokens| tokens.div_ceil(self.batch) as u32)
    }

    /// The slowest rank's average sequence, if each of the `ranks` runs `turns` micro-batches.
    pub(crate) fn fill(&self, turns: u32, ranks: u32) -> Fill {
        let mut lengths = self.micro_batches.iter().cycle();
        // More ranks or turns would only repeat the sample.
        let ranks = (ranks as usize).clamp(1, self.micro_batches.len());
        let turns = (turns as usize).clamp(1, self.micro_batches.len());
        let steps = STEPS.max(self.micro_batches.len() / (ranks * turns));
        let mut slowest = 0;
        for _ in 0..steps {
            let shares = (0..ranks).map(|_| lengths.by_ref().take(turns).sum::<usize>());
            slowest += shares.max().unwrap_or(0);
        }
        let length = slowest as f64 / (steps * turns * self.batch) as f64;
        let labelled = if self.skips_unlabelled { self.loss_share() } else { 1.0 };
        Fill { length, context: self.context(), labelled }
    }

    /// The FLOPs of the examples, divided by their tokens that are in the loss. Padding is no work.
    pub(crate) fn flops_per_target(&self, config: &Config) -> f64 {
        // On average, a token attends to half of its example.
        let context = (self.context() / 2.0) as usize;
        config.flops_per_token(context, self.loss_share()) / self.loss_share()
    }

    fn loss_share(&self) -> f64 {
        self.targets as f64 / self.tokens as f64
    }

    /// The mean length of the example that a token belongs to.
    fn context(&self) -> f64 {
        self.squares / self.tokens as f64
    }
}

/// The sequences of a sample, in whole micro-batches.
fn sample_size(config: &Config) -> u64 {
    let sequences = MAX_TOKENS / u64::from(config.training.seq_len.max(1));
    sequences.clamp(1, MAX_SEQUENCES).next_multiple_of(config.micro_batch_size().max(1).into())
}

/// The place of the sequence at `position`, of `count` that are spread evenly over the mixture.
fn spread(mixture: &Mixture, seq_len: u64, position: u64, count: u64) -> Option<(usize, u64)> {
    let (dataset, index_in_dataset) = mixture.locate(position);
    let file = &mixture.files()[dataset];
    let sequences = file.header().count.saturating_sub(1) / seq_len;
    if sequences == 0 {
        return None;
    }
    let share = mixture.counts(count)[dataset];
    // Cut the file into `share` equal parts, and take the sequence in the middle of this part.
    Some((dataset, (2 * index_in_dataset + 1) * sequences / (2 * share)))
}

#[cfg(test)]
mod tests {
    use settings::split_arguments;
    use startup::Resolved;

    use super::*;

    /// Two examples of 6 and 2 tokens, of which 3 and 1 are in the loss, and then padding.
    fn sequence() -> Vec<i64> {
        let first = STARTS | MASKED;
        let flags = [first, MASKED, MASKED, 0, 0, 0, first, 0, first, MASKED];
        Vec::from_iter(flags.map(|flags| i64::from(flags) << 32))
    }

    #[test]
    fn a_fine_tunes_flops_leave_out_padding_other_examples_and_frozen_gradients() {
        let mut lengths = Lengths::default();
        assert_eq!(lengths.add(&sequence()), 8);
        let flops = |more: &[&str]| {
            let arguments = ["--model.flavor=8B", "--training.seq_len=8192"].iter().chain(more);
            let (_, keys) = split_arguments(arguments.map(|it| (*it).to_owned()).collect());
            let config = Resolved::load(None, &keys).expect("a job").config;
            4.0 * lengths.flops_per_target(&config)
        };
        // The blocks' weights for 8 tokens, and the head's for 4.
        let weights = 8.0 * 6.98e9 + 4.0 * 0.525e9;
        for (more, passes) in [(&[][..], 3.0), (&["--lora.r=8"][..], 2.0)] {
            let error = flops(more) / (2.0 * passes * weights) - 1.0;
            assert!(error.abs() < 1e-3, "{more:?}: {error}");
        }
    }
}
