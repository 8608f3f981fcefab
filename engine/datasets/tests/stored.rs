//! `shards-v1` is the alphabet, prepared with `ELASTIC_SHARD_TOKENS=10` and
//! `--validation-fraction 0.2`. Later versions must still read it: never record it again.

use std::{fs, path::Path};

use datasets::{Corpus, Split, TokenFile};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/shards-v1");

#[test]
fn version_1_keeps_its_tokens_and_digest() {
    let corpus = Corpus::open(Path::new(FIXTURE), true).expect("a dataset");
    for (file, text) in corpus.files().zip(["abcdefghijklmnopqrstu", "vwxyz"]) {
        file.verify().expect("sound shards");
        for (start, end) in (0..=text.len()).flat_map(|end| (0..end).map(move |start| (start, end)))
        {
            let bytes = file.read_bytes(start as u64, end - start).expect("tokens");
            assert_eq!(bytes, text.as_bytes()[start..end]);
        }
    }
    assert!(include_str!("shards-v1/dataset.json").contains(&hex::encode(corpus.digest())));
}

#[test]
fn a_wrong_shard_a_missing_one_and_a_newer_manifest_are_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    for entry in fs::read_dir(FIXTURE).expect("the fixture").flatten() {
        fs::copy(entry.path(), folder.path().join(entry.file_name())).expect("a copy");
    }
    let check = |error: Option<datasets::Error>, part: &str| {
        let error = error.expect(part);
        assert!(error.to_string().contains(part) && !error.is_transient(), "{error}");
    };
    let open = || TokenFile::open_split(folder.path(), Split::Train);
    fs::rename(path("train-00001.tok"), path("train-00000.tok")).expect("a shard");
    let file = open().expect("a manifest");
    check(file.read_bytes(0, 1).err(), "train-00000.tok: this is not the shard");
    check(file.check_complete().err(), "train-00001.tok: this shard is missing");
    let newer = include_str!("shards-v1/shards.json").replace("\"version\":1", "\"version\":2");
    fs::write(path("shards.json"), newer).expect("writable");
    check(open().err(), "version 2");
}
