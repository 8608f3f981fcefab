//! The list of shards of a large dataset.
//!
//! Each shard is a token file ([`job_types::tokens`]). A split is the concatenation of its shards.
//! A dataset with one shard per split has no manifest, only `train.tok` and `validation.tok`.

use job_types::tokens::{Header, TRAIN_FILE, VALIDATION_FILE, Width};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The manifest's name in a dataset folder.
pub const MANIFEST_FILE: &str = "shards.json";

const VERSION: u32 = 1;

/// A part of a dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// The tokens to train on.
    Train,
    /// The held-out tokens.
    Validation,
}

impl Split {
    /// Both splits. `split as usize` is the index.
    pub const ALL: [Self; 2] = [Self::Train, Self::Validation];

    /// Its file in a dataset without a manifest.
    #[must_use]
    pub fn file(self) -> &'static str {
        match self {
            Self::Train => TRAIN_FILE,
            Self::Validation => VALIDATION_FILE,
        }
    }

    /// The file of one of its shards, such as `train-00012.tok`.
    #[must_use]
    pub fn shard_file(self, index: usize) -> String {
        self.file().replace('.', &format!("-{index:05}."))
    }
}

/// The headers of each split's shards. A split has at least one, and all share a vocabulary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Manifest([Vec<Header>; 2]);

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    vocab_size: u64,
    train: Vec<StoredShard>,
    validation: Vec<StoredShard>,
}

#[derive(Serialize, Deserialize)]
struct StoredShard {
    tokens: u64,
    sha256: String,
}

impl Manifest {
    /// The manifest of these shards.
    ///
    /// # Panics
    /// When a split has none.
    #[must_use]
    pub fn new(train: Vec<Header>, validation: Vec<Header>) -> Self {
        assert!(!train.is_empty() && !validation.is_empty(), "a split has no shard");
        Self([train, validation])
    }

    /// The shards of a split, in order.
    #[must_use]
    pub fn shards(&self, split: Split) -> &[Header] {
        &self.0[split as usize]
    }

    /// Describes a whole split. With several shards, the digest is that of their headers.
    #[must_use]
    pub fn header(&self, split: Split) -> Header {
        let shards = self.shards(split);
        if let [only] = shards {
            return *only;
        }
        let hash =
            shards.iter().fold(Sha256::new(), |hash, shard| hash.chain_update(shard.encode()));
        let count = shards.iter().map(|shard| shard.count).sum();
        Header { count, payload_sha256: hash.finalize().into(), ..shards[0] }
    }
}

impl From<Manifest> for Stored {
    fn from(manifest: Manifest) -> Self {
        let vocab_size = manifest.shards(Split::Train)[0].vocab_size;
        let stored = |shard: &Header| StoredShard {
            tokens: shard.count,
            sha256: hex::encode(shard.payload_sha256),
        };
        let [train, validation] = manifest.0.map(|shards| shards.iter().map(stored).collect());
        Self { version: VERSION, vocab_size, train, validation }
    }
}

impl TryFrom<Stored> for Manifest {
    type Error = String;

    fn try_from(stored: Stored) -> Result<Self, String> {
        let Stored { version, vocab_size, train, validation } = stored;
        if version != VERSION {
            return Err(format!("it has version {version}, but this program reads {VERSION}"));
        }
        let header = |shard: &StoredShard| {
            let payload_sha256 = hex::decode(&shard.sha256).ok()?.try_into().ok()?;
            let width = Width::for_vocabulary(vocab_size)?;
            Some(Header { width, vocab_size, count: shard.tokens, payload_sha256 })
        };
        let headers = |shards: &[StoredShard]| {
            let tokens: u128 = shards.iter().map(|shard| u128::from(shard.tokens)).sum();
            let headers: Option<Vec<_>> = shards.iter().map(header).collect();
            headers
                .filter(|headers| !headers.is_empty() && tokens < 1 << 53)
                .ok_or("its list of shards is damaged: prepare the data again")
        };
        Ok(Self([headers(&train)?, headers(&validation)?]))
    }
}
