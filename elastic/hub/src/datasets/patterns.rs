//! How Hugging Face's `load_dataset` resolves glob patterns, and infers splits from paths if the
//! dataset card lists none. The rules are those of `data_files.py` in `datasets` 5.2.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use glob::{MatchOptions, Pattern};

use super::{card::Splits, choices};

pub(super) const NO_DATA: &str = "it has no Parquet, JSON, CSV, Arrow or text files, and loading \
    scripts are not run: save it with the datasets package, and give those files";

/// Each split, and the words in a path that stand for it.
const KEYWORDS: [(&str, &[&str]); 3] = [
    ("train", &["train", "training"]),
    ("validation", &["validation", "valid", "dev", "val"]),
    ("test", &["test", "testing", "eval", "evaluation"]),
];
/// Patterns for a keyword `K`, where `_` is a character that separates words.
const IN_FOLDER: [&str; 4] = ["**/K/**", "**/K_*/**", "**/*_K/**", "**/*_K_*/**"];
const IN_NAME: [&str; 2] = ["**/K_*", "**/*_K_*"];
const SEPARATOR: &str = "[-._ 0-9]";
/// What follows the split in the names that `push_to_hub` gives.
const SHARD: &str = "-[0-9][0-9][0-9][0-9][0-9]-of-[0-9][0-9][0-9][0-9][0-9]*.*";
/// Metadata files, which match only a pattern that spells out their name.
const IGNORED: [&str; 6] = [
    "README.md",
    "config.json",
    "dataset_info.json",
    "dataset_infos.json",
    "dummy_data.zip",
    "dataset_dict.json",
];

/// The sorted paths that match a pattern below `folder`. A path occurs once for each pattern.
pub(super) fn resolve<'a>(
    listed: &[&'a str],
    folder: &str,
    patterns: &[String],
) -> Result<Vec<&'a str>> {
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    let mut found = Vec::new();
    for pattern in patterns {
        if pattern.contains("://") {
            bail!("its card points to {pattern:?}: give those files instead");
        }
        let text = format!("{folder}{}", pattern.trim_start_matches("./"));
        let glob = Pattern::new(&text).with_context(|| format!("{pattern:?}"))?;
        let prefix = &text[..text.find(WILDCARDS).unwrap_or(text.len())];
        let matches = listed.iter().filter(|path| {
            path.starts_with(prefix) && glob.matches_with(path, options) && is_visible(path, &text)
        });
        found.extend(matches);
    }
    found.sort_unstable();
    Ok(found)
}

pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];

pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Hidden files, folders such as `__pycache__` and metadata count only if the pattern names them.
fn is_visible(path: &str, pattern: &str) -> bool {
    let hidden = |text: &str| text.split('/').filter(|part| part.starts_with('.')).count();
    let special =
        |text: &str| text.rsplit('/').skip(1).filter(|part| part.starts_with("__")).count();
    let name = file_name(path);
    hidden(path) == hidden(pattern)
        && special(path) == special(pattern)
        && (!IGNORED.contains(&name) || name == file_name(pattern))
}

/// The splits that the paths below `folder` name: by shards in `data`, or else by folders, or else
/// by file names. There are none if no path has a keyword.
pub(super) fn named_splits(listed: &[&str], folder: &str) -> Result<Splits> {
    let shards = resolve(listed, folder, &[format!("data/*{SHARD}")])?;
    if !shards.is_empty() {
        let shard = Pattern::new(SHARD)?;
        let split = |path: &&str| {
            let name = file_name(path);
            let (end, _) = name.rmatch_indices('-').find(|(at, _)| shard.matches(&name[*at..]))?;
            Some(name[..end].to_owned())
        };
        let with_pattern = |split: String| {
            let pattern = format!("data/{}{SHARD}", Pattern::escape(&split));
            (split, vec![pattern])
        };
        let splits = BTreeSet::from_iter(shards.iter().filter_map(split));
        return Ok(splits.into_iter().map(with_pattern).collect());
    }
    for templates in [&IN_FOLDER[..], &IN_NAME] {
        let mut splits = Splits::new();
        for (split, keywords) in KEYWORDS {
            let fill = |keyword: &&'static str| {
                let keyword = *keyword;
                templates.iter().map(move |text| text.replace('_', SEPARATOR).replace('K', keyword))
            };
            let patterns = Vec::from_iter(keywords.iter().flat_map(fill));
            let has_keyword = |path: &&str| keywords.iter().any(|keyword| path.contains(keyword));
            let candidates = Vec::from_iter(listed.iter().copied().filter(has_keyword));
            if !resolve(&candidates, folder, &patterns)?.is_empty() {
                splits.push((split.to_owned(), patterns));
            }
        }
        if !splits.is_empty() {
            return Ok(splits);
        }
    }
    Ok(Splits::new())
}

/// The files whose paths name the `wanted` split. If no path names a split, all are `train`.
/// Stored jobs select their files by it too, so do not change it.
pub(super) fn by_name<T: AsRef<str>>(data: Vec<T>, wanted: &str) -> Result<Vec<T>> {
    let split_of = |path: &T| {
        let mut words = path.as_ref().split(|c: char| !c.is_ascii_alphabetic());
        words.find_map(|word| KEYWORDS.iter().find(|(_, all)| all.contains(&word))).map(|it| it.0)
    };
    let mut splits = Vec::from_iter(data.iter().filter_map(split_of));
    if splits.is_empty() && wanted == "train" {
        return Ok(data);
    }
    splits.sort_unstable();
    splits.dedup();
    match splits.contains(&wanted) {
        true => Ok(data.into_iter().filter(|path| split_of(path) == Some(wanted)).collect()),
        false if splits.is_empty() => bail!("it has only the split train"),
        false => bail!(choices("splits", "#/", splits.into_iter().map(String::from))),
    }
}
