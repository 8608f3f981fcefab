//! A running SHA-256 of every step's loss. Equal chains mean bit-identical loss curves.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The chained digest of all losses so far.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossChain([u8; 32]);

/// A text that is not a chain.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("loss chain {0:?} is not 64 hexadecimal digits")]
pub struct ParseChainError(String);

impl LossChain {
    /// Appends the loss of the next step.
    pub fn append(&mut self, loss: f32) {
        let hash = Sha256::new().chain_update(self.0).chain_update(loss.to_le_bytes());
        self.0 = hash.finalize().into();
    }

    /// The chain's bytes: `loss_sha256`.
    #[must_use]
    pub fn bytes(&self) -> [u8; 32] {
        self.0
    }

    /// Reads what [`fmt::Display`] wrote. Fails if the text is not 64 hexadecimal digits.
    pub fn from_hex(text: &str) -> Result<Self, ParseChainError> {
        let mut bytes = [0; 32];
        let decoded = hex::decode_to_slice(text, &mut bytes);
        decoded.map(|()| Self(bytes)).map_err(|_| ParseChainError(text.chars().take(80).collect()))
    }
}

impl fmt::Display for LossChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for LossChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
