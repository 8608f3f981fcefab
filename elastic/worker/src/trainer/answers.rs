//! Has a fine-tuned model answer some held-out prompts, for the report.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use actors::worker::TrainerError;
use anyhow::{Context as _, Result};
use chat::Stop;
use datasets::{
    Split, TokenFile,
    examples::{MASKED, STARTS},
    mixture,
};
use engine::Engine;
use hub::tokenizer::{Tokenizer, verbatim};
use job_types::{
    answers::{Answer, FILE, MAX_BYTES},
    shard::Shard,
};
use settings::Config;
use shards::policy::Context;

use super::{EngineTrainer, SAMPLE_PARAMETERS, catch_out_of_memory};
use crate::generate::speak_until;

const PROMPTS: u64 = 3;
/// The engine keeps no keys and values between tokens, so an answer is cut at these limits.
const MAX_TOKENS: usize = 64;
const MAX_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Before,
    After,
}

impl EngineTrainer {
    /// All ranks call it together. A large model that is sharded gives no answers, because no rank
    /// has room for it.
    pub(super) fn record_answers(
        &mut self,
        moment: Moment,
        cx: &mut Context,
    ) -> Result<(), TrainerError> {
        let config = self.config.clone();
        if !(config.sft.enable && config.validation.enable && config.validation.on_start) {
            return Ok(());
        }
        let is_small = config.footprint().is_ok_and(|it| it.parameters <= SAMPLE_PARAMETERS);
        if is_small {
            self.call(|engine| engine.gather(cx.comm, cx.deadline))?;
        }
        let folder = self.checkpoint_folder.clone();
        let engine = self.engine()?;
        if cx.comm.rank() == 0 && (is_small || engine.shard() == Some(Shard::WHOLE)) {
            let write =
                || Ok::<_, engine::Error>(write(engine, &config, &folder, moment, cx.abort));
            // The job is as good without answers.
            if let Ok(Err(error)) = catch_out_of_memory(write) {
                tracing::warn!("no answers to held-out prompts: {error:#}");
            }
        }
        Ok(())
    }
}

fn write(
    engine: &Engine,
    config: &Config,
    folder: &std::path::Path,
    moment: Moment,
    abort: &dyn Fn() -> bool,
) -> Result<()> {
    let datasets = mixture::parse(&engine.config().dataset)?;
    let (_, dataset) = datasets.first().context("no dataset")?;
    let tokenizer = Tokenizer::of_dataset(dataset)?.context("the dataset has no tokenizer")?;
    let (folder, stop) = (dcp::Dir::at(folder)?, Stop::new(config, &tokenizer));
    let stored = folder.read(FILE, MAX_BYTES).unwrap_or_default();
    let earlier: Vec<Answer> = serde_json::from_slice(&stored).unwrap_or_default();
    let mut answers = Vec::new();
    for (prompt, expected) in held_out(&TokenFile::open_split(dataset, Split::Validation)?)? {
        let ids = Vec::from_iter(prompt.iter().copied().map(i64::from));
        let began = Instant::now();
        let (tokens, is_cut) = (Cell::new(0), Cell::new(false));
        // It is asked after each token that does not end the answer.
        let gives_up = || {
            tokens.set(tokens.get() + 1);
            is_cut.set(tokens.get() >= MAX_TOKENS || abort() || began.elapsed() > MAX_TIME);
            is_cut.get()
        };
        let mut text =
            speak_until(engine, &tokenizer, &ids, MAX_TOKENS, (0.0, 0), (&stop, &gives_up))?;
        if is_cut.get() {
            text += " [cut off]";
        }
        let prompt = verbatim::decode(&tokenizer, &prompt)?;
        let (before, after) = match moment {
            Moment::Before => (Some(text), None),
            Moment::After => {
                let same = earlier.iter().find(|it| it.prompt == prompt);
                (same.and_then(|it| it.before.clone()), Some(text))
            }
        };
        answers.push(Answer {
            prompt,
            expected: verbatim::decode(&tokenizer, &expected)?,
            before,
            after,
        });
    }
    Ok(folder.replace(FILE, &serde_json::to_vec_pretty(&answers)?)?)
}

/// The first prompt and answer of some evenly spaced sequences.
fn held_out(file: &TokenFile) -> Result<Vec<(Vec<u32>, Vec<u32>)>> {
    let seq_len = file.seq_len().context("the dataset has no examples")?;
    let sequences = file.header().count / u64::from(seq_len);
    let (count, mut found) = (PROMPTS.min(sequences), Vec::new());
    for sequence in (0..count).map(|index| index * sequences / count) {
        let bytes = file.read_bytes(sequence * u64::from(seq_len), seq_len as usize)?;
        let tokens = Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes));
        let runs = tokens.chunk_by(|a, b| a & MASKED == b & MASKED);
        let mut runs = runs.map(|run| Vec::from_iter(run.iter().map(|it| it & !(MASKED | STARTS))));
        // A sequence that only fills a micro-batch has no answer.
        found.extend(runs.next().zip(runs.next()));
    }
    Ok(found)
}
