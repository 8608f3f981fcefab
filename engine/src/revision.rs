//! Versions of the engine's arithmetic.

/// A job keeps the revision that it began with, so an upgrade does not change its results (TRAJ-1).
/// An optimization that rounds differently goes into the next unreleased revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revision {
    /// Up to 0.3.0.
    #[default]
    First,
    /// Fine-tuning skips padding. On GPUs, FlashAttention takes wide heads and documents under
    /// context parallelism, and cuBLAS has libtorch's default workspace.
    Second,
}
