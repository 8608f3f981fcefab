//! A partial tally of a step's vote, which one rank can pass to the next (see [`crate::relay`]).

use job_types::codec;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256, digest::common::hazmat::SerializableState};

use crate::vote::{Ballot, Error};

/// The ballots so far. Their micro-batches' token digests have been moved into `hash`, in order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Count {
    pub(crate) ballots: Vec<Ballot>,
    /// The number of digests in `hash`.
    pub(crate) hashed: usize,
    pub(crate) hash: Hasher,
}

/// An unfinished SHA-256, which another rank can continue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(into = "Vec<u8>", try_from = "Vec<u8>")]
pub struct Hasher(pub(crate) Sha256);

impl Hasher {
    /// Appends bytes to the input.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes);
    }

    /// The digest.
    #[must_use]
    pub fn finalize(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

impl Count {
    /// Encodes a rank's vote after a relay: the final count if the rank has it, or else no bytes.
    #[must_use]
    pub fn ballot(count: Option<Self>) -> Vec<u8> {
        count.as_ref().map(codec::encode).unwrap_or_default()
    }

    /// Adds ballots whose micro-batches must follow without a gap. The step has `expected` in all.
    pub(crate) fn add(&mut self, mut ballots: Vec<Ballot>, expected: u32) -> Result<(), Error> {
        let mut consumed = Vec::from_iter(ballots.iter_mut().flat_map(|b| b.consumed.drain(..)));
        consumed.sort_unstable();
        let given = self.hashed.saturating_add(consumed.len());
        if !consumed.iter().map(|(index, _)| *index as usize).eq(self.hashed..given) {
            return Err(Error::MicroBatches { expected, given });
        }
        consumed.iter().for_each(|(_, digest)| self.hash.0.update(digest));
        self.hashed = given;
        self.ballots.extend(ballots);
        Ok(())
    }
}

impl From<Hasher> for Vec<u8> {
    fn from(hasher: Hasher) -> Self {
        hasher.0.serialize().to_vec()
    }
}

impl TryFrom<Vec<u8>> for Hasher {
    type Error = &'static str;

    fn try_from(bytes: Vec<u8>) -> Result<Self, Self::Error> {
        let state = bytes.as_slice().try_into().ok();
        state.and_then(|it| Sha256::deserialize(it).ok()).map(Self).ok_or("not a SHA-256 state")
    }
}
