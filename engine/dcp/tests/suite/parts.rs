//! A rank reads only its part of a large index, and merges its requests (CKPT-2).
//!
//! `index-v1.parts` is what [`save`] wrote, and `index-v1.tail` has the position and the bytes of
//! the end of its `.metadata`. Later versions must still read them: never record them again.

use std::{fs, os::unix::fs::FileExt, path::Path};

use dcp::{
    Checkpoint, Dtype, Region, ShardWriter, Value,
    convert::{self, Source, reader::read_merged},
    index::parts::INDEX_PARTS,
    load::prefetch::Prefetch,
    partial::open_part_in,
    storage::Metered,
    write_index,
};

use crate::support::{Tensor, path};

const RANKS: u64 = 100;
const SHAPE: [u64; 2] = [200, 4];

fn tensors() -> Vec<Tensor> {
    (0..128).map(|n| Tensor::new(&format!("w{n:03}"), Dtype::F32, &SHAPE)).collect()
}

fn rows(rank: u64, ranks: u64) -> Region {
    Region::whole(&SHAPE).shard(0, rank, ranks)
}

/// Consecutive ranks hold distant rows, as under tensor parallelism.
fn save(root: &Path) -> Metered {
    let bucket = Metered::new(root);
    let tensors = tensors();
    let write = |rank| {
        let mut writer = ShardWriter::create_in(&bucket.dir(), rank as u32, 0).unwrap();
        if rank == 0 {
            writer.object("step", &path("step"), &Value::Int(7)).unwrap();
        }
        let region = rows(rank % 4 * 25 + rank / 4, RANKS);
        for tensor @ Tensor { fqn, dtype, .. } in &tensors {
            let bytes = tensor.region(&region);
            writer.tensor(fqn, &path(fqn), *dtype, &SHAPE, &region, &bytes).unwrap();
        }
        writer.finish().unwrap()
    };
    write_index(&bucket.dir(), &Vec::from_iter((0..RANKS).map(write))).unwrap();
    let _ = bucket.take();
    bucket
}

fn open(bucket: &Metered, own: &Region) -> Result<Checkpoint, dcp::Error> {
    open_part_in(bucket.dir(), &|_, saved| saved.intersect(own).is_some())
}

/// Reads a region of every tensor, and compares it with what was saved.
fn load(checkpoint: &Checkpoint, own: &Region) -> Result<(), convert::Error> {
    let saved = Source::tensors(checkpoint);
    let pieces = Vec::from_iter(saved.iter().map(|tensor| (tensor, own.clone())));
    let mut read = Vec::new();
    read_merged(checkpoint, &pieces, |_, bytes| bytes.map(|bytes| read.push(bytes)))?;
    assert!(read == Vec::from_iter(tensors().iter().map(|tensor| tensor.region(own))));
    Ok(())
}

#[test]
fn a_rank_of_any_mesh_reads_its_parts_of_the_index_and_each_file_once() {
    let scratch = tempfile::tempdir().unwrap();
    let bucket = save(scratch.path());
    let column = Region::whole(&SHAPE).shard(1, 1, 4);
    let cases =
        [(rows(35, 100), 1, 1), (rows(7, 67), 2, 2), (rows(1, 200), 1, 1), (column, 11, 100)];
    for (own, parts, files) in cases {
        let checkpoint = open(&bucket, &own).unwrap();
        assert_eq!(bucket.take().requests, 6 + parts, "{own}");
        load(&checkpoint, &own).unwrap();
        assert_eq!(bucket.take().requests, 2 * files, "{own}");
        assert_eq!(checkpoint.object("step").unwrap(), Value::Int(7));
        let _ = bucket.take();
    }
}

#[test]
fn damaged_or_stale_parts_are_not_used_and_damaged_shards_are_named() {
    let scratch = tempfile::tempdir().unwrap();
    let at = |name| scratch.path().join(name);
    let bucket = save(scratch.path());
    let own = rows(25, RANKS);
    let good = fs::read(at(INDEX_PARTS)).unwrap();
    for byte in [7, 8, 15, 100].into_iter().chain((0..good.len()).step_by(good.len() / 8)) {
        let mut flipped = good.clone();
        flipped[byte] ^= 0x40;
        for bytes in [&flipped, &good[..byte]] {
            fs::write(at(INDEX_PARTS), bytes).unwrap();
            load(&open(&bucket, &own).unwrap(), &own).unwrap();
        }
    }
    fs::write(at(INDEX_PARTS), good).unwrap();

    let mut data = fs::read(at("__1_0.distcp")).unwrap();
    let elements = tensors()[50].region(&own);
    let byte = data.windows(elements.len()).position(|bytes| bytes == elements).unwrap();
    data[byte] ^= 1;
    for (bytes, cause) in [(&data[..], "bytes changed"), (&data[..byte], "truncated")] {
        fs::write(at("__1_0.distcp"), bytes).unwrap();
        let error = load(&open(&bucket, &own).unwrap(), &own).unwrap_err().to_string();
        assert!(error.contains("__1_0.distcp") && error.contains(cause), "{error}");
    }

    // PyTorch has saved another model into the folder.
    fs::copy("tests/golden/fsdp2/.metadata", at(".metadata")).unwrap();
    assert!(open(&bucket, &own).unwrap().tensor("model.w1.weight").is_some());
    fs::remove_file(at(".metadata")).unwrap();
    assert!(matches!(open(&bucket, &own), Err(dcp::Error::NoIndex(_))));
}

#[test]
fn version_1_of_the_parts_is_read() {
    let scratch = tempfile::tempdir().unwrap();
    let bucket = save(scratch.path());
    fs::copy("tests/index-v1.parts", scratch.path().join(INDEX_PARTS)).unwrap();
    // The rest of it is zeros, so it cannot stand in for the parts.
    let metadata = fs::File::create(scratch.path().join(".metadata")).unwrap();
    let tail = fs::read("tests/index-v1.tail").unwrap();
    let (position, tail) = tail.split_first_chunk().unwrap();
    metadata.write_all_at(tail, u64::from_le_bytes(*position)).unwrap();
    let own = rows(1, 3);
    load(&open(&bucket, &own).unwrap(), &own).unwrap();
}

#[test]
fn a_batch_has_at_most_128_mib_with_its_gaps() {
    let scratch = tempfile::tempdir().unwrap();
    let bucket = Metered::new(scratch.path());
    let shape = [150, 1 << 20];
    let mut writer = ShardWriter::create_in(&bucket.dir(), 0, 0).unwrap();
    let zeros = vec![0; 150 << 20];
    writer.tensor("w", &path("w"), Dtype::U8, &shape, &Region::whole(&shape), &zeros).unwrap();
    write_index(&bucket.dir(), &[writer.finish().unwrap()]).unwrap();
    let checkpoint = Checkpoint::open_in(bucket.dir()).unwrap();
    let reads = (0..150).map(|row| ("w", Region { offsets: vec![row, 0], sizes: vec![1, 8] }));
    let mut prefetch = Prefetch::new(&checkpoint, reads);
    let end = prefetch.advance_to(0).unwrap();
    assert!((100 << 20..=128 << 20).contains(&bucket.take().bytes));
    assert_eq!(prefetch.advance_to(end).unwrap(), 150);
}
