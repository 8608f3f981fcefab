#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::{
    Checkpoint, Dtype, Region, ShardWriter, Value,
    convert::{self, Source, reader::read_merged},
    folder::Commit,
    storage::Metered,
    write_index,
};

const SHAPE: [u64; 2] = [1024, 1024];
const NAMES: [&str; 3] = ["a", "b", "c"];
const STATE_BYTES: u64 = 3 << 20;
const SECOND_FILE: &str = ".stage-0-1-1/__1_0.distcp";

/// Two saves with the same layout and other values.
struct Saves {
    root: TempDir,
    bucket: Metered,
    first: Commit,
}

impl Saves {
    fn new() -> Self {
        Self::of_ranks(2)
    }

    fn of_ranks(ranks: u32) -> Self {
        let root = TempDir::new().unwrap();
        let bucket = Metered::new(root.path());
        let [first, _] = [1, 2].map(|step| save(&bucket.dir(), step, ranks));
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

    /// Opens the second file, while `all_waiting` bytes of the rank's other files wait.
    fn hashing(&self, max_waiting: u64, all_waiting: u64, abort: bool) -> Hashing {
        let (dir, committed) = (self.dir(), self.first.files[1].clone());
        let (object, abort) = (dir.open(&committed.name).unwrap(), Arc::new(move || abort));
        let hashed =
            Hashed { all_waiting: Arc::new(all_waiting.into()), ..Hashed::default() }.into();
        Hashing { object, file: Arc::new(File { dir, committed, max_waiting, abort, hashed }) }
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.root.path().join(name)).unwrap();
        change(&mut bytes);
        fs::write(self.root.path().join(name), bytes).unwrap();
    }
}

fn save(root: &Dir, step: u8, ranks: u32) -> Commit {
    let stage = format!("0-1-{step}");
    let dir = root.join(&format!(".stage-{stage}"));
    let shards = Vec::from_iter((0..ranks).map(|rank| {
        let mut writer = ShardWriter::create_in(&dir, rank, 0).unwrap();
        if rank == 0 {
            writer.object("step", &["step".into()], &Value::Int(step.into())).unwrap();
        }
        let region = Region::whole(&SHAPE).shard(0, rank.into(), ranks.into());
        for name in NAMES {
            let values = vec![step; region.elements() as usize];
            writer.tensor(name, &[name.into()], Dtype::U8, &SHAPE, &region, &values).unwrap();
        }
        writer.finish().unwrap()
    }));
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
fn load_1_a_smaller_mesh_hashes_the_files_that_it_loads() {
    let saves = Saves::of_ranks(4);
    saves.load(0, 2).unwrap();
    let read = saves.bucket.take().bytes;
    assert!((STATE_BYTES..STATE_BYTES * 11 / 10).contains(&read), "{read}");
}

#[test]
fn each_file_has_one_rank() {
    let saves = Saves::of_ranks(4);
    let counts = |ranks| Vec::from_iter((0..ranks).map(|rank| saves.start(rank, ranks).0.len()));
    assert_eq!(counts(1), [5]);
    assert_eq!(counts(3), [3, 1, 1]);
    assert_eq!(counts(8), [2, 0, 1, 0, 1, 0, 1, 0]);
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
fn load_1_rank_0_finds_a_changed_index() {
    let saves = Saves::new();
    saves.change(".stage-0-1-1/.metadata", |bytes| bytes[100] ^= 1);
    let error = saves.start(0, 2).finish().unwrap_err();
    assert!(error.is_damage() && error.to_string().contains(".metadata"), "{error}");
}

#[test]
fn files_that_the_load_does_not_read_are_checked_unless_it_is_aborted() {
    let saves = Saves::new();
    saves.change(SECOND_FILE, |bytes| bytes[100_000] ^= 1);
    saves.start(0, 2).finish().unwrap();
    assert!(saves.start(1, 2).finish().unwrap_err().is_damage());
    let aborted = LoadCheck::start(&saves.dir(), &saves.first.files, 1, 2, || true);
    let _ = saves.bucket.take();
    assert!(!aborted.finish().unwrap_err().is_damage());
    assert_eq!(saves.bucket.take().requests, 0);
}

#[test]
fn a_gap_is_filled_only_if_the_rank_holds_too_much_and_is_not_aborted() {
    const READ: u64 = 100_000;
    for (all_waiting, abort, reads) in
        [(0, false, 1), (MAX_WAITING, false, 2), (MAX_WAITING, true, 1)]
    {
        let saves = Saves::new();
        let hashing = saves.hashing(0, all_waiting, abort);
        hashing.read_at(READ, &mut vec![0; READ as usize]).unwrap();
        assert_eq!(saves.bucket.take().bytes, reads * READ, "{all_waiting} {abort}");
    }
}

#[test]
fn reads_in_any_order_give_the_digest_with_bounded_memory() {
    let saves = Saves::new();
    let max_waiting = 250_000;
    let hashing = saves.hashing(max_waiting, MAX_WAITING, false);
    let file = Arc::clone(&hashing.file);
    for piece in [3, 3, 9, 1, 7, 8, 0, 14, 2, 12] {
        hashing.read_at(piece * 100_000, &mut vec![0; 104_096]).unwrap();
        assert!(file.hashed.lock().waiting_bytes <= max_waiting);
    }
    LoadCheck(vec![file]).finish().unwrap();
}
