//! What a rank reads of a checkpoint in a bucket. Requests are counted as launches.

use std::{path::Path, time::Instant};

use anyhow::Result;
use dcp::{
    Dtype, ShardWriter,
    partial::{index_bytes, open_part_in},
    storage::Metered,
    writer::{Entry, Kind},
};
use engine::Engine;
use job_types::shard::Shard;
use layouts::mesh::Mesh;

use super::{
    Cost, Scale,
    import::{read, traffic},
};

/// The approximate overhead, in bytes, of the archive around each saved chunk.
const ARCHIVE: u64 = 1024;

pub(super) fn index(scale: &Scale) -> Result<Cost> {
    measure(scale, /* with_state */ false)
}

/// The cost of reading the state, without the checkpoint's index.
pub(super) fn load(scale: &Scale) -> Result<Cost> {
    measure(scale, /* with_state */ true)
}

fn measure(scale: &Scale, with_state: bool) -> Result<Cost> {
    let engine = scale.engine()?;
    let folder = tempfile::tempdir()?;
    // Not the middle rank: its shard would begin at a shard boundary of the saved mesh too.
    let shard = scale.mesh.shard(scale.mesh.ranks() / 3);
    let readers = with_state.then_some(shard);
    let bucket = save(&engine, scale.first_mesh, readers.as_slice(), folder.path())?;
    count(&engine, &bucket, shard, with_state)
}

/// Writes a checkpoint of zeros. Data files that no reader needs stay empty, but are indexed.
fn save(engine: &Engine, mesh: Mesh, readers: &[Shard], folder: &Path) -> Result<Metered> {
    let bucket = Metered::new(folder);
    let needs = Vec::from_iter(readers.iter().map(|shard| engine::bench::needs(engine, *shard)));
    let mut shards = vec![engine::bench::saved_scalars(engine)?.write(folder, mesh.ranks())?];
    for rank in 0..mesh.ranks() {
        let chunks = engine::bench::saved_boxes(engine, mesh, rank);
        let is_read =
            chunks.iter().any(|(fqn, _, region)| needs.iter().any(|it| it.meets(fqn, region)));
        let mut writer = ShardWriter::create_in(&bucket.dir(), rank, /* part */ 0)?;
        let mut unwritten = Vec::<Entry>::new();
        for (fqn, shape, region) in chunks {
            let path = vec![fqn.as_str().into()];
            let bytes = region.elements() * Dtype::F32.size() as u64;
            if is_read {
                let zeros = vec![0; bytes as usize];
                writer.tensor(&fqn, &path, Dtype::F32, &shape, &region, &zeros)?;
            } else {
                let offset = unwritten.last().map_or(0, |last| last.offset + last.length);
                let kind = Kind::Tensor { dtype: Dtype::F32, shape, region };
                unwritten.push(Entry { fqn, path, offset, length: ARCHIVE + bytes, kind });
            }
        }
        let mut shard = writer.finish()?;
        shard.entries.extend(unwritten);
        shards.push(shard);
    }
    dcp::write_index(&bucket.dir(), &shards)?;
    let _ = bucket.take(); // The requests of the save do not count.
    Ok(bucket)
}

fn count(engine: &Engine, bucket: &Metered, shard: Shard, with_state: bool) -> Result<Cost> {
    let began = Instant::now();
    let needs = engine::bench::needs(engine, shard);
    let checkpoint = open_part_in(bucket.dir(), &|fqn, saved| needs.meets(fqn, saved))?;
    let index = Cost { time: Some(began.elapsed()), ..traffic(bucket) };
    if !with_state {
        return Ok(Cost { memory: Some(index_bytes(&checkpoint) as u64), ..index });
    }
    for fqn in checkpoint.objects().filter(|fqn| fqn.starts_with("train_state.")) {
        checkpoint.object(fqn)?;
    }
    read(&checkpoint, engine::bench::state_reads(engine, shard))?;
    Ok(traffic(bucket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_loads_llama_70b_of_4096_ranks_with_100_requests_and_5_mb_of_index() {
        let scale = Scale::new(4096, &[]).unwrap();
        let engine = scale.engine().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let shard = |ranks| Scale::new(ranks, &[]).unwrap().mesh.shard(ranks / 3);
        let readers = [4096, 4088, 3000].map(shard);
        let bucket = save(&engine, scale.mesh, &readers, folder.path()).unwrap();
        let file_bytes = 12 * engine.parameter_count() as u64 / 4096;
        for (shard, files) in readers.into_iter().zip([1, 2, 3]) {
            let index = count(&engine, &bucket, shard, false).unwrap();
            let state = count(&engine, &bucket, shard, true).unwrap();
            assert!(index.bytes.unwrap() < 5_000_000, "{index:?}");
            assert!(index.memory.unwrap() < 2_000_000, "{index:?}");
            // A running job has up to five more counters to read.
            assert!(index.launches.unwrap() + state.launches.unwrap() <= 95, "{index:?} {state:?}");
            let expected = file_bytes * 9 / 10..files * file_bytes * 11 / 10;
            assert!(expected.contains(&state.bytes.unwrap()), "{state:?}");
        }
    }
}
