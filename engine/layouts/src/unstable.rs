//! What the workspace's crates share beyond the stable API. It may change in any release.

pub use crate::{
    estimate::attention::{Launch, TILE},
    median::median,
    model::{
        extensions::{LongRope, Scales, check_float8_shards, expert_batches, set_lora_tokens},
        hugging_face::tying::is_tied,
        variant::Variant,
    },
    scatter::{route::route_of_shares, teams::all_reduce_groups},
};
