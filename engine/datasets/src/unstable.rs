//! What other crates use beyond the stable API. It may change in any release.

pub use crate::compaction::{ALIGNMENT, Compaction, used_tokens};
