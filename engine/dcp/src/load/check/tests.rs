#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::convert::{self, Source};
use crate::folder::Commit;
use crate::storage::Metered;
use crate::unstable::read_merged;
use crate::{Checkpoint, Dtype, Region, ShardWriter, Value, write_index};

const SHAPE: [u64; 2] = [1024, 1024];
const NAMES: [&str; 3] = ["a", "b", "c"];
const STATE_BYTES: u64 = 3 << 20;
const SECOND_FILE: &str = ".stage-0-1-1/__1_0.distcp";

/// Two saves of two ranks each, with the same layout and other values.
struct Saves {
    root: TempDir,
    bucket: Metered,
    first: Commit,
}

impl Saves {
    fn new() -> Self {
        let root = TempDir::new().unwrap();
        let bucket = Metered::new(root.path());
        let [first, _] = [1, 2].map(|step| save(&bucket.dir(), step));
        let _ = bucket.take();
        Self { root, bucket, first }
    }

    fn dir(&self) -> Dir {
        self.bucket.dir().join(".stage-0-1-1")
    }

    fn start(&self, rank: u64, ranks: u64) -> LoadCheck {
        LoadCheck::start(&self.dir(), &self.first.files, rank as usize, ranks as usize, || false)
    }

    /// Loads the first save on a mesh that splits dimension `dim`. Returns the first error.
    fn load(&self, dim: usize, ranks: u64) -> Result<(), Error> {
        for rank in 0..ranks {
            let check = self.start(rank, ranks);
            let checkpoint = Checkpoint::open_in(self.dir())?;
            checkpoint.object("step")?;
            let (tensors, region) = (Source::tensors(&checkpoint), Region::whole(&SHAPE));
            let reads = tensors.iter().map(|tensor| (tensor, region.shard(dim, rank, ranks)));
            match read_merged(&checkpoint, &Vec::from_iter(reads), |_, bytes| bytes.map(drop)) {
                Err(convert::Error::Checkpoint(error)) => return Err(error),
                read => read.unwrap(),
            }
            check.finish()?;
        }
        Ok(())
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.root.path().join(name)).unwrap();
        change(&mut bytes);
        fs::write(self.root.path().join(name), bytes).unwrap();
    }
}

fn save(root: &Dir, step: u8) -> Commit {
    let stage = format!("0-1-{step}");
    let dir = root.join(&format!(".stage-{stage}"));
    let shards = [0, 1].map(|rank| {
        let mut writer = ShardWriter::create_in(&dir, rank, 0).unwrap();
        if rank == 0 {
            writer.object("step", &["step".into()], &Value::Int(step.into())).unwrap();
        }
        let region = Region::whole(&SHAPE).shard(0, rank.into(), 2);
        for name in NAMES {
            let values = vec![step; region.elements() as usize];
            writer.tensor(name, &[name.into()], Dtype::U8, &SHAPE, &region, &values).unwrap();
        }
        writer.finish().unwrap()
    });
    let index = write_index(&dir, &shards).unwrap();
    let files = shards.into_iter().map(|shard| shard.file).chain([index]).collect();
    Commit { step: step.into(), stage, era: 0, generation: 1, files, micro_batches: None }
}

#[test]
fn load_1_the_mesh_that_saved_reads_each_byte_once() {
    let saves = Saves::new();
    for ranks in [2, 1] {
        saves.load(0, ranks).unwrap();
        let read = saves.bucket.take().bytes;
        println!("{ranks} ranks read {read} bytes for {STATE_BYTES}");
        assert!((STATE_BYTES..STATE_BYTES * 11 / 10).contains(&read), "{ranks} ranks: {read}");
    }
}

#[test]
#[ignore = "campaign: hashes a file that is larger than the reads that may wait"]
fn campaign_load_1_a_large_file_is_read_once_despite_a_gap() {
    const PIECES: u64 = 20;
    let root = TempDir::new().unwrap();
    let (bucket, shape) = (Metered::new(root.path()), [PIECES, 8 << 20]);
    let (whole, mut writer) =
        (Region::whole(&shape), ShardWriter::create_in(&bucket.dir(), 0, 0).unwrap());
    writer.object("unread", &["unread".into()], &Value::Bytes(vec![1; 1 << 20])).unwrap();
    let zeros = vec![0; whole.elements() as usize];
    for name in NAMES {
        writer.tensor(name, &[name.into()], Dtype::U8, &shape, &whole, &zeros).unwrap();
    }
    let shards = [writer.finish().unwrap()];
    write_index(&bucket.dir(), &shards).unwrap();
    let check = LoadCheck::start(&bucket.dir(), &[shards[0].file.clone()], 0, 1, || false);
    let checkpoint = Checkpoint::open_in(bucket.dir()).unwrap();
    let (tensors, mut reads) = (Source::tensors(&checkpoint), Vec::new());
    for tensor in &tensors {
        reads.extend((0..PIECES).map(|piece| (tensor, whole.shard(0, piece, PIECES))));
    }
    read_merged(&checkpoint, &reads, |_, bytes| bytes.map(drop)).unwrap();
    check.finish().unwrap();
    let (read, needed) = (bucket.take().bytes, shards[0].file.bytes);
    println!("{read} bytes were read for {needed}");
    assert!(read < needed * 101 / 100, "{read} bytes were read for {needed}");
}

#[test]
fn load_1_every_mesh_finds_a_foreign_or_damaged_file() {
    type Change = fn(&mut Vec<u8>, Vec<u8>);
    let changes: [Change; 4] = [
        |bytes, foreign| *bytes = foreign,
        |bytes, _| bytes[100_000] ^= 1,
        |bytes, _| bytes.truncate(100_000),
        |bytes, _| bytes.push(0),
    ];
    let meshes = [(0, 1), (0, 2), (0, 3), (1, 2)];
    let saves = Saves::new();
    meshes.into_iter().for_each(|(dim, ranks)| saves.load(dim, ranks).unwrap());
    let read = |name| fs::read(saves.root.path().join(name)).unwrap();
    let (sound, foreign) = (read(SECOND_FILE), read(".stage-0-1-2/__1_0.distcp"));
    for change in changes {
        saves.change(SECOND_FILE, |bytes| {
            bytes.clone_from(&sound);
            change(bytes, foreign.clone());
        });
        for (dim, ranks) in meshes {
            let error = saves.load(dim, ranks).unwrap_err();
            assert!(error.is_damage() && error.to_string().contains("__1_0.distcp"), "{error}");
        }
    }
}

#[test]
fn files_that_the_load_does_not_read_are_checked_unless_it_is_aborted() {
    let saves = Saves::new();
    saves.change(SECOND_FILE, |bytes| bytes[100_000] ^= 1);
    saves.start(0, 2).finish().unwrap();
    assert!(saves.start(1, 2).finish().unwrap_err().is_damage());
    let aborted = LoadCheck::start(&saves.dir(), &saves.first.files, 1, 2, || true);
    assert!(!aborted.finish().unwrap_err().is_damage());
}

#[test]
fn reads_in_any_order_give_the_digest_with_bounded_memory() {
    let saves = Saves::new();
    let (dir, committed, max_waiting) = (saves.dir(), saves.first.files[1].clone(), 250_000);
    let object = dir.open(&committed.name).unwrap();
    let (abort, hashed) = (Arc::new(|| false), Mutex::default());
    let file = Arc::new(File { dir, committed, max_waiting, abort, hashed });
    let hashing = Hashing { object, file: Arc::clone(&file) };
    for piece in [3, 3, 9, 1, 7, 8, 0, 14, 2, 12] {
        hashing.read_at(piece * 100_000, &mut vec![0; 104_096]).unwrap();
        assert!(lock(&file.hashed).waiting_bytes <= max_waiting);
    }
    LoadCheck(vec![file]).finish().unwrap();
}
