//! What the workspace's crates share beyond the stable API. It may change in any release.

use serde::de::DeserializeOwned;

use crate::codec::{CONFIG, DecodeError};

/// Decodes the message that `bytes` start with, and returns the rest.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    match bincode::serde::decode_from_slice(bytes, CONFIG) {
        Ok((value, used)) => Ok((value, &bytes[used..])),
        Err(error) => {
            Err(DecodeError { what: std::any::type_name::<T>(), detail: error.to_string() })
        }
    }
}
