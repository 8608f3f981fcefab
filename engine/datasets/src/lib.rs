//! Reads prepared datasets from folders and buckets, without libtorch.
//!
//! Start with [`Corpus`], which opens what `training.dataset_path` names. Each of its splits is a
//! [`Mixture`] of [`TokenFile`]s, and a large one of those is stored as the shards of a
//! [`manifest`].
//!
//! Samples are shuffled over a whole dataset, so consecutive reads hit unrelated shards and an LRU
//! cache would download a shard per sample. Instead, a [`Prefetcher`] fetches the byte ranges of
//! the upcoming samples, and the [`Cache`] only holds splits that fit completely.

mod cache;
mod compaction;
mod corpus;
pub mod examples;
mod folder;
pub mod manifest;
pub mod mixture;
mod prefetch;
pub mod tokens;

pub use cache::Cache;
pub use compaction::{ALIGNMENT, Compaction, used_tokens};
pub use corpus::Corpus;
pub use folder::Folder;
pub use manifest::Split;
pub use mixture::Mixture;
pub use prefetch::{Prefetcher, WaitError};
pub use tokens::{Error, TokenFile};
