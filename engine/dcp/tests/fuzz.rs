//! The fuzz targets over their kept corpus and over random changes of it, on
//! stable Rust and without libFuzzer: whatever the bytes are, the reader returns
//! in bounded memory (SEC-1). `ELASTIC_FUZZ_SECONDS` is how long; `make fuzz`
//! searches for longer, and with feedback.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::time::{Duration, Instant};

use dcp::writer::{Entry, Kind};
use dcp::{Checkpoint, Dir, Dtype, FileDigest, Region, ShardIndex, fuzzing};
use peak_alloc::PeakAlloc;

#[path = "suite/crafted.rs"]
#[allow(dead_code, reason = "shared with the other tests")]
mod crafted;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Memory that an input may take: a window of zstd and buffers, and so many
/// times its own size, which is what a pickle of many short values unfolds to.
const BASE: usize = 16 << 20;
const TIMES: usize = 1024;
/// On a busy machine.
const LONGEST: Duration = Duration::from_secs(10);

type Target = (&'static str, fn(&[u8]));
const TARGETS: [Target; 4] = [
    ("pickle", fuzzing::pickle),
    ("zip", fuzzing::zip),
    ("index", fuzzing::index),
    ("safetensors", fuzzing::safetensors),
];

/// Runs one input.
#[track_caller]
fn check((name, target): Target, bytes: &[u8], story: &str) {
    MEMORY.reset_peak_usage();
    let (before, start) = (MEMORY.current_usage(), Instant::now());
    target(bytes);
    let took = MEMORY.peak_usage().saturating_sub(before);
    let most = BASE + TIMES * bytes.len();
    assert!(took <= most, "{name}, {story}: {took} bytes of memory for {} of input", bytes.len());
    assert!(start.elapsed() < LONGEST, "{name}, {story}: {:?}", start.elapsed());
}

/// A generator of numbers; the seed makes a failure happen again.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % end.max(1)
    }

    /// Numbers on which arithmetic breaks.
    fn number(&mut self) -> [u8; 8] {
        let edges = [0, 1, 0x7f, 0x80, 0xff, 0xffff, 0x7fff_ffff, 0xffff_ffff, 1 << 40];
        let edge: u64 = edges[self.below(edges.len())];
        [edge, edge.wrapping_neg(), u64::MAX >> 1][self.below(3)].to_le_bytes()
    }

    /// Changes a few places: bytes, numbers, cuts, and parts of another input.
    fn mutate(&mut self, bytes: &mut Vec<u8>, other: &[u8]) {
        for _ in 0..=self.below(6) {
            let at = self.below(bytes.len() + 1);
            let end = (at + self.below(64)).min(bytes.len());
            match self.below(7) {
                0 if at < bytes.len() => bytes[at] ^= 1 << self.below(8),
                1 if at < bytes.len() => bytes[at] = self.below(256) as u8,
                2 => {
                    let width = [1, 2, 4, 8][self.below(4)].min(bytes.len() - at);
                    let number = self.number();
                    bytes[at..at + width].copy_from_slice(&number[..width]);
                }
                3 => drop(bytes.drain(at..end)),
                4 => {
                    let copied = bytes[at..end].to_vec();
                    let to = self.below(bytes.len() + 1);
                    drop(bytes.splice(to..to, copied));
                }
                5 => {
                    let from = self.below(other.len() + 1);
                    let part = &other[from..(from + self.below(200)).min(other.len())];
                    drop(bytes.splice(at..end, part.iter().copied()));
                }
                _ => bytes.truncate(at.max(bytes.len() / 2)),
            }
        }
    }
}

/// One test for all, as the memory is counted over the whole process.
#[test]
fn no_input_panics_or_fills_the_memory() {
    let seconds = std::env::var("ELASTIC_FUZZ_SECONDS").ok();
    let seconds: u64 = seconds.map_or(1, |text| text.parse().unwrap());
    let each = Duration::from_secs(seconds) / TARGETS.len() as u32;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    for target in TARGETS {
        let mut corpus = Vec::new();
        for entry in std::fs::read_dir(root.join(target.0)).unwrap() {
            let path = entry.unwrap().path();
            corpus.push((path.display().to_string(), std::fs::read(path).unwrap()));
        }
        corpus.sort_unstable();
        let crafted = match target.0 {
            "index" => crafted::indices(),
            "zip" => crafted::files(),
            _ => Vec::new(),
        };
        corpus.extend(crafted.into_iter().map(|input| (input.story.to_owned(), input.bytes)));
        assert!(!corpus.is_empty(), "{} has no corpus", target.0);
        corpus.iter().for_each(|(name, bytes)| check(target, bytes, name));
        let (start, mut seed) = (Instant::now(), 0u64);
        while start.elapsed() < each {
            seed += 1;
            let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let (name, base) = &corpus[random.below(corpus.len())];
            let other = &corpus[random.below(corpus.len())].1;
            let mut bytes = base.clone();
            random.mutate(&mut bytes, other);
            check(target, &bytes, &format!("{name} changed by seed {seed}"));
        }
        println!("{}: {} inputs kept, {seed} made", target.0, corpus.len());
    }
    check(("zstd", first_of_zeros), &crafted::zeros().concat(), "a byte of many zeros");
    check_index_memory(256);
}

#[test]
#[ignore = "writes an index of a million shards"]
fn campaign_a_rank_of_4096_opens_the_index_in_6_mb() {
    check_index_memory(4096);
}

/// A rank opens the index of `ranks` ranks, each with as many shards as it has of Llama 70B.
fn check_index_memory(ranks: u64) {
    const TENSORS: u64 = 256;
    let scratch = tempfile::tempdir().unwrap();
    let (dir, shape) = (Dir::at(scratch.path()).unwrap(), [ranks * 8, 8192]);
    let rows = |rank| Region::rows(&shape, rank * 8, 8);
    let shard = |rank| {
        let name = format!("__{rank}_0.distcp");
        std::fs::write(scratch.path().join(&name), []).unwrap();
        let entry = |n| {
            let fqn = format!("layers.{n}.weight");
            let kind = Kind::Tensor { dtype: Dtype::F32, shape: shape.into(), region: rows(rank) };
            Entry { path: vec![fqn.as_str().into()], fqn, offset: n << 20, length: 1 << 20, kind }
        };
        let entries = (0..TENSORS).map(entry).collect();
        ShardIndex { file: FileDigest::of(&dir, &name).unwrap(), entries }
    };
    let index = dcp::write_index(&dir, &Vec::from_iter((0..ranks).map(shard))).unwrap();

    // As in a checkpoint of version 0.3.
    dir.remove(dcp::index::parts::INDEX_PARTS).unwrap();

    MEMORY.reset_peak_usage();
    let (before, own) = (MEMORY.current_usage(), rows(ranks / 3));
    let part = dcp::partial::open_part(scratch.path(), &|_, saved| *saved == own).unwrap();
    let took = MEMORY.peak_usage() - before;
    println!("{took} bytes of memory for an index of {}", index.bytes);
    assert!(took < 6_000_000 && index.bytes > 6_000_000, "{took} bytes of memory");
    assert!(part.tensors().all(|tensor| part.shards(tensor.fqn).eq([&own])));
    assert_eq!([part.tensors().count() as u64, part.files().count() as u64], [TENSORS, ranks]);
    assert!(matches!(part.read_vec("layers.0.weight", &rows(0)), Err(dcp::Error::Cover { .. })));
}

/// A little of a tensor that a stream of few bytes decodes to.
fn first_of_zeros(files: &[u8]) {
    let scratch = tempfile::tempdir().unwrap();
    // A frame begins with its magic number.
    let stream = files.windows(4).position(|bytes| bytes == b"\x28\xb5\x2f\xfd").unwrap();
    std::fs::write(scratch.path().join(".metadata"), &files[..stream]).unwrap();
    std::fs::write(scratch.path().join("f"), &files[stream..]).unwrap();
    let checkpoint = Checkpoint::open(scratch.path()).unwrap();
    for row in [0, crafted::ZEROS - 1] {
        let byte = checkpoint.read_vec("w", &Region::rows(&[crafted::ZEROS], row, 1)).unwrap();
        assert_eq!(byte, [0]);
    }
}
