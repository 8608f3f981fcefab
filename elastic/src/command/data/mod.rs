//! `elastic data prepare`: texts become token files (format: [`job::tokens`]).
//!
//! Everything is written beside its final name and renamed when it is durable,
//! `dataset.json` last: an interrupted run leaves the old dataset or one that
//! its digest refuses, never half of one that looks whole.
//!
//! Documents follow each other as torchtitan packs them: the token that begins one,
//! its tokens, the token that ends it. Samples are cut from that row wherever they end.

mod input;
mod json_lines;
mod output;
mod shards;
mod text;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use job::tokens::{self, DATASET_FILE, Dataset, TOKENIZER_FILE, digest};

use self::{
    input::{Format, Input},
    output::{Draft, Output},
};
use super::print::grouped;
use super::{fail, print};
use crate::cli::PrepareArgs;
use crate::exit::Exit;
use crate::tokenizer::{self, Tokenizer};

/// Runs the command.
pub(super) fn prepare(args: &PrepareArgs) -> Exit {
    match write(args) {
        Ok(dataset) => {
            print(&format!(
                "{}: {} tokens to train on, {} to validate on, from {} {}; digest {}\n",
                args.out.display(),
                grouped(dataset.train_tokens),
                grouped(dataset.validation_tokens),
                dataset.sources.len(),
                if dataset.sources.len() == 1 { "text" } else { "texts" },
                dataset.digest,
            ));
            Exit::Finished
        }
        Err(error) => fail(error.exit(), &error),
    }
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot read the text {}: {error}", .path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("the text {} is {what}", .path.display())]
    NoText { path: PathBuf, what: &'static str },
    #[error("the text {} is not UTF-8: convert it with iconv, or use --tokenizer byte", .0.display())]
    NotUtf8(PathBuf),
    #[error("line {number} of {} {what}", .path.display())]
    Line { path: PathBuf, number: u64, what: String },
    #[error("the tokens in {}: {what}", .path.display())]
    Shard { path: PathBuf, what: String },
    #[error(transparent)]
    Tokenizer(#[from] tokenizer::Error),
    #[error("text needs --tokenizer: --vocab-size is for files that hold tokens")]
    NoTokenizer,
    #[error("--vocab-size {0}: it must be from 1 to 2^32")]
    Vocabulary(u64),
    #[error("cannot create the folder {}: {error}", .path.display())]
    Folder { path: PathBuf, error: io::Error },
    #[error("cannot write {}: {error}", .path.display())]
    Write { path: PathBuf, error: io::Error },
}

impl Error {
    /// What another command line mends is told apart from what fails by itself.
    fn exit(&self) -> Exit {
        match self {
            Self::Write { .. } => Exit::Failed,
            _ => Exit::Usage,
        }
    }
}

fn write(args: &PrepareArgs) -> Result<Dataset, Error> {
    // All texts are looked at before anything is written.
    let inputs = args.texts.iter().map(|text| Input::open(text)).collect::<Result<Vec<_>, _>>()?;
    let tokenizer = match (&args.tokenizer, args.vocab_size) {
        (Some(name), _) => Some(Tokenizer::open(name)?),
        (None, Some(_)) => None,
        (None, None) => Some(Tokenizer::Byte),
    };
    let vocab_size = args.vocab_size.or(tokenizer.as_ref().map(Tokenizer::vocab_size));
    let vocab_size = vocab_size.unwrap_or_default();
    fs::create_dir_all(&args.out)
        .map_err(|error| Error::Folder { path: args.out.clone(), error })?;

    let mut output = Output::create(&args.out, tokenizer, vocab_size, args.validation_fraction)?;
    let mut sources = Vec::new();
    for mut input in inputs {
        match input.format {
            Format::Text => text::add(&mut input, &mut output)?,
            Format::JsonLines { packed } => {
                json_lines::add(&mut input, packed, &args.text_key, &mut output)?;
            }
            Format::Tokens => shards::add(&mut input, vocab_size, &mut output)?,
        }
        sources.push(input.source());
    }

    let Output { tokenizer, train, validation, .. } = output;
    let (train, validation) = (train.finish()?, validation.finish()?);
    let described = tokenizer.as_ref().map(Tokenizer::description);
    let dataset = Dataset {
        digest: hex::encode(digest(&train.header, &validation.header)),
        tokenizer: described.unwrap_or(tokens::Tokenizer::Unknown),
        vocab_size,
        train_tokens: train.header.count,
        validation_tokens: validation.header.count,
        sources,
    };
    if let Some(json) = tokenizer.as_ref().and_then(Tokenizer::json) {
        publish(&args.out, TOKENIZER_FILE, json)?;
    }
    train.draft.publish()?;
    validation.draft.publish()?;
    let mut text = serde_json::to_vec_pretty(&dataset).unwrap_or_default();
    text.push(b'\n');
    publish(&args.out, DATASET_FILE, &text)?;
    File::open(&args.out)
        .and_then(|folder| folder.sync_all())
        .map_err(|error| Error::Write { path: args.out.clone(), error })?;
    Ok(dataset)
}

fn publish(folder: &Path, name: &str, bytes: &[u8]) -> Result<(), Error> {
    let mut draft = Draft::create(folder, name)?;
    draft.put(bytes)?;
    draft.publish()
}

#[cfg(test)]
mod tests {
    use job::tokens::{HEADER_BYTES, Header, TRAIN_FILE, VALIDATION_FILE};
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::tokenizer::tests::words;

    struct Case {
        folder: tempfile::TempDir,
        args: PrepareArgs,
    }

    fn case(texts: &[(&str, &[u8])], share: f64) -> Case {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let texts = texts
            .iter()
            .map(|(name, bytes)| {
                let path = folder.path().join(name);
                fs::write(&path, bytes).expect("a temporary file");
                path
            })
            .collect();
        let out = folder.path().join("deep/data");
        let args = PrepareArgs {
            texts,
            out,
            validation_fraction: share,
            tokenizer: None,
            text_key: "text".into(),
            vocab_size: None,
        };
        Case { folder, args }
    }

    /// Prepares and compares the payloads.
    #[track_caller]
    fn check(texts: &[(&str, &[u8])], share: f64, train: &[u8], validation: &[u8]) {
        let case = case(texts, share);
        let dataset = write(&case.args).expect("good texts");
        let headers =
            [(TRAIN_FILE, train), (VALIDATION_FILE, validation)].map(|(name, payload)| {
                let file = fs::read(case.args.out.join(name)).expect("a token file");
                let header = Header::decode(&file, file.len() as u64).expect("a sound header");
                assert_eq!(&file[HEADER_BYTES..], payload, "{name}");
                assert_eq!(header.payload_sha256, <[u8; 32]>::from(Sha256::digest(payload)));
                header
            });
        let described = fs::read(case.args.out.join(DATASET_FILE)).expect("a description");
        let described: Dataset = serde_json::from_slice(&described).expect("JSON");
        assert_eq!(described, dataset);
        assert_eq!(described.digest, hex::encode(digest(&headers[0], &headers[1])));
        let files = fs::read_dir(&case.args.out).expect("a folder").count();
        assert_eq!(files, 3, "no drafts are left");
    }

    /// Prepares and compares the message.
    #[track_caller]
    fn refuse(case: &Case, expected: &str) {
        let error = write(&case.args).expect_err(expected).to_string();
        let folder = format!("{}/", case.folder.path().display());
        assert_eq!(error.replace(&folder, ""), expected);
    }

    #[test]
    fn bytes_stay_as_they_are_in_the_order_given() {
        check(&[("b", b"0123456789"), ("a", b"abcdefghij")], 0.2, b"01234567abcdefgh", b"89ij");
        check(&[("latin", b"\xe9\x00\xff\r\n")], 0.0, b"\xe9\x00\xff\r\n", b"");
        check(&[("x", b"xyz")], 0.99, b"x", b"yz");
    }

    #[test]
    fn the_same_texts_give_the_same_files() {
        let of = || {
            let case = case(&[("one", &[b'a'; 3_000_000]), ("two", b"b")], 0.05);
            write(&case.args).expect("good texts")
        };
        assert_eq!(of(), of());
    }

    #[test]
    fn a_bad_text_is_one_clear_line_and_leaves_nothing() {
        let mut missing = case(&[("good", b"text")], 0.05);
        missing.args.texts.push(missing.folder.path().join("missing"));
        refuse(&missing, "cannot read the text missing: No such file or directory (os error 2)");
        assert!(!missing.args.out.exists());

        refuse(&case(&[("empty", b"")], 0.05), "the text empty is empty: leave it out");

        let mut folder = case(&[], 0.05);
        fs::create_dir(folder.folder.path().join("books")).expect("a folder");
        folder.args.texts.push(folder.folder.path().join("books"));
        refuse(&folder, "the text books is a folder: pass the files in it");

        let mut file = case(&[("good", b"text")], 0.05);
        file.args.out = file.args.texts[0].join("out");
        refuse(&file, "cannot create the folder good/out: Not a directory (os error 20)");
    }

    /// The tokens of both files, as two bytes each.
    #[track_caller]
    fn tokens_of(case: &Case) -> [Vec<u16>; 2] {
        let dataset = write(&case.args).expect("good texts");
        assert_eq!(dataset.vocab_size, 301);
        [TRAIN_FILE, VALIDATION_FILE].map(|name| {
            let file = fs::read(case.args.out.join(name)).expect("a token file");
            let payload = file[HEADER_BYTES..].as_chunks::<2>().0;
            payload.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect()
        })
    }

    #[test]
    fn documents_are_packed_with_their_boundaries() {
        let special = r#"{"bos_token": "<s>", "eos_token": "</s>"}"#;
        let tokenizer = words(Some(special));
        let with = |texts: &[(&str, &[u8])], share| {
            let mut case = case(texts, share);
            case.args.tokenizer = Some(tokenizer.path().to_owned());
            case
        };
        let lines = "{\"text\": \"to be\"}\n\n{\"text\": \"or\", \"id\": 3}\n{\"text\": \"not\"}";
        let json = with(&[("a.jsonl", lines.as_bytes())], 0.5);
        assert_eq!(tokens_of(&json), [vec![0, 3, 4, 1, 0, 300, 1], vec![0, 5, 1]]);
        let kept = Tokenizer::of_dataset(&json.args.out).expect("sound").expect("a tokenizer");
        assert_eq!((kept.bos(), kept.eos()), (Some(0), Some(1)));

        // The held-out part begins with a line.
        let text = with(&[("a.txt", b"to be\nor not\nto be")], 0.5);
        assert_eq!(tokens_of(&text), [vec![0, 3, 4, 5, 300, 1], vec![0, 3, 4, 1]]);
        let tokens = with(&[("a.bin", &[4, 0, 44, 1, 1, 0, 0, 0])], 0.25);
        assert_eq!(tokens_of(&tokens), [vec![4, 300, 1], vec![0]]);

        refuse(
            &with(&[("a.txt", b"caf\xe9")], 0.0),
            "the text a.txt is not UTF-8: convert it with iconv, or use --tokenizer byte",
        );
        refuse(
            &with(&[("a.json", b"{\"body\": 1}")], 0.0),
            "line 1 of a.json has no \"text\", only body: select one with --text-key",
        );
    }

    #[test]
    fn packed_lines_are_unpacked_and_bytes_end_in_a_line() {
        use std::io::Write as _;
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(b"{\"text\": \"one\"}\n{\"text\": \"two\"}\n").expect("memory");
        let packed = packed.finish().expect("memory");
        check(&[("c4.json.gz", &packed)], 0.5, b"one\n", b"two\n");
    }
}
