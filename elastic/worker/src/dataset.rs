//! Data that cannot be trained on is refused before anything is built for it.

use std::path::Path;

use config::{
    Config,
    dataset::{cache_folder, describe, explain},
};
use datasets::{Cache, Corpus, mixture};
use engine::model::Boundary;
use job::tokens::{DATASET_FILE, Tokenizer};

/// Checks the token files that a configuration needs.
///
/// # Errors
/// One line that names the folder or file and what to do.
pub(crate) fn check(config: &Config) -> Result<Corpus, String> {
    let corpus = Corpus::open(Path::new(&config.training.dataset_path), config.validation.enable)
        .map_err(|error| explain(&error))?;
    let limit = VERIFIED_BYTES / corpus.train.files().len() as u64;
    for file in corpus.files().filter(|file| !file.is_remote() && file.bytes() <= limit) {
        file.verify().map_err(|error| error.to_string())?;
    }
    Ok(corpus)
}

/// [`check`], and starts caching what is in a bucket.
pub(crate) fn open(config: &Config) -> Result<Corpus, String> {
    let corpus = check(config)?;
    let max_bytes = (config.training.dataset_cache_gb * 1e9) as u64;
    Cache::new(cache_folder(config).join("shards"), max_bytes).fill_in_background(corpus.clone());
    Ok(corpus)
}

/// What tells the documents of a dataset apart (`model.attn_mask_type = "block_causal"`).
///
/// # Errors
/// When nothing does.
pub(crate) fn boundary(config: &Config) -> Result<Boundary, String> {
    let entries = mixture::parse(Path::new(&config.training.dataset_path))
        .map_err(|error| error.to_string())?;
    let first = boundary_of(&entries[0].1)?;
    for (_, other) in &entries[1..] {
        if boundary_of(other)? != first {
            return Err(format!(
                "model.attn_mask_type = block_causal: {} and {} separate documents with different \
                 tokens: prepare them with one tokenizer",
                entries[0].1.display(),
                other.display()
            ));
        }
    }
    Ok(first)
}

fn boundary_of(folder: &Path) -> Result<Boundary, String> {
    let path = folder.join(DATASET_FILE);
    let failed =
        |why: String| format!("model.attn_mask_type = block_causal: {}: {why}", path.display());
    let (dataset, _) = describe(folder).map_err(|error| failed(error.to_string()))?;
    match dataset.tokenizer {
        Tokenizer::File { eos: Some(eos), .. } => Ok(Boundary::After(eos.into())),
        Tokenizer::File { bos: Some(bos), .. } => Ok(Boundary::Before(bos.into())),
        _ => Err(failed(
            "no token ends or begins its documents: prepare it with a tokenizer that has one"
                .into(),
        )),
    }
}

/// Larger token files are checked by length alone: reading them through would
/// hold up every start.
const VERIFIED_BYTES: u64 = 256 << 20;
