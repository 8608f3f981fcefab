//! Checks the dataset before a job is created or restarted. Only headers are read.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use job::tokens::{HEADER_BYTES, Header, TRAIN_FILE, VALIDATION_FILE};
use sha2::{Digest, Sha256};

use crate::config::Config;

/// Refuses data that no worker could train on. Read errors that may pass are left to the workers.
pub(super) fn check(config: &Config) -> Result<(), String> {
    // A custom worker may not use token files.
    if config.elastic.worker_bin.is_some() {
        return Ok(());
    }
    for path in files(config) {
        let name = path.display();
        let header = match read(&path) {
            Ok((start, length)) => Header::decode(&start, length),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(format!(
                    "no dataset: {name} does not exist; create it with `elastic data prepare TEXT \
                     --out DIR`, and set training.dataset_path to DIR"
                ));
            }
            Err(_) => continue,
        };
        let Header { count, vocab_size, .. } = header.map_err(|why| format!("{name}: {why}"))?;
        if let Some(shape) = config.shape().ok().filter(|s| (s.vocab_size as u64) < vocab_size) {
            return Err(format!(
                "{name} has a vocabulary of {vocab_size} tokens, but model.vocab_size is {}: \
                 raise it, or prepare the data with the model's tokenizer",
                shape.vocab_size
            ));
        }
        let seq_len = config.training.seq_len;
        if count <= seq_len.into() {
            return Err(format!(
                "{name} has {count} tokens, too few for one sample of training.seq_len = \
                 {seq_len}: use more text or a shorter sequence"
            ));
        }
    }
    Ok(())
}

/// The digest that workers report for this dataset, in hex.
pub(super) fn digest(config: &Config) -> Option<String> {
    let mut digest = Sha256::new();
    for path in files(config) {
        digest.update(read(&path).ok()?.0);
    }
    Some(hex::encode(digest.finalize()))
}

fn files(config: &Config) -> impl Iterator<Item = PathBuf> {
    let names = [TRAIN_FILE].into_iter().chain(config.validation.enable.then_some(VALIDATION_FILE));
    names.map(|name| Path::new(&config.training.dataset_path).join(name))
}

/// The header's bytes and the file's length.
fn read(path: &Path) -> io::Result<(Vec<u8>, u64)> {
    let (file, mut start) = (File::open(path)?, Vec::new());
    (&file).take(HEADER_BYTES as u64).read_to_end(&mut start)?;
    Ok((start, file.metadata()?.len()))
}
