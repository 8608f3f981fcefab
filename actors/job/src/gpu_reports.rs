//! What workers report about their GPUs, for the console and for `events.jsonl`.

use job_types::Generation;
use serde::{Deserialize, Serialize};

/// The kind of a [`KernelCheck`] in `events.jsonl`.
pub const KERNELS_CHECKED: &str = "kernels_checked";
/// The kind of an [`NcclTimes`] there.
pub const NCCL_CONNECTED: &str = "nccl_connected";
/// The kind of the warning there that NCCL has not connected a mesh in the usual time.
pub const NCCL_SLOW: &str = "nccl_slow_to_connect";

/// The result of the kernels' check at a worker's start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KernelCheck {
    /// The optimizer, norm and reduction kernels. A worker in which they fail does not start.
    pub required: Verdict,
    /// The engine's fused kernels. Scripts have none.
    pub fused: Option<Verdict>,
    /// Which kernel has failed, and what replaces it.
    pub warning: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    Failed,
    /// A key has turned the check, or the kernels, off.
    Off,
}

impl Verdict {
    /// The verdict of a check that has not failed.
    #[must_use]
    pub fn unless_off(is_on: bool) -> Self {
        if is_on { Self::Passed } else { Self::Off }
    }
}

/// The seconds that a rank has spent in NCCL's setup since its previous mesh.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NcclTimes {
    pub generation: Generation,
    pub ranks: u32,
    /// Aborting and freeing the earlier communicators.
    pub free_seconds: f64,
    /// Creating the new ones, perhaps in the background.
    pub create_seconds: f64,
    /// The first transfers, in which NCCL connects the peers.
    pub contact_seconds: f64,
}

impl std::fmt::Display for NcclTimes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { ranks, free_seconds, create_seconds, contact_seconds, .. } = self;
        write!(
            f,
            "mesh of {ranks}: free {free_seconds:.2} s, create {create_seconds:.2} s, contact \
             {contact_seconds:.2} s"
        )
    }
}
