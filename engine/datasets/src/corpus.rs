//! All the data of a job.

use std::path::Path;

use sha2::{Digest, Sha256};

use crate::{Error, Mixture, Split, TokenFile};

/// The open splits of a dataset or mixture. Clones share the files.
#[derive(Clone, Debug)]
pub struct Corpus {
    /// The training split.
    pub train: Mixture,
    /// The validation split, if the job uses it.
    pub validation: Option<Mixture>,
}

impl Corpus {
    /// Opens what `training.dataset_path` names. Only headers and manifests are read. Fails like
    /// [`Mixture::open`].
    pub fn open(spec: &Path, validation: bool) -> Result<Self, Error> {
        Ok(Self {
            train: Mixture::open(spec, Split::Train)?,
            validation: validation.then(|| Mixture::open(spec, Split::Validation)).transpose()?,
        })
    }

    /// The training files, then the validation files.
    pub fn files(&self) -> impl Iterator<Item = &TokenFile> {
        self.train.files().iter().chain(self.validation.iter().flat_map(Mixture::files))
    }

    /// A digest of the tokens and the mixture weights, independent of their location (CG).
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        self.files().for_each(|file| hash.update(file.header().encode()));
        if self.train.weights.len() > 1 {
            self.train.weights.iter().for_each(|weight| hash.update(weight.to_le_bytes()));
        }
        hash.finalize().into()
    }
}
