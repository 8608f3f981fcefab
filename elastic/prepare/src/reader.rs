//! The versions of the rules that turn raw files into a dataset. A job keeps the one that it began
//! with, because the others may give it other tokens.
//!
//! A job's ledger records the paths of its prepared datasets, and each folder's name includes the
//! version. So the version is known on any host, even after the cache is deleted.

use std::path::{Path, PathBuf};

use datasets::mixture;
use settings::Config;

const PREPARED: &str = "prepared";

/// A value of `training.dataset_reader`. Each older version lists what the next one fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reader {
    /// It ignores many fields of records, and most names of held-out splits.
    Legacy = 1,
    /// It ignores token ids in examples, and of the marks on a message it knows only `weight`.
    Second = 2,
    /// It splits a conversation at each answer if the template ends the last one differently, and
    /// keeps the spaces after the delimiters of a table. From here on, text is read as by
    /// [`Self::Second`].
    Third = 3,
    /// It trains no stop token that the template leaves out of an answer, and reads the prompt of
    /// a preference pair as a conversation.
    Fourth = 4,
    /// It may hold out some examples of a record, and train on the others.
    Fifth = 5,
    /// It may train an answer after other tokens than a server's prompt.
    Sixth = 6,
    /// It only warns of records that it reads in part or may misread, and may validate on copies of
    /// training records.
    Seventh = 7,
    /// The version for new jobs.
    Current = 8,
}

impl Reader {
    /// All versions, newest first.
    pub const ALL: [Self; 8] = [
        Self::Current,
        Self::Seventh,
        Self::Sixth,
        Self::Fifth,
        Self::Fourth,
        Self::Third,
        Self::Second,
        Self::Legacy,
    ];

    /// The version that `training.dataset_reader` asks for.
    #[must_use]
    pub fn chosen(config: &Config) -> Option<Self> {
        let is_chosen = |reader: &Self| config.training.dataset_reader == Some(*reader as u32);
        Self::ALL.into_iter().find(is_chosen)
    }

    /// The version that prepared the datasets in a job's stored configuration.
    #[must_use]
    pub fn of_job(job: &Config) -> Self {
        let of_path = |(_, path): &(f64, PathBuf)| {
            if !path.parent()?.ends_with(PREPARED) {
                return None;
            }
            let name = path.file_name()?.to_str()?;
            let (number, stamp) = name.split_once('-').unwrap_or(("1", name));
            let reader =
                Self::ALL.into_iter().find(|reader| number.parse() == Ok(*reader as u32))?;
            (stamp.len() == 32 && stamp.bytes().all(|it| it.is_ascii_hexdigit())).then_some(reader)
        };
        let entries = mixture::parse(Path::new(&job.training.dataset_path)).unwrap_or_default();
        entries.iter().filter_map(of_path).min().unwrap_or(Self::Current)
    }

    /// The cache folder of a dataset. `stamp` is the hash of its inputs, in 32 hex digits.
    pub(super) fn folder(self, cache: &Path, stamp: &str) -> PathBuf {
        cache.join(PREPARED).join(match self {
            Self::Legacy => stamp.to_owned(),
            _ => format!("{}-{stamp}", self as u32),
        })
    }
}
