//! What the workspace's crates share beyond the stable API. It may change in any release.

pub use crate::estimate::attention::{Launch, TILE};
