//! Why a dataset cannot be prepared.

use std::{
    io,
    path::{Path, PathBuf},
};

use common::{error::describe, exit::Exit};
use hub::tokenizer;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the text {}: {error}", .path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} {what}", .path.display())]
    Input { path: PathBuf, what: String },
    #[error("{place} of {} {what}", .path.display())]
    Record { path: PathBuf, place: String, what: String },
    #[error("the text {} is not UTF-8: convert it with iconv, or use --tokenizer byte", .0.display())]
    NotUtf8(PathBuf),
    #[error("the tokens in {}: {what}", .path.display())]
    Shard { path: PathBuf, what: String },
    #[error(transparent)]
    Tokenizer(#[from] tokenizer::Error),
    #[error("--tokenizer {0}: {cause}", cause = describe(.1))]
    Hub(String, anyhow::Error),
    #[error("{0}")]
    Setting(String),
    #[error("{}", describe(.0))]
    Setup(anyhow::Error),
    #[error("text needs --tokenizer: --vocab-size is for files that hold tokens")]
    NoTokenizer,
    #[error(
        "the tokenizer has special tokens, but none is known to end a document, so the documents \
         would run into each other: set eos_token in a tokenizer_config.json beside it"
    )]
    NoSeparator,
    #[error("the inputs hold no tokens to train on")]
    NoTokens,
    #[error("--vocab-size {0}: it must be from 1 to 2^32")]
    Vocabulary(u64),
    #[error("{name}={0}: it must be a positive integer", name = super::SHARD_TOKENS_VARIABLE)]
    ShardTokens(String),
    #[error("cannot create the folder {}: {error}", .path.display())]
    Folder { path: PathBuf, error: io::Error },
    #[error("cannot write {}: {error}", .path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("a thread of the preparation has failed")]
    Disconnected,
}

impl Error {
    /// The exit code: a usage error if other arguments or inputs would help, and else a failure.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Read { error, .. } if error.kind() == io::ErrorKind::TimedOut => Exit::Failed,
            Self::Write { .. } | Self::Disconnected => Exit::Failed,
            _ => Exit::Usage,
        }
    }

    pub(super) fn read(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Read { path: path.to_owned(), error }
    }

    pub(super) fn write(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Write { path: path.to_owned(), error }
    }

    pub(super) fn input(path: &Path, what: impl Into<String>) -> Self {
        Self::Input { path: path.to_owned(), what: what.into() }
    }
}
