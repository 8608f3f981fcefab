//! Recognizes data files by extension. Hugging Face's `load_dataset` reads a dataset with a single
//! loader (a parser, such as `json`), which it chooses by the most common extension.

use std::collections::BTreeSet;

use super::patterns::file_name;

/// Each extension with its loader. If several are equally common, the earliest here wins.
const FORMATS: [(&str, &str); 8] = [
    ("parquet", "parquet"),
    ("arrow", "arrow"),
    ("jsonl", "json"),
    ("json", "json"),
    ("csv", "csv"),
    ("txt", "text"),
    ("tsv", "csv"),
    ("ndjson", "json"),
];
const COMPRESSIONS: [&str; 4] = [".gz", ".zst", ".zstd", ".xz"];
/// `datasets` unpacks these, but the `prepare` crate does not.
const UNREADABLE_COMPRESSIONS: [&str; 5] = [".bz2", ".lz4", ".zip", ".7z", ".rar"];
/// Metadata that `save_to_disk` writes beside the records.
const STATE: &str = "state.json";
/// The labels of images or sounds. They decide the loader only if there are no other files.
pub(super) const METADATA: [&str; 3] = ["metadata.csv", "metadata.jsonl", "metadata.parquet"];

/// The extension of a data file with that of its compression, such as `.jsonl.gz`.
pub(super) fn ending(path: &str) -> Option<&str> {
    let (stem, _) = format(path, &COMPRESSIONS)?;
    Some(&path[stem.len()..])
}

/// The path of a data file without its extensions, whether or not its compression can be read.
pub(super) fn stem(path: &str) -> Option<&str> {
    let (stem, _) =
        format(path, &COMPRESSIONS).or_else(|| format(path, &UNREADABLE_COMPRESSIONS))?;
    Some(stem)
}

/// The loader of a data file that can be read.
pub(super) fn loader(path: &str) -> Option<&'static str> {
    format(path, &COMPRESSIONS).map(|(_, index)| FORMATS[index].1)
}

/// The loader of a data file whose compression cannot be read.
pub(super) fn unreadable_loader(path: &str) -> Option<&'static str> {
    let (_, index) = format(path, &UNREADABLE_COMPRESSIONS)?;
    loader(path).is_none().then_some(FORMATS[index].1)
}

/// The loader of the most common extension, since a repository may hold its records in several
/// formats. As in `datasets`, inner extensions count too, such as `json` in `a.json.md5`.
pub(super) fn usual_loader(paths: &[&str]) -> Option<&'static str> {
    // For each format: `[data files, metadata files]`.
    let mut counts = [[0_usize; 2]; FORMATS.len()];
    for name in paths.iter().map(|path| file_name(path)) {
        for extension in name.split('.').skip(1) {
            let index = FORMATS.iter().position(|(known, _)| known.eq_ignore_ascii_case(extension));
            if let Some(index) = index {
                counts[index][usize::from(METADATA.contains(&name))] += 1;
            }
        }
    }
    let rank = |index: &usize| match counts[*index] {
        [0, metadata] => (0, metadata),
        [data, _] => (data, 0),
    };
    let loaders = paths.iter().filter_map(|path| loader(path).or_else(|| unreadable_loader(path)));
    let loaders = BTreeSet::from_iter(loaders);
    let candidates = (0..FORMATS.len()).rev().filter(|index| loaders.contains(FORMATS[*index].1));
    candidates.max_by_key(rank).map(|index| FORMATS[index].1)
}

/// The path without its extensions, and the index of its format.
fn format<'a>(path: &'a str, compressions: &[&str]) -> Option<(&'a str, usize)> {
    if file_name(path) == STATE {
        return None;
    }
    let plain = compressions.iter().find_map(|end| path.strip_suffix(end)).unwrap_or(path);
    let (stem, extension) = plain.rsplit_once('.')?;
    Some((stem, FORMATS.iter().position(|(known, _)| *known == extension)?))
}
