//! The reduction tree (TRAJ-1), which [`layouts::tree`] defines.

pub use layouts::tree::{Counter, Error, combine, partials};
