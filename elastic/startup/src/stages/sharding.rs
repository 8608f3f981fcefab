//! Derives the sharding strategy from the data-parallel degrees that the user has written.

use anyhow::{Result, bail};
use settings::value::Value;

use crate::Resolved;

pub(super) fn derive(resolved: &mut Resolved) -> Result<()> {
    let replicate_key = "parallelism.data_parallel_replicate_degree";
    let degrees = ["parallelism.data_parallel_shard_degree", replicate_key];
    // A degree that the user wrote implies a sharding strategy. -1 takes the remaining ranks.
    if let Some(written) = degrees.into_iter().find(|key| resolved.origins.contains_key(*key)) {
        let keys = &resolved.config.parallelism;
        let sharding = match (keys.data_parallel_replicate_degree, keys.data_parallel_shard_degree)
        {
            (_, 1) => "none",
            (-1, _) if written == replicate_key => "none",
            _ => "zero3",
        };
        resolved.derive("parallelism.sharding", &Value::Text(sharding.into()), written)?;
    }
    let keys = &resolved.config.parallelism;
    let fixed = [keys.data_parallel_shard_degree > 0, keys.data_parallel_replicate_degree > 1];
    if let Some((key, _)) = degrees.into_iter().zip(fixed).find(|(_, is_fixed)| *is_fixed)
        && resolved.config.shards_automatically()
    {
        bail!(
            "{key} = {}, but parallelism.sharding = \"auto\" chooses it: set it to -1, or set \
             parallelism.sharding = \"hsdp\"",
            resolved.get(key)
        );
    }
    Ok(())
}
