//! Checkpoints in S3, against a server on loopback.

#![allow(clippy::unwrap_used, reason = "tests")]

use dcp::folder::{Commit, Record, stage_name};
use dcp::{Checkpoint, Dtype, Folder, Region, ShardWriter, write_index};

#[path = "../../../chaos-tests/src/bucket.rs"]
#[allow(dead_code, unreachable_pub, clippy::expect_used, reason = "shared with the other tests")]
mod bucket;
#[path = "../../../chaos-tests/src/ports.rs"]
#[allow(unreachable_pub, reason = "shared with the other tests")]
mod ports;
#[path = "suite/storage.rs"]
#[allow(dead_code, reason = "shared with the other tests")]
mod storage;
#[path = "suite/support.rs"]
#[allow(dead_code, reason = "shared with the other tests")]
mod support;
use bucket::{Bucket, Fault};
use support::Tensor;

#[test]
fn s3_keeps_the_promises_of_a_storage() {
    let server = Bucket::start();
    storage::check(&**server.dir("run").storage());
    // Several parts, in flight together.
    let storage = server.dir("large");
    let mut bytes = Vec::from_iter(0..253_u8).repeat(50_000_000 / 253 + 1);
    bytes.truncate(50_000_000);
    let mut upload = storage.create("x").unwrap();
    upload.write(&bytes).unwrap();
    assert!(!storage.exists("x").unwrap(), "an unfinished upload is visible");
    upload.finish().unwrap();
    let mut into = vec![0; bytes.len()];
    let object = storage.open("x").unwrap();
    object.read_at(0, &mut into).unwrap();
    assert_eq!(into, bytes);
    // An object that changed under the reader is no data.
    storage.replace("x", b"other").unwrap();
    assert!(object.read_at(0, &mut into).is_err());
    // An upload that is given up leaves nothing.
    let mut upload = storage.create("y").unwrap();
    upload.write(&bytes).unwrap();
    drop(upload);
    assert!(!storage.exists("y").unwrap());
}

#[test]
fn lg_1_refused_requests_and_lost_responses_change_no_result_in_s3() {
    let server = Bucket::start();
    for (prefix, fault) in [("busy", Fault::Throttle(3)), ("lossy", Fault::LoseResponse(3))] {
        let before = server.injected();
        server.inject(fault);
        storage::check(&**server.faulty_dir(prefix).storage());
        assert!(server.injected() > before + 10, "{fault:?}");
    }
    let dir = server.faulty_dir("claims");
    let lose = |nth| server.inject(Fault::LoseResponse(server.requests().len() + nth));
    lose(1);
    assert!(dir.claim("a", b"same").unwrap(), "its own write counts as somebody else's");
    lose(1);
    assert!(!dir.claim("a", b"same").unwrap(), "equal contents count as its own write");
    server.inject(Fault::Once(409));
    assert!(dir.claim("b", b"mine").unwrap(), "a conflict counts as an existing object");
    assert_eq!(dir.read("b", 4).unwrap(), b"mine");

    // The probe, the start, two parts and the completion.
    lose(5);
    let (mut upload, before) = (dir.create("parts").unwrap(), server.injected());
    upload.write(&vec![7; 17 << 20]).unwrap();
    upload.finish().unwrap();
    assert_eq!((dir.open("parts").unwrap().len(), server.injected()), (17 << 20, before + 1));

    server.inject(Fault::Once(403));
    assert!(!dir.read("b", 4).unwrap_err().is_damage());
}

#[test]
fn an_unanswered_part_is_repeated_and_holds_up_no_other() {
    let server = Bucket::start();
    let dir = server.faulty_dir("run");
    let bytes = b"0123456789abc".repeat((33 << 20) / 13);
    server.inject(Fault::Unanswered("partNumber=1&"));
    let mut upload = dir.create("x").unwrap();
    upload.set_parallelism(2);
    upload.write(&bytes).unwrap();
    upload.finish().unwrap();
    let requests = server.requests();
    let sends =
        |part: &str| Vec::from_iter((0..requests.len()).filter(|at| requests[*at].contains(part)));
    assert!(sends("partNumber=3&")[0] < sends("partNumber=1&")[1], "{requests:#?}");

    server.inject(Fault::Unanswered("bytes=0-"));
    let mut read = vec![0; bytes.len()];
    dir.open("x").unwrap().read_at(0, &mut read).unwrap();
    assert!(read == bytes);
    assert_eq!(server.injected(), 2);
}

#[test]
fn lg_2_only_its_record_publishes_a_checkpoint_in_a_bucket() {
    let server = Bucket::start();
    let folder = Folder::found(server.dir("run")).unwrap();
    let save = |generation, step| {
        let stage = stage_name(0, generation, step);
        let dir = folder.stage_dir(&stage);
        let mut writer = ShardWriter::create_in(&dir, 0, 0).unwrap();
        writer.tensor("w", &["w".into()], Dtype::U8, &[1], &Region::whole(&[1]), &[3]).unwrap();
        let shard = writer.finish().unwrap();
        let files = vec![shard.file.clone(), write_index(&dir, &[shard]).unwrap()];
        Commit { step, stage, era: 0, generation, files, micro_batches: None }
    };
    let (_abandoned, diverged, good, damaged) = (save(1, 1), save(1, 2), save(1, 3), save(1, 9));
    assert!(!folder.holds(&diverged).unwrap());
    folder.append(0, &Record::Commit(diverged.clone())).unwrap();
    assert!(folder.holds(&diverged).unwrap());
    folder.set_aside(&diverged, "diverged").unwrap();
    folder.adopt(&good).unwrap();
    folder.adopt(&damaged).unwrap();
    folder.dir_of(&damaged).remove("__0_0.distcp").unwrap();
    assert_eq!(folder.newest().unwrap().checkpoint.unwrap().0, 3);
    assert!(!folder.holds(&damaged).unwrap() && folder.publish(&damaged).is_err());
    let _in_progress = save(2, 6);
    assert_eq!(folder.recover().unwrap().orphans, [".stage-0-1-1"]);

    // The record, a listing of the snapshots, the new one, and the removal of the oldest.
    let folder = Folder::look(server.faulty_dir("run"));
    let seq = dcp::folder::next_seq(&folder.history().unwrap());
    let before = server.requests().len();
    folder.append(seq, &Record::Finish { step: 9 }).unwrap();
    let mut requests = server.requests().split_off(before);
    // A late request is repeated.
    requests.dedup();
    requests.retain(|request| !request.starts_with("HEAD"));
    assert_eq!(requests.len(), 4, "{requests:#?}");
}

#[test]
fn a_checkpoint_in_s3() {
    let server = Bucket::start();
    let scratch = tempfile::tempdir().unwrap();
    support::save(scratch.path(), 7);
    let dir = server.dir("run").join(".stage-0-1-7");
    for entry in std::fs::read_dir(scratch.path()).unwrap() {
        let entry = entry.unwrap();
        let mut upload = dir.create(entry.file_name().to_str().unwrap()).unwrap();
        upload.write(&std::fs::read(entry.path()).unwrap()).unwrap();
        upload.finish().unwrap();
    }
    let (name, shape) = ("tok_embeddings.weight.7", [7, 6]);
    let tensor = Tensor::new(name, Dtype::F32, &shape);
    let checkpoint = Checkpoint::open_in(dir.clone()).unwrap();
    assert!(checkpoint.verify().unwrap().shards == 4);
    for region in [
        Region::whole(&shape),
        Region { offsets: vec![2, 0], sizes: vec![4, 6] },
        Region { offsets: vec![1, 3], sizes: vec![5, 2] },
    ] {
        assert_eq!(checkpoint.read_vec(name, &region).unwrap(), tensor.region(&region), "{region}");
    }
    dir.remove("__1_0.distcp").unwrap();
    let told = Checkpoint::open_in(dir).unwrap().verify().unwrap_err();
    assert!(told.is_damage());
    let told = told.to_string();
    assert!(told.contains("s3://bucket/run/.stage-0-1-7/__1_0.distcp"), "{told}");
}
