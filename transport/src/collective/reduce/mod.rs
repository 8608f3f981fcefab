//! The arithmetic of reductions: in rank order, and in tree order (TRAJ-1).

pub(crate) mod kernels;
pub mod tree;
