//! The reduction tree (TRAJ-1), which [`job::tree`] defines.

pub use job::tree::{Counter, Error, combine, partials};
