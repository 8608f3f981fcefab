//! The index of a checkpoint that all ranks saved, as the middle rank opens it in a bucket.

use std::{error::Error, time::Instant};

use dcp::{
    Dtype, Region, ShardIndex, ShardWriter,
    storage::Metered,
    unstable::{index_bytes, open_part_in},
    writer::{Entry, Kind},
};
use engine::unstable::bench;

use super::{Cost, Scale};

/// About the bytes of the archive around a shard.
const ARCHIVE: u64 = 1024;

pub(super) fn measure(scale: &Scale) -> Result<Cost, String> {
    open(scale).map_err(|error| error.to_string())
}

fn open(scale: &Scale) -> Result<Cost, Box<dyn Error>> {
    let (engine, mesh, folder) = (scale.engine()?, scale.mesh, tempfile::tempdir()?);
    let (bucket, mut shards) = (Metered::new(folder.path()), Vec::new());
    for rank in 0..mesh.ranks() {
        let mut end = 0;
        let entry = |(fqn, shape, region): (String, _, Region)| {
            let (offset, length) = (end, ARCHIVE + region.elements() * Dtype::F32.size() as u64);
            end += length;
            let kind = Kind::Tensor { dtype: Dtype::F32, shape, region };
            Entry { path: vec![fqn.as_str().into()], fqn, offset, length, kind }
        };
        let entries = bench::saved_boxes(&engine, mesh, rank).into_iter().map(entry).collect();
        // The data files stay empty.
        let file = ShardWriter::create_in(&bucket.dir(), rank, 0)?.finish()?.file;
        shards.push(ShardIndex { file, entries });
    }
    dcp::write_index(&bucket.dir(), &shards)?;
    let _ = bucket.take();

    let began = Instant::now();
    let needs = bench::needs(&engine, mesh.shard(mesh.ranks() / 2));
    let checkpoint = open_part_in(bucket.dir(), &|fqn, saved| needs.meets(fqn, saved))?;
    let (time, traffic) = (began.elapsed(), bucket.take());
    Ok(Cost {
        time: Some(time),
        bytes: Some(traffic.bytes),
        launches: Some(traffic.requests),
        memory: Some(index_bytes(&checkpoint) as u64),
        sockets: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_holds_only_its_own_part_of_the_index() {
        let cost = measure(&Scale::new(128, &[]).unwrap()).unwrap();
        assert!(cost.bytes.unwrap() > 3_000_000 && cost.memory.unwrap() < 1_000_000, "{cost:?}");
    }
}
