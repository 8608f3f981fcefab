//! Versions of the engine's arithmetic.

/// A job keeps the revision that it began with, and so its bits (TRAJ-1). A faster way to compute
/// that rounds differently belongs to the next unreleased one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revision {
    /// Up to 0.3.0.
    #[default]
    First,
    /// Fine-tuning skips padding. On GPUs, FlashAttention takes wide heads and documents under
    /// context parallelism, and cuBLAS has libtorch's default workspace.
    Second,
}
