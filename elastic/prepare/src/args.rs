//! The flags of `elastic data prepare`.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;

/// Arguments of `elastic data prepare`.
#[derive(Clone, Debug, Args)]
pub struct PrepareArgs {
    /// Files, folders, bucket URLs, hf://datasets/OWNER/NAME, or - for standard input, read in this
    /// order.
    #[arg(value_name = "TEXT", required = true)]
    pub texts: Vec<PathBuf>,
    /// Folder or bucket URL for the dataset.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Fraction of each input that is held out for validation, from 0 to below 1. By default 0.05,
    /// or less if that would exceed 100 MB.
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub validation_fraction: Option<f64>,
    /// A tokenizer.json, a folder with one, a model on the Hugging Face Hub, or byte: one token
    /// per byte, which is the default.
    #[arg(long, value_name = "FILE")]
    pub tokenizer: Option<PathBuf>,
    /// Field or column that holds the text.
    #[arg(long, value_name = "KEY", default_value = "text")]
    pub text_key: String,
    /// Vocabulary size of pre-tokenized input, if its tokenizer is not available.
    #[arg(long, value_name = "N", conflicts_with = "tokenizer")]
    pub vocab_size: Option<u64>,
}

fn share(text: &str) -> Result<f64> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..1.0).contains(&share) => Ok(share),
        _ => bail!("must be a number from 0 to below 1"),
    }
}
