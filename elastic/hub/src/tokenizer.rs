//! Text to token ids and back: one token per byte, or the `tokenizer.json` of any
//! model, as torchtitan and `transformers` read it.
//!
//! A dataset folder keeps the tokenizer that it was made with, so that whoever
//! trains on it can also speak.

mod encoder;
mod special;
pub mod untrained;
pub mod verbatim;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use datasets::{Folder, mixture};
use job_types::tokens::{self, DATASET_FILE, Dataset, TOKENIZER_FILE};
use sha2::{Digest, Sha256};
use tokenizers::ModelWrapper;

pub use encoder::Encoder;

/// Beside `tokenizer.json`: which tokens begin and end a document.
pub const SPECIAL_FILE: &str = "tokenizer_config.json";

/// How text becomes tokens.
#[derive(Clone, Debug)]
pub enum Tokenizer {
    /// One token per byte.
    Byte,
    /// A `tokenizer.json`.
    File(Box<FileTokenizer>),
}

/// A tokenizer that was read from a file.
#[derive(Clone, Debug)]
pub struct FileTokenizer {
    inner: tokenizers::Tokenizer,
    /// The file as it is.
    json: Vec<u8>,
    bos: Option<u32>,
    eos: Option<u32>,
}

/// Why there is no tokenizer, or no tokens.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file does not open or read.
    #[error("cannot read the tokenizer {}: {error}: pass a tokenizer.json, a folder with one, or byte", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system says.
        error: io::Error,
    },
    /// The file is no tokenizer.
    #[error("{} is not a usable tokenizer: {why}", .path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Text that has no tokens, or the reverse.
    #[error("the tokenizer failed: {0}")]
    Refused(String),
}

impl Tokenizer {
    /// The tokenizer called `byte`, or that of a `tokenizer.json` or a folder with one.
    ///
    /// Documents begin and end with the `bos_token` and `eos_token` of the
    /// `tokenizer_config.json`, `special_tokens_map.json` or `config.json` beside it, or else
    /// with what the tokenizer itself puts around a text.
    ///
    /// # Errors
    /// [`Error::Read`] and [`Error::Format`].
    pub fn open(name: &Path) -> Result<Self, Error> {
        if name == Path::new("byte") {
            return Ok(Self::Byte);
        }
        let path = if name.is_dir() { name.join(TOKENIZER_FILE) } else { name.to_owned() };
        let mut file = FileTokenizer::parse(read(&path)?, &path)?;
        file.configure(&path)?;
        Ok(Self::File(Box::new(file)))
    }

    /// What the tokens of a dataset or mixture were made with; none when that is not known.
    ///
    /// # Errors
    /// [`Error::Read`] and [`Error::Format`].
    pub fn of_dataset(folder: &Path) -> Result<Option<Self>, Error> {
        let path = folder.join(DATASET_FILE);
        let (dataset, folder) = describe(folder).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Error::Format { path, why: error.to_string() }
            }
            _ => Error::Read { path, error },
        })?;
        match dataset.tokenizer {
            tokens::Tokenizer::Byte => Ok(Some(Self::Byte)),
            tokens::Tokenizer::Unknown => Ok(None),
            tokens::Tokenizer::File { sha256, bos, eos } => {
                let path = folder.path(TOKENIZER_FILE);
                let json = folder
                    .read(TOKENIZER_FILE)
                    .map_err(|error| Error::Read { path: path.clone(), error })?;
                let file = FileTokenizer { bos, eos, ..FileTokenizer::parse(json, &path)? };
                if file.sha256() != sha256 {
                    let why = "it differs from the one that the dataset was tokenized with".into();
                    return Err(Error::Format { path, why });
                }
                Ok(Some(Self::File(Box::new(file))))
            }
        }
    }

    fn file(&self) -> Option<&FileTokenizer> {
        if let Self::File(file) = self { Some(file) } else { None }
    }

    /// What a dataset says of it.
    #[must_use]
    pub fn description(&self) -> tokens::Tokenizer {
        match self {
            Self::Byte => tokens::Tokenizer::Byte,
            Self::File(file) => {
                tokens::Tokenizer::File { sha256: file.sha256(), bos: file.bos, eos: file.eos }
            }
        }
    }

    /// Its `tokenizer.json`, if it has one.
    #[must_use]
    pub fn json(&self) -> Option<&[u8]> {
        Some(&self.file()?.json)
    }

    /// Every token is below it.
    #[must_use]
    pub fn vocab_size(&self) -> u64 {
        match self {
            Self::Byte => 256,
            Self::File(file) => {
                file.inner.get_vocab(true).values().max().map_or(1, |last| u64::from(*last) + 1)
            }
        }
    }

    /// The token that begins a document.
    #[must_use]
    pub fn bos(&self) -> Option<u32> {
        self.file()?.bos
    }

    /// The token that ends a document, where another one begins it.
    #[must_use]
    pub fn eos(&self) -> Option<u32> {
        self.file()?.eos
    }

    /// The text of one token, as the tokenizer has it.
    #[must_use]
    pub fn token(&self, id: u32) -> Option<String> {
        self.file()?.inner.id_to_token(id)
    }

    /// The tokens of each text, with nothing around them; on all cores.
    ///
    /// # Errors
    /// [`Error::Refused`].
    pub fn encode(&self, texts: &[&str]) -> Result<Vec<Vec<u32>>, Error> {
        match self {
            Self::Byte => {
                Ok(texts.iter().map(|text| text.bytes().map(u32::from).collect()).collect())
            }
            Self::File(file) => {
                let encoded =
                    file.inner.encode_batch_fast(texts.to_vec(), false).map_err(refused)?;
                Ok(encoded.iter().map(|encoding| encoding.get_ids().to_vec()).collect())
            }
        }
    }

    /// The tokens of one text, with nothing around them; on this thread.
    pub fn encode_one(&self, text: &str) -> Result<Vec<u32>, Error> {
        Ok(match self {
            Self::Byte => text.bytes().map(u32::from).collect(),
            Self::File(file) => {
                file.inner.encode_fast(text, false).map_err(refused)?.get_ids().into()
            }
        })
    }

    /// [`Self::encode_one`], with the bytes of the text that each token stands for.
    pub fn encode_with_offsets(&self, text: &str) -> Result<Vec<(u32, Range<usize>)>, Error> {
        let Self::File(file) = self else {
            return Ok(text.bytes().zip(0..).map(|(byte, at)| (byte.into(), at..at + 1)).collect());
        };
        let encoding = file.inner.encode(text, false).map_err(refused)?;
        let ranges = encoding.get_offsets().iter().map(|(start, end)| *start..*end);
        Ok(encoding.get_ids().iter().copied().zip(ranges).collect())
    }

    /// Whether it has special tokens, of which one might end a document.
    #[must_use]
    pub fn has_special_tokens(&self) -> bool {
        let added = self.file().map(|file| file.inner.get_added_tokens_decoder());
        added.is_some_and(|added| added.values().any(|token| token.special))
    }

    /// The first special token in a text, or else its first added token that is not whitespace.
    #[must_use]
    pub fn control_token(&self, text: &str) -> Option<u32> {
        let added = self.file()?.inner.get_added_tokens_decoder();
        let is_written = |content: &str| !content.trim().is_empty() && text.contains(content);
        let ids = self.encode_one(text).ok()?.into_iter();
        ids.filter(|id| added.get(id).is_some_and(|token| is_written(&token.content)))
            .min_by_key(|id| !added[id].special)
    }

    /// How the ids of two tokenizers differ in meaning, if they do. Added tokens may differ, as they
    /// do between a base model and its chat version.
    pub fn difference(&self, other: &Self) -> Option<String> {
        const PROBE: &str = "It's 12345 O'Clock,\n\n  naïve café: 語";
        let files = match (self, other) {
            _ if self.json() == other.json() => return None,
            (Self::File(mine), Self::File(theirs)) => [mine, theirs],
            _ => return Some("only one of them has a token per byte".into()),
        };
        let [mine, theirs] = files.map(|file| {
            let added = file.inner.get_added_tokens_decoder();
            file.inner.get_vocab(false).into_values().filter(move |id| !added.contains_key(id))
        });
        if let Some(id) = mine.chain(theirs).filter(|id| self.token(*id) != other.token(*id)).min()
        {
            let [mine, theirs] = [self, other]
                .map(|it| it.token(id).map_or("missing".into(), |token| format!("{token:?}")));
            return Some(format!("token {id} is {mine} in one and {theirs} in the other"));
        }
        let differs = self.encode_one(PROBE).ok() != other.encode_one(PROBE).ok();
        differs.then(|| "they split text differently".into())
    }

    /// What a model is given to continue a text: never nothing.
    ///
    /// # Errors
    /// [`Error::Refused`].
    pub fn prompt(&self, text: &str) -> Result<Vec<i64>, Error> {
        let mut ids: Vec<u32> = self.bos().into_iter().collect();
        let text = if text.is_empty() && ids.is_empty() { "\n" } else { text };
        ids.extend(self.encode(&[text])?.concat());
        Ok(ids.into_iter().map(i64::from).collect())
    }

    /// The text of tokens, without those that are none. Bytes that are no UTF-8 are
    /// replaced.
    ///
    /// # Errors
    /// [`Error::Refused`].
    pub fn decode(&self, ids: &[i64]) -> Result<String, Error> {
        match self {
            Self::Byte => {
                let bytes: Vec<u8> = ids.iter().filter_map(|id| u8::try_from(*id).ok()).collect();
                Ok(String::from_utf8_lossy(&bytes).into_owned())
            }
            Self::File(file) => {
                let ids: Vec<u32> = ids.iter().filter_map(|id| u32::try_from(*id).ok()).collect();
                file.inner.decode(&ids, true).map_err(refused)
            }
        }
    }
}

impl FileTokenizer {
    fn parse(json: Vec<u8>, path: &Path) -> Result<Self, Error> {
        let mut inner = tokenizers::Tokenizer::from_bytes(without_bom(&json))
            .map_err(|error| Error::Format { path: path.to_owned(), why: error.to_string() })?;
        // The file keeps whatever its last user had set.
        inner.with_padding(None).with_truncation(None).map_err(refused)?;
        // Dropout would give each node other tokens.
        if let ModelWrapper::BPE(model) = inner.get_model()
            && model.dropout.is_some()
        {
            let mut model = model.clone();
            model.dropout = None;
            inner.with_model(model);
        }
        Ok(Self { inner, json, bos: None, eos: None })
    }

    /// What the tokenizer puts before and after a text by itself.
    fn around(&self) -> Result<(Option<u32>, Option<u32>), Error> {
        let with = self.inner.encode_fast("a", true).map_err(refused)?;
        let without = self.inner.encode_fast("a", false).map_err(refused)?;
        let (with, without) = (with.get_ids(), without.get_ids());
        let bos = with.first().filter(|id| without.first() != Some(*id)).copied();
        let eos = with.last().filter(|id| without.last() != Some(*id)).copied();
        Ok((bos, eos))
    }

    fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.json))
    }
}

/// The `dataset.json` of a dataset, or of the first one of a mixture, and its folder.
///
/// # Errors
/// When it cannot be read or parsed.
pub fn describe(spec: &Path) -> io::Result<(Dataset, Folder)> {
    let folder = Folder::at(&mixture::parse(spec)?[0].1)?;
    Ok((serde_json::from_slice(&folder.read(DATASET_FILE)?)?, folder))
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|error| Error::Read { path: path.to_owned(), error })
}

fn refused(error: tokenizers::Error) -> Error {
    Error::Refused(error.to_string())
}

fn without_bom(json: &[u8]) -> &[u8] {
    json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(json)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words, and what begins and ends a document.
    const WORDS: &str = r#"{
        "version": "1.0", "truncation": null, "padding": null, "normalizer": null,
        "added_tokens": [
            {"id": 0, "content": "<s>", "single_word": false, "lstrip": false, "rstrip": false,
             "normalized": false, "special": true},
            {"id": 1, "content": "</s>", "single_word": false, "lstrip": false, "rstrip": false,
             "normalized": false, "special": true}],
        "pre_tokenizer": {"type": "Whitespace"}, "post_processor": POST, "decoder": null,
        "model": {"type": "WordLevel", "unk_token": "?", "vocab":
            {"<s>": 0, "</s>": 1, "?": 2, "to": 3, "be": 4, "or": 5, "not": 300}}
    }"#;
    const POST: &str = r#"{"type": "TemplateProcessing",
        "single": [{"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}],
        "pair": [{"Sequence": {"id": "A", "type_id": 0}}, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {"<s>": {"id": "<s>", "ids": [0], "tokens": ["<s>"]}}}"#;

    /// A folder with a small tokenizer; `special` is its `tokenizer_config.json`.
    pub(super) fn words(special: Option<&str>) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text: &str| {
            std::fs::write(folder.path().join(name), text).expect("a file");
        };
        write(TOKENIZER_FILE, &WORDS.replace("POST", POST));
        special.into_iter().for_each(|text| write(SPECIAL_FILE, text));
        folder
    }

    #[track_caller]
    fn check(special: Option<&str>, bos: Option<u32>, eos: Option<u32>) {
        let folder = words(special);
        let tokenizer = Tokenizer::open(folder.path()).expect("a tokenizer");
        assert_eq!((tokenizer.bos(), tokenizer.eos()), (bos, eos));
    }

    #[test]
    fn a_document_begins_and_ends_as_the_model_knows_it() {
        check(Some(r#"{"bos_token": "<s>", "eos_token": {"content": "</s>"}}"#), Some(0), Some(1));
        check(Some(r#"{"bos_token": null, "eos_token": "</s>"}"#), None, Some(1));
        check(Some(r#"{"bos_token": "</s>", "eos_token": "</s>"}"#), Some(1), None);
        check(Some("{}"), Some(0), None);
        let added = r#"{"eos_token": "<e>", "added_tokens_decoder": {"7": {"content": "<e>"}}}"#;
        check(Some(added), None, Some(7));
        let folder = words(Some("{}"));
        std::fs::write(folder.path().join("config.json"), r#"{"eos_token_id": [1, 2]}"#)
            .expect("a file");
        assert_eq!(Tokenizer::open(folder.path()).expect("a tokenizer").eos(), Some(1));
        check(None, Some(0), None);
    }

    #[test]
    fn text_becomes_tokens_and_text_again() {
        let folder = words(None);
        let tokenizer = Tokenizer::open(&folder.path().join(TOKENIZER_FILE)).expect("a tokenizer");
        assert_eq!(tokenizer.vocab_size(), 301, "ids may have gaps");
        let ids = tokenizer.encode(&["to be or", "not to be"]).expect("tokens");
        assert_eq!(ids, [vec![3, 4, 5], vec![300, 3, 4]]);
        assert_eq!(tokenizer.prompt("not").expect("tokens"), [0, 300]);
        assert_eq!(tokenizer.decode(&[0, 300, 3, 4]).expect("text"), "not to be");
        assert_eq!(Tokenizer::Byte.prompt("").expect("tokens"), [10]);
        assert_eq!(Tokenizer::Byte.decode(&[104, 105]).expect("text"), "hi");
    }

    fn edited(from: &str, to: &str) -> Tokenizer {
        let json = WORDS.replace("POST", "null").replace(from, to).into_bytes();
        Tokenizer::File(Box::new(FileTokenizer::parse(json, Path::new("")).expect("a tokenizer")))
    }

    #[test]
    fn saved_truncation_and_padding_do_not_apply() {
        let saved = r#""truncation": {"max_length": 2, "strategy": "LongestFirst", "stride": 0},
            "padding": {"strategy": {"Fixed": 9}, "direction": "Right", "pad_id": 2,
                "pad_type_id": 0, "pad_token": "?"}"#;
        let tokenizer = edited(r#""truncation": null, "padding": null"#, saved);
        assert_eq!(tokenizer.encode_one("to be or").expect("tokens"), [3, 4, 5]);
    }

    #[test]
    fn tokenizers_are_compared_by_what_their_ids_mean() {
        let difference =
            |from, to| edited("", "").difference(&edited(from, to)).unwrap_or_default();
        assert_eq!(difference("</s>", "<end>"), "");
        assert_eq!(
            difference("\"be\"", "\"do\""),
            r#"token 4 is "be" in one and "do" in the other"#
        );
        assert_eq!(difference("Whitespace", "WhitespaceSplit"), "they split text differently");
    }

    #[test]
    fn what_is_no_tokenizer_is_named() {
        let folder = words(Some("{"));
        let text = |path: &Path| Tokenizer::open(path).expect_err("no tokenizer").to_string();
        let special = text(folder.path());
        assert!(special.contains("tokenizer_config.json is not a usable tokenizer: "), "{special}");
        let missing = text(&folder.path().join("missing"));
        assert!(
            missing.ends_with("pass a tokenizer.json, a folder with one, or byte"),
            "{missing}"
        );
    }
}
