//! The encodings of what a job stores: the Raft log, its snapshots, the history and the storage
//! heartbeat. Every release's bytes must stay readable, so these layouts only grow at their ends.
//!
//! The rest of the crate knows none of this. Only this module parses a stored sentence.

mod entry;
mod history;
mod log;
mod plan;
mod pulse;
mod sentences;
mod state;
#[cfg(test)]
mod tests;

pub use entry::Entry;
pub(crate) use history::StoredHistory;
pub use log::{Annotated, Stored};
pub use sentences::{failure_kind, without_layout};
pub use state::SnapshotHead;

/// A `match` that maps the listed variants of one enum to the equal ones of another. Further arms
/// follow the list.
macro_rules! map_variants {
    (
        $value:expr, $from:ident => $to:ident,
        [$($variant:ident $({ $($field:ident),* })? $(($($item:ident),*))?),* $(,)?]
        $($arms:tt)*
    ) => {
        match $value {
            $(
                $from::$variant $({ $($field),* })? $(($($item),*))? =>
                    $to::$variant $({ $($field),* })? $(($($item),*))?,
            )*
            $($arms)*
        }
    };
}
use map_variants;

/// Builds a `$to` from clones of the listed fields of `$from`. Further fields follow the list.
macro_rules! copy_fields {
    ($from:expr => $to:ident, [$($field:ident),+ $(,)?] $($rest:tt)*) => {
        $to { $($field: Clone::clone(&$from.$field),)+ $($rest)* }
    };
}
use copy_fields;
