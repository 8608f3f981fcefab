//! The public API that formats prompts with a job's chat template. It wraps `config::chat`.
//! `widen` converts the public `Config` to the internal one, and `narrow` converts it back.

use std::path::Path;

use common::error::describe;

use crate::{config::Config, tokenizer::Tokenizer};

/// Formats prompts as the `[sft]` keys of a job say.
pub struct Prompter<'a>(config::chat::Prompter<'a>);

impl<'a> Prompter<'a> {
    /// Reads the chat template. Fails if it is invalid, or required and missing.
    pub fn new(config: &Config, tokenizer: &'a Tokenizer) -> Result<Self, String> {
        config::chat::Prompter::new(&config.widen(), tokenizer).map(Self).map_err(describe)
    }

    /// The tokens after which the model answers `instruction`.
    /// Fails if the template or the tokenizer refuses it.
    pub fn prompt(&self, instruction: &str) -> Result<Vec<i64>, String> {
        self.0.prompt(instruction).map_err(describe)
    }
}

/// Points `config` at the tokenizer and the template in a job's checkpoint folder, through a local
/// copy that lasts as long as the result. Fails if they cannot be copied.
pub fn use_job_assets(
    config: &mut Config,
    checkpoint_folder: &Path,
) -> Result<tempfile::TempDir, String> {
    let mut current = config.widen();
    let copy = config::chat::use_job_assets(&mut current, checkpoint_folder).map_err(describe)?;
    *config = Config::narrow(&current).map_err(|error| error.to_string())?;
    Ok(copy)
}
