//! The identifiers, reports and encodings that trainers share with the control plane.
//!
//! The engine and the transport depend on this crate instead of `job`, so a change to the planner
//! does not rebuild them. Programs use these items through `job`, which re-exports them.

pub mod answers;
pub mod codec;
pub mod divergence;
pub mod explosion;
pub mod finish;
pub mod health;
pub mod ids;
pub mod integrity;
pub mod optimizer;
pub mod place;
pub mod shard;
pub mod shares;
pub mod tokens;
pub mod tree;

use std::time::Duration;

pub use ids::{Era, Generation, Incarnation, JobId, NodeId, Rank, Step, StoreId, Token, WorkerId};

/// Exponential backoff: `first` at retry 0, doubling with each retry up to `longest`.
#[must_use]
pub fn backoff(first: Duration, longest: Duration, retry: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(retry)).min(longest)
}

/// Joins the names of the first few `items`, and adds "and N more". This keeps a reason short:
/// people read it, and it travels to thousands of nodes.
pub fn first_of<T>(items: &[T], separator: &str, name: impl Fn(&T) -> String) -> String {
    let named: Vec<String> = items.iter().take(MAX_NAMES).map(name).collect();
    let more = match items.len() - named.len() {
        0 => String::new(),
        more => format!("{separator}and {more} more"),
    };
    named.join(separator) + &more
}

const MAX_NAMES: usize = 8;
