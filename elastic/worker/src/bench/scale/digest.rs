//! Measures one rank's part of the final checksums, without the copy from its GPU to the host.

use std::time::Instant;

use anyhow::Result;
use job_types::codec;

use super::{Cost, Scale};

pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    let engine = scale.engine()?;
    let ranks = scale.mesh.ranks();
    let began = Instant::now();
    let sums = engine::bench::checksum_zeros(&engine, scale.mesh.shard(ranks / 3))?;
    let time = began.elapsed();
    let bytes = codec::encode(&sums).len() as u64 * u64::from(ranks - 1);
    Ok(Cost { time: Some(time), bytes: Some(bytes), ..Cost::default() })
}
