//! CKPT-1 and LG-2 at every operation: a process that ends in the middle of a
//! save, an attempt to overwrite, a commit or a deletion, and a power loss that
//! takes what was not synced, leave the previous checkpoint or the new one,
//! whole.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::channel;

use dcp::folder::{Commit, Error, Record, stage_name};
use dcp::staging::{Event, Options, Stager};
use dcp::writer::{self, Content, Item};
use dcp::{
    Checkpoint, Dir, Dtype, FileDigest, Folder, Region, ShardIndex, ShardWriter, Value, write_index,
};

use crate::faulty::{Faulty, Unsynced};
use crate::support::{Tensor, path};

/// Ranks of a save.
const RANKS: u32 = 2;

fn tensor(step: u64) -> Tensor {
    Tensor::new(&format!("weights of step {step}"), Dtype::F32, &[5, 3])
}

/// How a rank writes its share: item by item, with several threads, or in the background.
#[derive(Clone, Copy, Debug)]
enum Way {
    ShardWriter,
    Save,
    Stager,
}

const WAYS: [Way; 3] = [Way::ShardWriter, Way::Save, Way::Stager];

impl Way {
    fn write(self, stage: &Dir, rank: u32, items: &[Item<'_>]) -> Result<Vec<ShardIndex>, Error> {
        match self {
            Self::ShardWriter => {
                let mut writer = ShardWriter::create_in(stage, rank, 0)?;
                for Item { fqn, path, content } in items {
                    match content {
                        Content::Tensor { dtype, shape, region, bytes } => {
                            writer.tensor(fqn, path, *dtype, shape, region, bytes)?;
                        }
                        Content::Object(value) => writer.object(fqn, path, value)?,
                    }
                }
                Ok(vec![writer.finish()?])
            }
            Self::Save => Ok(writer::save(stage, rank, items, 2)?),
            Self::Stager => {
                let (events, told) = channel();
                let options = Options { threads: 2, ..Options::new(1 << 10) };
                let stager = Stager::start(options, move |event| drop(events.send(event))).unwrap();
                let mut snapshot = stager.begin().unwrap();
                for Item { fqn, path, content } in items {
                    match content {
                        Content::Tensor { dtype, shape, region, bytes } => {
                            snapshot.tensor(fqn, path, *dtype, shape, region, bytes).unwrap();
                        }
                        Content::Object(value) => snapshot.object(fqn, path, (*value).clone()),
                    }
                }
                stager.save(snapshot, stage, rank);
                drop(stager);
                match told.iter().last().unwrap() {
                    Event::Saved { shards, .. } => Ok(shards),
                    Event::Failed { error, .. } => Err(error.into()),
                    Event::Progress { .. } => panic!("the save has no end"),
                }
            }
        }
    }
}

/// Saves a step as the ranks and the leader do. The key is the same in every
/// checkpoint: a mix of two would load, and be wrong.
fn save(folder: &Folder, way: Way, generation: u64, step: u64) -> Result<(), Error> {
    let stage = stage_name(1, generation, step);
    let dir = folder.stage_dir(&stage);
    let (tensor, number) = (tensor(step), Value::Int(step as i64));
    let (weights, count) = (path("w"), path("step"));
    let mut shards = Vec::new();
    for rank in 0..RANKS {
        let region = Region::whole(&tensor.shape).shard(0, rank.into(), RANKS.into());
        let (dtype, shape, bytes) = (tensor.dtype, &tensor.shape, &tensor.region(&region));
        let content = Content::Tensor { dtype, shape, region, bytes };
        let mut items = vec![Item { fqn: "w", path: &weights, content }];
        if rank == 0 {
            items.push(Item { fqn: "step", path: &count, content: Content::Object(&number) });
        }
        shards.extend(way.write(&dir, rank, &items)?);
    }
    let index = write_index(&dir, &shards)?;
    let mut files: Vec<FileDigest> = shards.into_iter().map(|shard| shard.file).collect();
    files.push(index);
    let commit = Commit { step, stage, era: 1, generation, files, micro_batches: None };
    folder.append(folder.records()?.len() as u64, &Record::Commit(commit.clone()))?;
    folder.publish(&commit)?;
    Ok(())
}

/// All that a leader does in a day. Returns the newest step that was promised.
fn day(folder: &Folder, way: Way, promised: &mut u64) -> Result<(), Error> {
    save(folder, way, 1, 2)?;
    *promised = 2;
    // A stage is never used twice, and a checkpoint never replaced.
    assert!(save(folder, way, 1, 2).is_err());
    folder.retire(1, 0)?;
    save(folder, way, 2, 3)?;
    *promised = 3;
    folder.retire(2, 0)?;
    folder.retire(1, 0)?;
    Ok(())
}

/// A storage with one committed checkpoint, of step 1.
fn prepared(renames: bool) -> Faulty {
    let storage = Faulty::new(renames);
    let folder = open(&storage).unwrap();
    save(&folder, Way::ShardWriter, 0, 1).unwrap();
    storage
}

fn open(storage: &Faulty) -> Result<Folder, Error> {
    Folder::found(Dir::new(Arc::new(storage.clone()), "checkpoint"))
}

/// The next process finds a whole checkpoint, at least the promised one, and
/// goes on from it.
#[track_caller]
fn check(storage: &Faulty, promised: u64, story: &str) {
    let folder = open(storage).unwrap();
    if let Err(error) = folder.recover() {
        panic!("{story}: {error}");
    }
    let newest = folder.newest().unwrap_or_else(|error| panic!("{story}: {error}"));
    assert!(newest.quarantined.is_empty(), "{story}: {:?}", newest.quarantined);
    let (step, _) = newest.checkpoint.unwrap_or_else(|| panic!("{story}: no checkpoint"));
    assert!(step >= promised, "{story}: step {promised} was promised, {step} is there");
    let records = folder.records().unwrap();
    let commit = dcp::folder::live(&records)[&step];
    let checkpoint = Checkpoint::open_in(folder.dir_of(commit)).unwrap();
    assert!(checkpoint.verify().unwrap().digests, "{story}");
    let tensor = tensor(step);
    let whole = Region::whole(&tensor.shape);
    assert_eq!(checkpoint.read_vec("w", &whole).unwrap(), tensor.bytes, "{story}");
    assert_eq!(checkpoint.object("step").unwrap(), Value::Int(step as i64), "{story}");
    // What the end left behind is in nobody's way.
    save(&folder, Way::ShardWriter, 9, 9).unwrap_or_else(|error| panic!("{story}: {error}"));
    folder.retire(1, 0).unwrap();
    assert_eq!(folder.newest().unwrap().checkpoint.unwrap().0, 9, "{story}");
}

/// Ends a day at its first operation, its second, and so on, until a whole day
/// passes. Threads that write together need an operation more or less from day
/// to day: how many there are is not asked first.
#[track_caller]
fn check_all(renames: bool, way: Way) {
    let (mut runs, mut checked) = (0, BTreeSet::new());
    for at in 1.. {
        for lands in [false, true] {
            let storage = prepared(renames);
            storage.end_after(at, lands);
            let mut promised = 1;
            // A retirement that cannot verify what stays does nothing, and is fine.
            let end = open(&storage).and_then(|folder| day(&folder, way, &mut promised));
            if storage.operations() < at {
                end.unwrap_or_else(|error| panic!("{way:?}, nothing ended: {error}"));
                assert_eq!(promised, 3, "{way:?}: the day is whole");
                println!("{way:?}: {runs} ends, each left a whole checkpoint");
                return;
            }
            let chances = (1..=4).map(|seed| Unsynced::Chance(seed * 0x9e37_79b9 + at));
            for unsynced in [Unsynced::Lost, Unsynced::Kept].into_iter().chain(chances) {
                let story =
                    format!("{way:?} ended at operation {at}, effect {lands}, {unsynced:?}");
                let left = storage.after_power_loss(unsynced);
                // Many ends leave the same files.
                if checked.insert((promised, left.contents())) {
                    check(&left, promised, &story);
                }
                runs += 1;
            }
        }
    }
}

#[test]
fn a_power_loss_at_any_operation_on_a_disk_leaves_a_whole_checkpoint() {
    check_all(true, Way::Stager);
}

#[test]
fn an_end_at_any_operation_on_an_object_store_leaves_a_whole_checkpoint() {
    check_all(false, Way::Stager);
}

#[test]
#[ignore = "campaign: the other ways to write a shard"]
fn campaign_an_end_at_any_operation_leaves_a_whole_checkpoint() {
    for way in [Way::ShardWriter, Way::Save] {
        check_all(true, way);
        check_all(false, way);
    }
}

#[test]
fn what_a_rank_has_saved_survives_a_power_loss() {
    for way in WAYS {
        let storage = Faulty::new(true);
        let stage = |storage| Dir::new(Arc::new(storage), "stage");
        let (path, value) = (path("step"), Value::Int(1));
        let items = [Item { fqn: "step", path: &path, content: Content::Object(&value) }];
        let shards = way.write(&stage(storage.clone()), 0, &items).unwrap();
        let left = stage(storage.after_power_loss(Unsynced::Lost));
        for ShardIndex { file, .. } in shards {
            assert_eq!(FileDigest::of(&left, &file.name).unwrap(), file, "{way:?}");
        }
    }
}

#[test]
fn a_retirement_that_fails_at_any_operation_says_so() {
    for renames in [true, false] {
        let retire = |at| {
            let storage = prepared(renames);
            save(&open(&storage).unwrap(), Way::ShardWriter, 1, 2).unwrap();
            let folder = open(&storage).unwrap();
            storage.end_after(at, false);
            (folder.retire(1, 0), storage.operations())
        };
        let (retired, operations) = retire(u64::MAX);
        assert_eq!(retired.unwrap(), [1]);
        for at in 1..=operations {
            let told = retire(at).0.unwrap_err().to_string();
            assert!(told.contains("faulty:/checkpoint"), "operation {at} of {operations}: {told}");
            assert!(told.ends_with("the process has ended"), "operation {at}: {told}");
        }
    }
}
