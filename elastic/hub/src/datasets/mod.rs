//! Datasets on the hub, as `hf://datasets/OWNER/NAME[@REVISION][/FILES][#CONFIG][#CONFIG/SPLIT]`.
//!
//! The files of one split are downloaded into the Hugging Face cache, and the `prepare` crate gets
//! a folder of links to them. `select.rs` chooses the files.

mod card;
mod formats;
mod links;
mod patterns;
mod select;
mod stored;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use common::{console, error::describe, print::grouped};

pub use self::select::are_one_split;
use self::{
    links::Links,
    select::{Selection, select},
};
use super::{
    download::{self, Dataset, Listing, is_commit, is_name, is_relative},
    retry::Failure,
};

/// The prefix of a dataset path on the hub.
pub const PREFIX: &str = "hf://datasets/";
/// Follows `NAME@REVISION` in the pin that marks a dataset as read by [`Rules::Current`].
const CURRENT_RULES: &str = ":rules=2";
/// The most choices that an error lists, and the most files that a note lists.
const LISTED_CHOICES: usize = 20;
const LISTED_FILES: usize = 4;

/// The version of the file selection rules. A job keeps the version that it began with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// See [`stored`].
    First,
    Current,
}

/// A parsed dataset path.
#[derive(Debug, PartialEq, Eq)]
struct Wanted<'a> {
    name: &'a str,
    revision: &'a str,
    /// A glob pattern, in place of a configuration and a split.
    files: Option<&'a str>,
    config: Option<&'a str>,
    split: Option<&'a str>,
}

impl<'a> Wanted<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let cut =
            |text: &'a str, at| text.split_once(at).map_or((text, None), |it| (it.0, Some(it.1)));
        let (path, fragment) = cut(text, '#');
        let (config, split) = cut(fragment.unwrap_or_default(), '/');
        // `OWNER/NAME@REVISION` has one slash, or three with a revision such as `refs/pr/1`.
        let is_ref =
            |at| ["@refs/convert/", "@refs/pr/"].iter().any(|start| path[at..].starts_with(start));
        let slashes = if path.find('@').is_some_and(is_ref) { 3 } else { 1 };
        let end = path.match_indices('/').nth(slashes).map_or(path.len(), |(at, _)| at);
        let (name, revision) = cut(&path[..end], '@');
        let files = path.get(end + 1..);
        let [files, config, split] =
            [files, Some(config), split].map(|it| it.filter(|it| !it.is_empty()));
        let revision = revision.unwrap_or("main");
        let is_valid = name.contains('/') && is_name(name) && !revision.is_empty();
        let has_conflict = files.is_some() && fragment.is_some();
        let wanted = Self { name, revision, files, config, split };
        (is_valid && is_relative(revision) && !has_conflict).then_some(wanted)
    }
}

/// Whether a path is that of a dataset on the hub.
pub fn is_path(path: &Path) -> bool {
    path.to_str().is_some_and(|text| text.starts_with(PREFIX))
}

/// Whether a text can only mean a dataset on the hub: it is `OWNER/NAME`, no folder `OWNER` exists,
/// and `NAME` is not that of a data file.
pub fn is_bare_name(text: &str) -> bool {
    Wanted::parse(text).is_some_and(|it| {
        it.files.is_none() && !is_local(it.name) && formats::ending(it.name).is_none()
    })
}

/// Suggests a dataset path for a misspelled one, such as `hf://a/b` or `a/b:config`.
pub fn near_miss(text: &str) -> Option<String> {
    if text.starts_with(PREFIX) || is_local(text) {
        return None;
    }
    let corrected =
        text.strip_prefix("hf://").map_or_else(|| text.replacen(':', "#", 1), str::to_owned);
    let wanted = Wanted::parse(&corrected)?;
    (corrected != text || wanted.files.is_some()).then(|| format!("{PREFIX}{corrected}"))
}

/// Whether the first part of a path exists.
fn is_local(path: &str) -> bool {
    path.split('/').next().is_some_and(|first| Path::new(first).exists())
}

/// Downloads the files that `path` names, and returns their folder in `cache`. `pins` is the job's
/// record of `NAME@REVISION=COMMIT` and of rule versions. An unpinned dataset is added to it, and
/// refused if its files are in doubt.
pub fn fetch(path: &Path, cache: &Path, pins: &mut Vec<String>) -> Result<PathBuf> {
    fetch_for(path, cache, pins, /* is_stored */ false)
}

/// [`fetch`] for a script that has begun on the dataset. It has no pins.
pub fn fetch_again(path: &Path, cache: &Path) -> Result<PathBuf> {
    fetch_for(path, cache, &mut Vec::new(), /* is_stored */ true)
}

fn fetch_for(
    path: &Path,
    cache: &Path,
    pins: &mut Vec<String>,
    is_stored: bool,
) -> Result<PathBuf> {
    let text = path.to_string_lossy();
    let wanted = text.strip_prefix(PREFIX).and_then(Wanted::parse).with_context(|| {
        format!(
            "the dataset {text}: write {PREFIX}OWNER/NAME, and then /FILES, #CONFIG or \
             #CONFIG/SPLIT"
        )
    })?;
    let key = format!("{}@{}", wanted.name, wanted.revision);
    let pinned = pinned(pins, &key);
    let links = match &pinned {
        Some((commit, rules)) => {
            let links = Links::new(cache, &text, *rules, commit);
            match links.is_complete() {
                true => Ok(links),
                false => download(&wanted, commit, *rules, cache, &text, /* is_stored */ true),
            }
        }
        None => newest(&wanted, cache, &text, is_stored),
    };
    let links = links.map_err(|error| match error.downcast::<Failure>() {
        Ok(failure) => anyhow!("the dataset {text}: {}", failure.reported()),
        Err(error) => error.context(format!("the dataset {text}")),
    })?;
    if pinned.is_none() {
        pins.push(format!("{key}={}", links.commit));
        if links.rules == Rules::Current {
            pins.push(format!("{key}{CURRENT_RULES}"));
        }
    }
    links.report();
    Ok(links.folder())
}

/// The commit and the rules that a job has recorded for `NAME@REVISION`.
fn pinned(pins: &[String], key: &str) -> Option<(String, Rules)> {
    let values = || pins.iter().filter_map(|pin| pin.strip_prefix(key));
    let commit = values().find_map(|rest| rest.strip_prefix('=').filter(|text| is_commit(text)))?;
    let is_current = values().any(|rest| rest == CURRENT_RULES);
    Some((commit.to_owned(), if is_current { Rules::Current } else { Rules::First }))
}

/// The files for a new job: from the hub, or else those that were fetched last.
fn newest(wanted: &Wanted, cache: &Path, path: &str, is_stored: bool) -> Result<Links> {
    let latest = Links::latest(cache, path, Rules::Current);
    let doubted = latest.as_ref().filter(|it| !is_stored && it.is_doubted()).map(Links::folder);
    let cached = match latest {
        Some(_) if doubted.is_some() => None,
        Some(links) if download::prefers_cached_datasets() => return Ok(links),
        cached => cached,
    };
    let error = match download(wanted, wanted.revision, Rules::Current, cache, path, is_stored) {
        Ok(links) => return Ok(links),
        Err(error) => error,
    };
    if !is_stored && !error.is::<Failure>() {
        return Err(error);
    }
    if let Some(folder) = doubted {
        bail!(
            "its cached files came with a warning, and the hub cannot be asked ({}): to train on \
             them anyway, give their folder, {}",
            describe(error),
            folder.display()
        );
    }
    if let Some(links) = cached {
        console::err(&format!("elastic: note: using the cached {path}: {}", describe(error)));
        return Ok(links);
    }
    // Fall back to an earlier release's files only if the hub or the cache has failed.
    let earlier = Links::latest(cache, path, Rules::First);
    let Some(links) = earlier.filter(|_| is_stored && error.is::<Failure>()) else {
        return Err(error);
    };
    console::err(&format!(
        "elastic: warning: using the files of {path} that an earlier version cached, which may \
         differ from those of load_dataset: {}",
        describe(error)
    ));
    Ok(links)
}

/// An error that is not a [`Failure`] means that the rules refuse the path.
fn download(
    wanted: &Wanted,
    revision: &str,
    rules: Rules,
    cache: &Path,
    path: &str,
    is_stored: bool,
) -> Result<Links> {
    download::dataset(wanted.name, revision, |dataset| {
        let (files, selection) = match rules {
            Rules::Current => current_selection(wanted, dataset)?,
            Rules::First => (dataset.siblings(), stored::selection(wanted, dataset)?),
        };
        if !is_stored && let Some(doubt) = selection.doubts.first() {
            bail!("{doubt}");
        }
        let links = Links::new(cache, path, rules, dataset.commit());
        let snapshot = dataset.download(&[&selection.trained[..], &selection.held_out].concat())?;
        let is_sound = match check_held_out(&selection, &snapshot) {
            Err(error) if !is_stored => return Err(error),
            held_out => held_out.is_ok() && selection.doubts.is_empty(),
        };
        links.create(wanted.name, &snapshot, &selection, &files).map_err(Failure::from)?;
        if is_sound {
            links.mark_sound();
        }
        Ok(links)
    })
}

/// Refuses to hold out most of the data for a word like `test` in `unit_test_generation.json`.
fn check_held_out(Selection { trained, held_out, .. }: &Selection, snapshot: &Path) -> Result<()> {
    let bytes = |path| snapshot.join(path).metadata().map_or(0, |file| file.len());
    let files = trained.iter().map(|it| (it, false)).chain(held_out.iter().map(|it| (it, true)));
    let files = files.map(|(path, is_held_out)| (Path::new(path), bytes(path), is_held_out));
    let Some(largest) = crate::splits::doubtful(&Vec::from_iter(files)) else { return Ok(()) };
    bail!(
        "{} is held out for a word in its path, so most of the data would not be trained on: to \
         train on all files, append #/train, or else name some in /FILES",
        listed(&[largest.to_string_lossy()])
    )
}

/// All files of a dataset, and what [`Rules::Current`] select.
fn current_selection(wanted: &Wanted, dataset: &Dataset) -> Result<(Vec<String>, Selection)> {
    let Listing { files, warning } = dataset.files()?;
    let readme = read_listed(dataset, &files, card::README)?;
    let standalone = read_listed(dataset, &files, card::STANDALONE)?;
    let mut selection = select(wanted, &files, &readme, &standalone)?;
    let advice = "download its files, and give their folder";
    let is_named = wanted.files.is_some_and(|name| files.iter().any(|file| file == name));
    selection
        .doubts
        .extend(warning.filter(|_| !is_named).map(|partial| format!("{partial}: {advice}")));
    Ok((files, selection))
}

/// Reads the file `name`, or returns no bytes if it is not among `files`.
fn read_listed(dataset: &Dataset, files: &[String], name: &str) -> Result<Vec<u8>, Failure> {
    if files.iter().any(|file| file == name) { dataset.read(name) } else { Ok(Vec::new()) }
}

/// Formats a list for a message, as in `a, b, c, d and 3 more`.
fn listed<T: AsRef<str>>(files: &[T]) -> String {
    let first =
        files.iter().take(LISTED_FILES).map(|file| file.as_ref().replace(char::is_control, "?"));
    let first = Vec::from_iter(first).join(", ");
    match files.len().saturating_sub(LISTED_FILES) {
        0 => first,
        more => format!("{first} and {} more", grouped(more as u64)),
    }
}

/// The error for a configuration or split that is missing.
fn choices(what: &str, prefix: &str, names: impl Iterator<Item = String>) -> String {
    let names = names.take(LISTED_CHOICES).map(|name| format!("{:.60}", name.escape_debug()));
    let names = Vec::from_iter(names);
    let first = names.first().cloned().unwrap_or_default();
    format!(
        "its {what} include {}: choose one by appending it, as in {prefix}{first}",
        names.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_revision_and_files_or_a_split() {
        let parts = |text| {
            Wanted::parse(text).map(|it| (it.name, it.revision, [it.files, it.config, it.split]))
        };
        assert_eq!(parts("a/b"), Some(("a/b", "main", [None; 3])));
        assert_eq!(parts("a/b@v1#en"), Some(("a/b", "v1", [None, Some("en"), None])));
        assert_eq!(parts("a/b#/test"), Some(("a/b", "main", [None, None, Some("test")])));
        assert_eq!(parts("a/b@v1/en/*.gz"), Some(("a/b", "v1", [Some("en/*.gz"), None, None])));
        assert_eq!(parts("a/b@refs/pr/3/en"), Some(("a/b", "refs/pr/3", [Some("en"), None, None])));
        for invalid in ["a", "../b", "a/b@..", "a/b@", "a/b/c#d", "a b/c"] {
            assert_eq!(parts(invalid), None, "{invalid}");
        }
        for (text, path) in [("a/b/c", "a/b/c"), ("a/b:c", "a/b#c"), ("hf://a/b", "a/b")] {
            assert_eq!(near_miss(text), Some(format!("{PREFIX}{path}")));
        }
        for text in ["data/a.json", "src/b/c", "s3://a/b", "csv:a/b/c", "hf://datasets/a/b/c"] {
            assert_eq!(near_miss(text), None, "{text}");
        }
        assert!(is_bare_name("tatsu-lab/alpaca") && is_bare_name("a/OpenHermes-2.5#x"));
        assert!(
            !is_bare_name("data/alpaca.json") && !is_bare_name("src/web") && !is_bare_name("a/b/c")
        );
    }
}
