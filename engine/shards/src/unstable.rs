//! What the engine and `elastic.fit` share beyond the stable API. It may change in any release.

pub use crate::{
    all_reduce, final_digests as digests, matrices, needs, optimizer::element_wise as optimizer,
    policy, threads::for_each, vote,
};
