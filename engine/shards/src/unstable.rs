//! What the engine and `elastic.fit` share beyond the stable API. It may change in any release.

pub use crate::{
    buffer::widen,
    contact::Contact,
    layout::{
        build::expert_parallel_layout,
        lanes::{dense_lane, part_of},
    },
    out_of_memory::{OutOfMemory, is_device_full},
    self_check::check_kernels,
    threads::for_each,
};

/// The reduction of accumulated gradients in tree order (TRAJ-1).
pub mod all_reduce {
    pub use crate::all_reduce::*;
}

/// The digests of the final state, computed with bounded memory.
pub mod digests {
    pub use crate::final_digests::*;
}

/// The part of an optimizer step that needs whole matrices, such as Muon's orthogonalization.
pub mod matrices {
    pub use crate::matrices::*;
}

/// The parts of a checkpoint that a rank reads.
pub mod needs {
    pub use crate::needs::*;
}

/// The element-wise optimizers of the engine and of `fit(shard=True)`.
pub mod optimizer {
    pub use crate::optimizer::element_wise::*;
}

/// What a trainer does between steps and after the last one.
pub mod policy {
    pub use crate::policy::*;
}

/// Prepares a rank's message for the vote at the end of a step.
pub mod vote {
    pub use crate::vote::*;
}
