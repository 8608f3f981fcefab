//! What the workspace's crates share beyond the stable API. It may change in any release.

use crate::convert::hugging_face::{Family, Row};

pub use crate::convert::composed::{Block, Composed, Origin};
pub use crate::convert::{dequantize::Dequantized, omitted::omitted, reader::read_merged};
pub use crate::folder::history::known_history;
pub use crate::index::parts::INDEX_PARTS;
pub use crate::load::{check::LoadCheck, prefetch::Prefetch};
pub use crate::partial::{index_bytes, open_part, open_part_in};
pub use crate::staging::cancel::{cancel_write, unwritten_percent};
pub use crate::storage::stall::read_stall;

/// A [`fault`](crate::fault) file. While it exists, each request to a bucket takes a second longer,
/// and one in fifty 20 s.
pub const BUCKET_SLOW: &str = "bucket-slow";

/// A count that grows while this process's writes advance.
#[must_use]
pub fn write_count() -> u64 {
    crate::storage::write_count()
}

/// Translates the parameter name `own` to Hugging Face's. `extra` maps further tensors of a layer.
#[must_use]
pub fn hugging_face_name(family: Family, own: &str, extra: &'static [Row]) -> Option<String> {
    family.hf_name(own, extra).map(|(name, ..)| name)
}
