//! Selects the files of a Hugging Face dataset as `load_dataset` does, with a warning for each
//! difference: files of another format are left out, and test files that the user did not name are
//! held out (used only for validation). Where the result may be wrong, the selection has a doubt,
//! and only a stored job takes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Result, anyhow, bail, ensure};
use common::error::describe;

use super::{
    Wanted,
    card::{Card, Configuration, DataFiles, Splits},
    choices, formats, listed,
    patterns::{NO_DATA, WILDCARDS, by_name, file_name, named_splits, resolve},
    stored,
};
use crate::splits;

const NAME_THEM: &str = "to train on them, name them in /FILES";

/// The sorted files that a path stands for.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) trained: Vec<String>,
    pub(super) held_out: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// Why these may not be the records that the user means.
    pub(super) doubts: Vec<String>,
    /// Wanted files that have an unsupported compression and no readable copy.
    pub(super) lost: Vec<String>,
}

/// Selects among the `files` of a repository. Its card is `readme`, or a `standalone` YAML file.
pub(super) fn select(
    wanted: &Wanted,
    files: &[String],
    readme: &[u8],
    standalone: &[u8],
) -> Result<Selection> {
    let paths = Vec::from_iter(files.iter().map(String::as_str));
    ensure!(!data_files(&paths).is_empty(), NO_DATA);
    let parsed = Card::parse(readme, standalone);
    let no_card = Card::default();
    let card = parsed.as_ref().unwrap_or(&no_card);
    let mut selection = Selection::default();
    let added = match (wanted.files, &parsed) {
        (Some(pattern), _) => selection.add_pattern(pattern, &paths, card),
        (None, Ok(_)) => selection.add_split(wanted, &paths, card),
        (None, Err(error)) => Err(anyhow!(describe(error))),
    };
    let Err(error) = added else {
        // Do not train on a part of a split as if it were the whole.
        if !selection.lost.is_empty() {
            let doubt = format!(
                "a part of the split has a compression that cannot be read, {}: download and \
                 unpack the files, or train without that part by naming the others in /FILES",
                listed(&selection.lost)
            );
            ensure!(wanted.files.is_some(), doubt);
            selection.doubts.push(doubt);
        }
        return Ok(selection);
    };

    // Fall back to the first rules, by which a stored job may have begun.
    let has_configuration = wanted.files.is_some() || parsed.is_err() || card.has(wanted.config);
    if !selection.lost.is_empty() || !has_configuration {
        return Err(error);
    }
    let readme = String::from_utf8_lossy(readme);
    let Ok(earlier) = stored::choose(wanted, files, &readme) else { return Err(error) };
    let chosen = Vec::from_iter(earlier.iter().map(String::as_str));
    // If the card mentions a test split and every file was chosen, test files may be among them.
    let ending = chosen.first().and_then(|path| formats::ending(path));
    let mut candidates = data_files(&paths);
    candidates.retain(|path| formats::ending(path) == ending || looks_held_out(path));
    let ignores_test_split = chosen.len() >= candidates.len()
        && [&readme, &String::from_utf8_lossy(standalone)]
            .iter()
            .any(|text| mentions_held_out_split(text));
    let may_be_held_out = ignores_test_split
        || chosen.iter().any(|path| looks_held_out(path))
        || !held_out_by_card(&chosen, card).is_empty();
    if may_be_held_out && !wanted.split.is_some_and(is_named_held_out) {
        return Err(error);
    }
    Ok(Selection { trained: earlier, doubts: vec![describe(error)], ..Selection::default() })
}

/// Whether the card puts all `files` into one split of one configuration, which is not held out.
pub fn are_one_split(files: &[&str], readme: &[u8]) -> bool {
    let Ok(card) = Card::parse(readme, b"") else { return true };
    let has_all = |Configuration { folder, files: declared, .. }| {
        let splits = match declared {
            DataFiles::Unset => vec![(String::new(), vec!["**".to_owned()])],
            DataFiles::Patterns(patterns) => vec![(String::new(), patterns)],
            DataFiles::Splits(splits) => splits,
        };
        splits.iter().filter(|(name, _)| !is_named_held_out(name)).any(|(_, patterns)| {
            BTreeSet::from_iter(resolve(files, &folder, patterns).unwrap_or_default()).len()
                == files.len()
        })
    };
    card.configurations().next().is_none() || card.configurations().any(has_all)
}

/// Whether the `configs` of a card, valid or not, have a word such as `test`.
fn mentions_held_out_split(card: &str) -> bool {
    let Some((_, rest)) = card.split_once("configs:") else { return false };
    let mut lines = rest.lines();
    let first = lines.next();
    let is_inside =
        |line: &&str| !line.starts_with(char::is_alphabetic) && !line.starts_with("---");
    let section = first.into_iter().chain(lines.take_while(is_inside));
    section
        .flat_map(|line| line.split(|c: char| !c.is_alphabetic()))
        .any(splits::is_held_out_folder)
}

/// The files that can be read, without hidden ones and metadata.
pub(super) fn data_files<'a>(files: &[&'a str]) -> Vec<&'a str> {
    let mut visible = resolve(files, "", &["**".to_owned()]).unwrap_or_default();
    visible.retain(|path| formats::loader(path).is_some());
    visible
}

impl Selection {
    /// Selects by the `/FILES` part of a path. File names and the card decide what is held out.
    fn add_pattern(&mut self, pattern: &str, files: &[&str], card: &Card) -> Result<()> {
        let patterns = [pattern.to_owned(), format!("{}/**", pattern.trim_end_matches('/'))];
        let mut matched = resolve(files, "", &patterns)?;
        matched.dedup();
        let readable = self.readable(&matched, |_| true)?;
        let is_requested = |path: &&str| *path == pattern || names_held_out(pattern, path);
        let is_suspect = |path: &&str| looks_held_out(path) && !is_requested(path);
        // If the pattern matches nothing but test files, they are trained on, with a doubt.
        if readable.iter().all(is_suspect) {
            ensure!(self.lost.is_empty(), unreadable(&self.lost));
            self.trained = readable.iter().map(|path| (*path).to_owned()).collect();
        } else {
            let mut held_out = held_out_by_name(&readable);
            held_out.extend(held_out_by_card(&readable, card));
            if held_out.len() == readable.len() {
                held_out.retain(|path| !is_requested(path));
            }
            self.divide(&readable, &held_out, NAME_THEM);
        }
        self.doubt_held_out_names(|path| is_suspect(&path), NAME_THEM);
        Ok(())
    }

    /// Selects by the `#CONFIG/SPLIT` part of a path, or its defaults.
    fn add_split(&mut self, wanted: &Wanted, files: &[&str], card: &Card) -> Result<()> {
        let Configuration { folder, files: declared, ignored } =
            card.configuration(wanted.config)?;
        self.warnings.extend(card.warning.clone());
        if !ignored.is_empty() {
            let keys = ignored.join(", ");
            self.doubts.push(format!(
                "its card sets {keys}, which only load_dataset applies: to read its files as they \
                 are, name them in /FILES"
            ));
        }
        let name = wanted.split.unwrap_or("train");
        let is_by_name = matches!(declared, DataFiles::Unset);
        // `unsplit` has the patterns of the training files if the dataset has no splits.
        let (splits, unsplit) = match declared {
            DataFiles::Unset => (named_splits(files, &folder)?, vec!["**".to_owned()]),
            DataFiles::Patterns(patterns) => (Splits::new(), patterns),
            DataFiles::Splits(splits) => (splits, Vec::new()),
        };
        let patterns = match splits.iter().find(|(split, _)| split == name) {
            Some((_, patterns)) => Some(patterns),
            None if splits.is_empty() && name == "train" => Some(&unsplit),
            None => None,
        };
        let matched = resolve(files, &folder, patterns.map_or(&[], Vec::as_slice))?;
        let is_missing = formats::usual_loader(&matched).is_none();
        let fallback = (is_by_name && is_missing).then(|| by_keyword(files, &folder, name));
        let (readable, has_splits) = match (patterns, fallback.flatten()) {
            (_, Some(guessed)) => {
                let readable = self.of_most_common_format(&guessed, &[])?;
                let others = Vec::from_iter(matched.iter().filter(|path| !is_documentation(path)));
                let only = match others.is_empty() {
                    true => String::new(),
                    false => format!(", only {}", listed(&others)),
                };
                self.warnings.push(format!(
                    "load_dataset finds no readable files for the split {name}{only}, so these are \
                     taken by their names: {}",
                    listed(&readable)
                ));
                (readable, false)
            }
            (Some(patterns), None) => {
                let named = self.named_files(patterns, &folder, files);
                (self.of_most_common_format(&matched, &named)?, !splits.is_empty())
            }
            (None, None) => bail!(missing_split(wanted, name, &splits)),
        };
        let mut held_out = match wanted.split {
            Some(_) => BTreeSet::new(),
            None if has_splits => in_splits(&readable, &folder, &splits, is_named_held_out),
            None => held_out_by_name(&readable),
        };
        // Do not hold out a file whose name also says train, like `code_test_gen_train.jsonl`.
        if is_by_name || !has_splits {
            held_out.retain(|path| {
                in_held_out_folder(path.strip_prefix(&folder).unwrap_or(path))
                    || !splits::has_train_keyword(file_name(path))
            });
        }
        let config = wanted.config.unwrap_or_default();
        let advice = format!("to train on them, as load_dataset would, append #{config}/train");
        self.divide(&readable, &held_out, &advice);
        if wanted.split.is_none() {
            let is_suspect =
                |path: &str| looks_held_out(path.strip_prefix(&folder).unwrap_or(path));
            self.doubt_held_out_names(is_suspect, &advice);
        }
        Ok(())
    }

    /// The paths among `patterns` that have no wildcard. Doubts a card with some that do not exist.
    fn named_files(&mut self, patterns: &[String], folder: &str, files: &[&str]) -> Vec<String> {
        let literal = patterns.iter().filter(|pattern| !pattern.contains(WILDCARDS));
        let paths = literal.map(|path| format!("{folder}{}", path.trim_start_matches("./")));
        let files = BTreeSet::from_iter(files.iter().copied());
        let (named, missing): (Vec<_>, Vec<_>) = paths.partition(|path| files.contains(&**path));
        if !missing.is_empty() {
            self.doubts.push(format!(
                "its card names missing files: {}; to train on the others, name them in /FILES",
                listed(&missing)
            ));
        }
        named
    }

    /// The `matched` files that the most common loader reads, or that the card has `named`.
    fn of_most_common_format<'a>(
        &mut self,
        matched: &[&'a str],
        named: &[String],
    ) -> Result<Vec<&'a str>> {
        let usual = formats::usual_loader(matched);
        let named = BTreeSet::from_iter(named.iter().map(String::as_str));
        let mut unique = matched.to_vec();
        unique.dedup();
        let readable = self.readable(&unique, |path| {
            let loader = formats::loader(path).or_else(|| formats::unreadable_loader(path));
            loader == usual || named.contains(path)
        })?;
        if may_have_other_loader(matched) {
            let files = listed(&readable);
            self.warnings.push(format!("load_dataset may read the other files instead of {files}"));
        }
        let runs = matched.chunk_by(|first, second| first == second);
        let repeated = runs.filter(|run| run.len() > 1).map(|run| run[0]);
        let repeated = Vec::from_iter(repeated.filter(|path| readable.binary_search(path).is_ok()));
        if !repeated.is_empty() {
            let files = listed(&repeated);
            self.warnings.push(format!("load_dataset repeats files that are read once: {files}"));
        }
        Ok(readable)
    }

    /// The wanted data files among `matched`. Warns of the others, and fails if none is readable.
    fn readable<'a>(
        &mut self,
        matched: &[&'a str],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<&'a str>> {
        let (readable, others): (Vec<&str>, Vec<&str>) =
            matched.iter().partition(|path| formats::loader(path).is_some() && is_wanted(path));
        let (compressed, others): (Vec<&str>, Vec<&str>) = others
            .iter()
            .filter(|path| !is_documentation(path))
            .partition(|path| formats::unreadable_loader(path).is_some() && is_wanted(path));
        if !others.is_empty() {
            let files = listed(&others);
            self.warnings.push(format!("files of another format match, but are left out: {files}"));
        }
        if !compressed.is_empty() {
            // An unreadable file is not lost if it would be held out, or has a readable copy.
            let has_training_files = !readable.iter().all(|path| looks_held_out(path));
            // Without a readable file, the first rules may find a copy in another format.
            let copies = if readable.is_empty() { matched } else { &readable };
            let copies = copies.iter().filter(|path| formats::loader(path).is_some());
            let copies = BTreeSet::from_iter(copies.map(|path| copy_key(path)));
            let lost = compressed.iter().filter(|path| {
                let is_held_out = has_training_files && looks_held_out(path);
                !is_held_out && !copies.contains(&copy_key(path))
            });
            self.lost = lost.map(|path| (*path).to_owned()).collect();
            ensure!(!readable.is_empty(), unreadable(&compressed));
            self.warnings.push(format!("a part is left out, because {}", unreadable(&compressed)));
        }
        ensure!(!readable.is_empty(), "none of its data files matches");
        Ok(readable)
    }

    /// Divides `files` into training and `held_out` files. If all are held out, trains on all.
    fn divide(&mut self, files: &[&str], held_out: &BTreeSet<&str>, advice: &str) {
        let owned = files.iter().map(|path| (*path).to_owned());
        (self.held_out, self.trained) = owned.partition(|path| held_out.contains(&**path));
        if self.trained.is_empty() {
            self.trained = std::mem::take(&mut self.held_out);
            let files = listed(&self.trained);
            self.doubts
                .push(format!("its training files are also held-out ones: {files}; {advice}"));
        } else if !self.held_out.is_empty() {
            let files = listed(&self.held_out);
            self.warnings
                .push(format!("these files are held out for validation: {files}; {advice}"));
        }
    }

    fn doubt_held_out_names(&mut self, is_suspect: impl Fn(&str) -> bool, advice: &str) {
        let files = Vec::from_iter(self.trained.iter().filter(|path| is_suspect(path)));
        if !files.is_empty() {
            let files = listed(&files);
            self.doubts
                .push(format!("training files are named like held-out data: {files}; {advice}"));
        }
    }
}

/// A key that is equal for copies of a file in different formats.
fn copy_key(path: &str) -> (Option<&str>, bool) {
    (formats::stem(file_name(path)), looks_held_out(path))
}

fn unreadable<T: AsRef<str>>(compressed: &[T]) -> String {
    let files = listed(compressed);
    format!("the compression of {files} cannot be read: to train on it, download and unpack it")
}

/// The error for a split that is not among `splits`. It suggests one that is not held out.
fn missing_split(wanted: &Wanted, name: &str, splits: &Splits) -> String {
    if name.contains(['[', '+']) {
        return "sums of splits and slices are not supported: name one whole split".into();
    }
    if splits.is_empty() {
        return "it has only the split train".into();
    }
    let prefix = format!("#{}/", wanted.config.unwrap_or_default());
    let mut names = Vec::from_iter(splits.iter().map(|split| split.0.clone()));
    names.sort_by_key(|name| is_named_held_out(name));
    if wanted.split.is_none() && is_named_held_out(&names[0]) {
        return format!(
            "it has no split {name:?}, only {}, which is held-out data: to train on it anyway, \
             append {prefix}{}",
            listed(&names),
            listed(&names[..1])
        );
    }
    format!("it has no split {name:?}; {}", choices("splits", &prefix, names.into_iter()))
}

/// Whether files such as images are at least as common as any kind of data file.
fn may_have_other_loader(matched: &[&str]) -> bool {
    let mut counts = BTreeMap::<Option<&str>, usize>::new();
    for path in matched.iter().filter(|path| !is_documentation(path)) {
        let is_metadata = formats::METADATA.contains(&file_name(path));
        if !is_metadata && formats::unreadable_loader(path).is_none() {
            *counts.entry(formats::ending(path)).or_default() += 1;
        }
    }
    counts.get(&None).is_some_and(|others| counts.values().all(|count| count <= others))
}

fn looks_held_out(path: &str) -> bool {
    is_named_held_out(path) || in_held_out_folder(path)
}

fn in_held_out_folder(path: &str) -> bool {
    path.rsplit('/').skip(1).any(splits::is_held_out_folder)
}

/// Whether a pattern spells out the name or the folder that makes a file look held out.
fn names_held_out(pattern: &str, path: &str) -> bool {
    let folders = path.rsplit('/').skip(1).filter(|name| splits::is_held_out_folder(name));
    let mut names = folders.chain([file_name(path)]);
    names.any(|name| {
        let mut parts = pattern.split('/').filter(|part| splits::has_keyword(Path::new(part)));
        parts.any(|part| glob::Pattern::new(part).is_ok_and(|glob| glob.matches(name)))
    })
}

/// Whether the last part of a path has a keyword such as `test`, and none such as `train`.
fn is_named_held_out(path: &str) -> bool {
    splits::has_keyword(Path::new(path)) && !splits::has_train_keyword(file_name(path))
}

/// Files such as `LICENSE` and `clean.py`, which nobody takes for data.
fn is_documentation(path: &str) -> bool {
    let extension = file_name(path).rsplit_once('.').map(|(_, extension)| extension);
    extension.is_none_or(|extension| ["py", "sh", "ipynb"].contains(&extension))
}

/// The data files below `folder` whose first keyword is that of the split.
fn by_keyword<'a>(files: &[&'a str], folder: &str, split: &str) -> Option<Vec<&'a str>> {
    let mut data = resolve(files, "", &["**".to_owned()]).ok()?;
    data.retain(|path| formats::stem(path).is_some());
    let relative = data.iter().filter_map(|path| path.strip_prefix(folder));
    let chosen = BTreeSet::from_iter(by_name(relative.collect(), split).ok()?);
    let is_chosen =
        |path: &&str| path.strip_prefix(folder).is_some_and(|rest| chosen.contains(rest));
    let found = Vec::from_iter(data.iter().copied().filter(is_chosen));
    (!found.is_empty()).then_some(found)
}

/// The files that would be held out if they were in a local folder.
fn held_out_by_name<'a>(files: &[&'a str]) -> BTreeSet<&'a str> {
    let marks = splits::held_out(&Vec::from_iter(files.iter().map(Path::new)));
    files.iter().zip(marks).filter(|(_, is_held_out)| *is_held_out).map(|(path, _)| *path).collect()
}

/// The files that the card has in held-out splits only.
fn held_out_by_card<'a>(files: &[&'a str], card: &Card) -> BTreeSet<&'a str> {
    let of_all_configurations = |files: &[&'a str], is_chosen: fn(&str) -> bool| {
        let mut found = BTreeSet::new();
        for config in card.configurations() {
            if let DataFiles::Splits(splits) = &config.files {
                found.extend(in_splits(files, &config.folder, splits, is_chosen));
            }
        }
        found
    };
    let held_out = of_all_configurations(files, is_named_held_out);
    let candidates = Vec::from_iter(held_out.iter().copied());
    &held_out - &of_all_configurations(&candidates, |split| !is_named_held_out(split))
}

/// The files of the splits whose names `is_chosen` accepts.
fn in_splits<'a>(
    files: &[&'a str],
    folder: &str,
    splits: &Splits,
    is_chosen: fn(&str) -> bool,
) -> BTreeSet<&'a str> {
    let chosen = splits.iter().filter(|(name, _)| is_chosen(name));
    chosen.flat_map(|(_, patterns)| resolve(files, folder, patterns).unwrap_or_default()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CARD: &str = "---\nconfigs:\n- config_name: a\n  data_files:\n  - {split: train, path: a/*}\n  \
        - {split: test, path: [a/2.csv, b/2.csv]}\n- {config_name: b, data_dir: b, sep: ;}\n---\n";

    const FOLDERS: &str = "---\nconfigs:\n- config_name: a\n  data_files:\n  \
        - {split: train, path: '**'}\n  - {split: test, path: a/test/*}\n---\n";

    fn card(settings: &str) -> String {
        format!("---\nconfigs:\n- config_name: default\n  {settings}\n---\n")
    }

    /// The files for training, and after a bar those for validation.
    fn selected(part: &str, files: &str, card: &str) -> Result<(String, Vec<String>)> {
        let path = format!("owner/name{part}");
        let files = Vec::from_iter(files.split(' ').map(String::from));
        let selection = select(&Wanted::parse(&path).unwrap(), &files, card.as_bytes(), b"")?;
        let text = format!("{}|{}", selection.trained.join(" "), selection.held_out.join(" "));
        let doubts = selection.doubts.iter().map(|doubt| format!("doubt: {doubt}"));
        Ok((text, selection.warnings.iter().cloned().chain(doubts).collect()))
    }

    #[test]
    fn a_held_out_file_is_trained_on_only_if_the_user_names_it() {
        let numbered = "a/1.csv a/2.csv b/1.csv b/2.csv";
        for (part, files, card, expected) in [
            ("/de", "de/dev.txt de/train.txt", "", "de/train.txt|de/dev.txt"),
            ("/de/*.txt", "de/dev.txt de/train.txt", "", "de/train.txt|de/dev.txt"),
            ("/de/dev.txt", "de/dev.txt de/train.txt", "", "de/dev.txt|"),
            ("/dev", "dev/1.txt train/1.txt", "", "dev/1.txt|"),
            (
                "/dev-tools",
                "dev-tools/test.txt dev-tools/a.txt",
                "",
                "dev-tools/a.txt|dev-tools/test.txt",
            ),
            ("", "Test.csv Train.csv", "", "Train.csv|Test.csv"),
            ("#/train", "Test.csv Train.csv", "", "Test.csv Train.csv|"),
            (
                "",
                "train_test/test.csv train_test/train.csv",
                "",
                "train_test/train.csv|train_test/test.csv",
            ),
            ("#a", "a/1.csv a/test/train.csv", FOLDERS, "a/1.csv|a/test/train.csv"),
            ("", "a.csv b.csv", &card("data_files: {train: a.csv, test: b.csv}"), "a.csv|"),
            ("#a", numbered, CARD, "a/1.csv|a/2.csv"),
            ("#a/test", numbered, CARD, "a/2.csv b/2.csv|"),
            ("/b", numbered, CARD, "b/1.csv|b/2.csv"),
            ("/b/2.csv", numbered, CARD, "b/2.csv|"),
        ] {
            assert_eq!(selected(part, files, card).unwrap().0, expected, "{part} of {files}");
        }
    }

    #[test]
    fn other_differences_from_load_dataset_get_a_warning_or_a_doubt() {
        for (part, files, card, expected, warning) in [
            ("", "data.jsonl eval.py", "", "data.jsonl|", "taken by their names: data.jsonl"),
            ("", "train_train.csv", "", "train_train.csv|", "repeats files"),
            ("", "a.csv a.parquet", "", "a.parquet|", "left out: a.csv"),
            ("#b", "b/1.csv", CARD, "b/1.csv|", "doubt: its card sets sep"),
            (
                "#a/test",
                "a/2.csv",
                CARD,
                "a/2.csv|",
                "doubt: its card names missing files: b/2.csv",
            ),
            ("", "a_train.csv train/b.md", "", "a_train.csv|", "only train/b.md"),
            ("", "a.csv.bz2 a.csv.gz", "", "a.csv.gz|", "compression of a.csv.bz2"),
            ("", "a.csv holdout.csv.zip", "", "a.csv|", "compression of holdout.csv.zip"),
            ("", "data/a.csv raw/a.csv.zip", "", "data/a.csv|", "compression of raw/a.csv.zip"),
            ("", "a.parquet b.csv.bz2", "", "a.parquet|", "left out: b.csv.bz2"),
            ("/a", "a/test.csv a/val.csv", "", "a/test.csv a/val.csv|", "doubt: training files"),
            ("/a", "a/test/0.csv", "", "a/test/0.csv|", "doubt: training files"),
        ] {
            let (files, warnings) = selected(part, files, card).unwrap();
            assert_eq!(files, expected);
            assert!(matches!(&warnings[..], [only] if only.contains(warning)), "{warnings:?}");
        }
    }

    #[test]
    fn a_pattern_with_an_unreadable_part_gets_a_doubt() {
        let (files, said) = selected("/a", "a/1.csv a/2.csv.zip", "").unwrap();
        assert!(files == "a/1.csv|" && said[1].starts_with("doubt: a part"), "{files}: {said:?}");
    }

    #[test]
    fn a_metadata_file_does_not_hide_that_load_dataset_may_choose_another_format() {
        let (_, warnings) = selected("", "a.csv metadata.csv state.json", "").unwrap();
        assert!(warnings.iter().any(|text| text.contains("instead of a.csv")), "{warnings:?}");
    }

    #[test]
    fn the_error_for_a_missing_split_suggests_no_test_split() {
        let splits = card("data_files: [{split: test, path: a.csv}, {split: extra, path: b.csv}]");
        let error = describe(selected("", "a.csv b.csv", &splits).unwrap_err());
        assert!(
            error.starts_with("it has no split \"train\"") && error.ends_with("#/extra"),
            "{error}"
        );
        let error = describe(selected("", "test.csv", "").unwrap_err());
        assert!(
            error.ends_with("test, which is held-out data: to train on it anyway, append #/test")
        );
        let error = describe(selected("#/train[:5]", "train.csv", "").unwrap_err());
        assert!(error.contains("slices are not supported"), "{error}");
    }

    #[test]
    fn what_the_first_rules_read_gets_a_doubt_instead_of_an_error() {
        let remote = card("data_files: [a.csv, 'https://host/*.csv']");
        // The first rules miss a card after a blank line.
        let only_test = format!("\n{}", card("data_files: [{split: test, path: a.csv}]"));
        for (files, card, warning) in [
            ("a.csv", "---\nconfigs: en\n---\n", "configs is not a list"),
            ("a.csv", "---\nconfigs: en\ntags: [test]\n---\n", "configs is not a list"),
            ("a.csv", &remote, "its card points to"),
            ("a.csv a.jsonl.zip", "", "compression of a.jsonl.zip"),
            ("a.csv valid/b.ndjson", "", "it has no split"),
        ] {
            let (files, warnings) = selected("", files, card).unwrap();
            assert_eq!(files, "a.csv|");
            assert!(matches!(&warnings[..], [only] if only.contains(warning)), "{warnings:?}");
        }
        let invalid = card("data_files: [{train: a.csv}, {test: b.csv}]");
        assert_eq!(selected("", "test.csv train.csv.gz", &invalid).unwrap().0, "train.csv.gz|");
        let no_dash = card("data_files: {split: test, path: a.csv}");
        let several = "\n---\nconfigs:\n- config_name: a\n- config_name: b\n---\n";
        for (part, files, card, reason) in [
            ("#/train", "a.csv", only_test.as_str(), "it has no split"),
            ("/a", "a/train.csv.bz2 a/test.csv", "", "compression of a/train.csv.bz2"),
            ("", "training/test.csv training/val.csv", &card("data_dir: training"), "no split"),
            ("", "sample.csv test.csv.zip train.csv.zip", "", "compression of train.csv.zip"),
            ("", "holdout.jsonl train.jsonl.bz2", "", "compression of train.jsonl.bz2"),
            ("", "eval.py part0.jsonl part1.jsonl.bz2", "", "a part of the split"),
            ("", "a.csv b.csv meta.json", &invalid, "must be patterns"),
            ("/a", "a/test/0.csv a/train/0.csv.bz2", "", "compression of a/train/0.csv.bz2"),
            ("", "a.csv.bz2 holdout/a.csv", "", "a part of the split"),
            ("", "a.csv a.jsonl.zip sample.jsonl", "", "a part of the split"),
            ("", "a.jsonl b.jsonl meta.json", &invalid, "must be patterns"),
            ("", "a.csv", &no_dash, "must be patterns"),
            ("", "a.csv b.csv", several, "configurations"),
        ] {
            let error = describe(selected(part, files, card).unwrap_err());
            assert!(error.contains(reason), "{files}: {error}");
        }
        for (files, card, reason) in [
            ("a.csv", "---\nconfigs: [\n---\n", "invalid YAML"),
            ("a.csv", &only_test, "it has no split"),
            ("train.csv.bz2 test.csv", "", "compression of train.csv.bz2"),
            ("a.csv b.csv.bz2", "", "a part of the split"),
        ] {
            let error = describe(selected("", files, card).unwrap_err());
            assert!(error.contains(reason), "{error}");
        }
    }
}
