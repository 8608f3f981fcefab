//! SEC-1 in spirit: whatever lies in a checkpoint's files, reading them ends in
//! data or in an error, never in a panic, and in bounded memory.

use std::fs;
use std::path::Path;

use dcp::convert::{TorchFile, to_torch};
use dcp::{Checkpoint, Region, Target};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::crafted::{self, Crafted};

/// Opens, verifies and reads all that can be read.
fn use_up(directory: &Path) {
    let Ok(checkpoint) = Checkpoint::open(directory) else { return };
    let _ = checkpoint.verify();
    for tensor in checkpoint.tensors() {
        let whole = Region::whole(tensor.shape);
        if whole.elements() < 1 << 20 {
            let mut into = vec![0; whole.elements() as usize * tensor.dtype.size()];
            let _ = checkpoint.read(tensor.fqn, &whole, &mut into);
        }
    }
    for fqn in checkpoint.objects() {
        let _ = checkpoint.object(fqn);
    }
}

fn copy(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// Overwrites, inserts or removes a few bytes.
fn mutate(bytes: &mut Vec<u8>, at: Index, patch: &[u8], kind: u8) {
    let at = at.index(bytes.len() + 1);
    let end = (at + patch.len()).min(bytes.len());
    match kind % 3 {
        0 => drop(bytes.splice(at..end, patch.iter().copied())),
        1 => drop(bytes.splice(at..at, patch.iter().copied())),
        _ => drop(bytes.drain(at..end)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn changed_files_never_panic(
        case in prop::sample::select(vec!["fsdp2", "dtypes_strides", "empty_scalar"]),
        file in prop::sample::select(vec![".metadata", "__0_0.distcp"]),
        edits in prop::collection::vec((any::<Index>(), prop::collection::vec(any::<u8>(), 1..9), any::<u8>()), 1..6),
    ) {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(case);
        let scratch = tempfile::tempdir().unwrap();
        copy(&golden, scratch.path());
        let path = scratch.path().join(file);
        let mut bytes = fs::read(&path).unwrap();
        for (at, patch, kind) in edits {
            mutate(&mut bytes, at, &patch, kind);
        }
        fs::write(&path, bytes).unwrap();
        use_up(scratch.path());
    }

    #[test]
    fn arbitrary_indices_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let scratch = tempfile::tempdir().unwrap();
        fs::write(scratch.path().join(".metadata"), bytes).unwrap();
        use_up(scratch.path());
    }
}

/// Sums of sizes that no file has to hold must not overflow.
#[test]
fn sizes_that_overflow_together_are_refused() {
    const LARGEST: u64 = (1 << 61) - 1;
    let header = (0..8).map(|n| {
        let offsets = [n * LARGEST, (n + 1) * LARGEST];
        format!(r#""{n}":{{"dtype":"U8","shape":[{LARGEST}],"data_offsets":{offsets:?}}}"#)
    });
    let told = told_of_header(&format!("{{{}}}", header.collect::<Vec<_>>().join(",")));
    assert!(
        told.contains("its tensors have 18446744073709551608 bytes, the file holds 0"),
        "{told}"
    );
}

/// The error of safetensors with this header and no elements.
#[track_caller]
fn told_of_header(header: &str) -> String {
    let scratch = tempfile::tempdir().unwrap();
    let bytes = [&(header.len() as u64).to_le_bytes()[..], header.as_bytes()].concat();
    fs::write(scratch.path().join("model.safetensors"), bytes).unwrap();
    Checkpoint::open(scratch.path()).unwrap_err().to_string()
}

/// Little that unfolds to much.
#[test]
fn crafted_inputs_are_refused() {
    let scratch = tempfile::tempdir().unwrap();
    let (index, file) = (scratch.path().join(".metadata"), scratch.path().join("x.pt"));
    for Crafted { story, bytes, told } in crafted::indices() {
        fs::write(&index, bytes).unwrap();
        let read = || to_torch(&Checkpoint::open(scratch.path())?, &file, &mut |_, _| ());
        let error = read().unwrap_err().to_string();
        assert!(error.contains(told), "{story}: {error}");
    }
    for Crafted { story, bytes, told } in crafted::files() {
        fs::write(&file, bytes).unwrap();
        let error = TorchFile::open(&file).err().unwrap().to_string();
        assert!(error.contains(told), "{story}: {error}");
    }
}

/// Whoever read all of it would never end.
#[test]
fn one_byte_is_no_large_tensor() {
    let scratch = tempfile::tempdir().unwrap();
    for (name, bytes) in [".metadata", "f"].into_iter().zip(crafted::one_byte()) {
        fs::write(scratch.path().join(name), bytes).unwrap();
    }
    let checkpoint = Checkpoint::open(scratch.path()).unwrap();
    let told = checkpoint.verify().unwrap_err().to_string();
    assert!(
        told.contains("elements of shape [1125899906842624], strides [0], share their place"),
        "{told}"
    );
    let first = checkpoint.read("w", &Region::rows(&[1 << 50], 0, 1), &mut [0]);
    assert!(first.unwrap_err().to_string().contains("share their place"));
}

/// Pieces that follow each other are decoded in one go.
#[test]
fn a_compressed_shard_is_not_decoded_for_every_piece() {
    let scratch = tempfile::tempdir().unwrap();
    let files = crafted::zeros();
    for (name, bytes) in [".metadata", "f"].into_iter().zip(&files) {
        fs::write(scratch.path().join(name), bytes).unwrap();
    }
    let checkpoint = Checkpoint::open(scratch.path()).unwrap();
    let mut read = 0;
    for piece in 0..16 {
        let region = Region::whole(&[crafted::ZEROS]).shard(0, piece, 16);
        let mut into = vec![1; region.elements() as usize];
        read += checkpoint.load(vec![Target::new("w", region, &mut into)]).unwrap().read;
        assert!(into.iter().all(|&byte| byte == 0));
    }
    // Once to find the end, and once for the elements.
    assert_eq!(read, 2 * files[1].len() as u64);
    assert_eq!(checkpoint.verify().unwrap().bytes, crafted::ZEROS);
}

/// One line that names the file, the place in it, the key, and what belongs there.
#[track_caller]
fn check_told(file: &str, from: &[u8], to: &[u8], expected: &[&str]) {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/fsdp2");
    let scratch = tempfile::tempdir().unwrap();
    copy(&golden, scratch.path());
    let path = scratch.path().join(file);
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(from.len()).position(|window| window == from).unwrap();
    bytes[at..at + to.len()].copy_from_slice(to);
    fs::write(&path, bytes).unwrap();
    let told = Checkpoint::open(scratch.path()).and_then(|c| c.verify()).unwrap_err().to_string();
    assert!(!told.contains(char::is_control), "{told}");
    assert!(told.contains(&path.display().to_string()), "{told}");
    assert!(expected.iter().all(|part| told.contains(part)), "{told}");
}

#[test]
fn bad_input_is_told_in_one_line() {
    let index = ".metadata";
    check_told(
        index,
        b"float32",
        b"float31",
        &["torch.float31 at byte", "a known torch dtype", "model."],
    );
    check_told(index, b"float32", b"fl\n\x1b[1m", &["torch.fl\\n\\u{1b}[1m at byte"]);
    let told = told_of_header(r#"{"w":{"dtype":"F\n\u001b[1m","shape":[0],"data_offsets":[0,0]}}"#);
    assert!(!told.contains(char::is_control) && told.contains("F\\n\\u{1b}[1m"), "{told}");
    check_told(
        index,
        b"offsets",
        b"offsetz",
        &["is damaged at model.", "at byte", "where offsets is expected"],
    );
    check_told(
        index,
        b"__0_0.distcp",
        b"/etc/passwd0",
        &["model.", "\"/etc/passwd0\" points outside the checkpoint"],
    );
    check_told(index, b"\x8c\x06chunks", b"\xee\x06chunks", &["unknown opcode 0xee at byte"]);
    let data = "__0_0.distcp";
    check_told(data, b"FloatStorage", b"GloatStorage", &["bytes 0..", "model.", "CRC-32"]);
    check_told(
        data,
        b"PK\x05\x06",
        b"PK\x05\x07",
        &["bytes ", "model.", "the zip archive has no end record"],
    );
}
