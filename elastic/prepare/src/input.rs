//! Expands files, folders, patterns and URLs into a list of inputs. None is kept open.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use common::print::counted;
use datasets::{Folder, Split};
use dcp::storage::{Object, is_url};
use hub::splits;
use job_types::tokens::DATASET_FILE;

use super::{Error, Reader, format::Format, note};

const STDIN: &str = "/dev/stdin";
/// Stops symlink loops.
const MAX_DEPTH: usize = 32;
/// Bytes per request to a bucket.
const REQUEST_BYTES: usize = 16 << 20;

/// A file, pipe or object.
pub(super) struct Input {
    pub(super) path: PathBuf,
    /// Set by a prefix such as `csv:`.
    pub(super) format: Option<Format>,
    /// `None` for a pipe.
    pub(super) bytes: Option<u64>,
    /// Changes when the input does.
    pub(super) stamp: String,
    /// Where all of it goes, if its folder or pattern has files of a held-out split.
    pub(super) split: Option<Split>,
}

/// What the arguments expand to.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) inputs: Vec<Input>,
    /// Entries of folders that are empty or hold no data.
    ignored: Vec<PathBuf>,
    /// An input that is trained on, although it is named like a held-out split.
    evaluation: Option<PathBuf>,
    out: Option<PathBuf>,
}

/// Lists the inputs in the order given, and folders by name. The folder `out` is left out.
pub(super) fn list(arguments: &[PathBuf], out: &Path, reader: Reader) -> Result<Listing, Error> {
    let mut listing = Listing { out: resolved(out), ..Listing::default() };
    let mut indexes = Vec::new();
    for argument in arguments {
        let ((format, paths), first) = (expand(argument)?, listing.inputs.len());
        for path in paths {
            if is_index(&path) {
                indexes.push(path);
                continue;
            }
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            if arguments.len() > 1 && is_metadata(&name) {
                listing.ignored.push(path);
                continue;
            }
            let before = listing.inputs.len();
            listing.add(&path, format, 0)?;
            if listing.inputs.len() == before {
                return Err(Error::input(&path, "is empty: it holds no data"));
            }
        }
        if reader != Reader::Legacy {
            assign_splits(Vec::from_iter(&mut listing.inputs[first..]), |path| path);
        }
    }
    // The shell may have expanded a pattern. The folders of unrelated paths say nothing.
    if arguments.len() > 1 {
        let is_open = |input: &&mut Input| input.split.is_none() && input.bytes.is_some();
        let unassigned = Vec::from_iter(listing.inputs.iter_mut().filter(is_open));
        let roots = BTreeSet::from_iter(unassigned.iter().map(|it| it.path.ancestors().nth(2)));
        let judged: fn(&Path) -> &Path = match roots.len() {
            1 => |path| path,
            _ => |path| path.file_name().map_or(path, Path::new),
        };
        assign_splits(unassigned, judged);
    }
    let is_misnamed = |input: &&Input| input.split.is_none() && splits::has_keyword(&input.path);
    listing.evaluation = listing.inputs.iter().find(is_misnamed).map(|input| input.path.clone());
    for tokens in indexes.iter().map(|index| index.with_extension("bin")) {
        if !listing.inputs.iter().any(|input| input.path == tokens) {
            listing.add(&tokens, None, 0)?;
        }
    }
    Ok(listing)
}

/// Holds files out by the `judged` part of their paths, unless that would leave none.
fn assign_splits(inputs: Vec<&mut Input>, judged: fn(&Path) -> &Path) {
    let held_out = splits::held_out(&Vec::from_iter(inputs.iter().map(|it| judged(&it.path))));
    if held_out.contains(&true) && held_out.contains(&false) {
        for (input, is_held_out) in inputs.into_iter().zip(held_out) {
            let split = if is_held_out { Split::Validation } else { Split::Train };
            input.stamp += split.file();
            input.split = Some(split);
        }
    }
}

/// Splits off a format prefix, and resolves `-`, a Megatron path prefix or a glob pattern.
pub(super) fn expand(argument: &Path) -> Result<(Option<Format>, Vec<PathBuf>), Error> {
    let Some(text) = argument.to_str().filter(|_| !argument.exists()) else {
        return Ok((None, vec![argument.to_owned()]));
    };
    let prefixed = text.split_once(':').and_then(|(name, rest)| Some((Format::named(name)?, rest)));
    let (format, text) = prefixed.map_or((None, text), |(format, rest)| (Some(format), rest));
    let mut paths = Vec::new();
    if text == "-" {
        paths.push(STDIN.into());
    } else if Path::new(&format!("{text}.idx")).exists() {
        paths.push(format!("{text}.bin").into());
    } else if !Path::new(text).exists() {
        let options =
            glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
        let matches = glob::glob_with(text, options).into_iter().flatten();
        paths = matches
            .collect::<Result<_, _>>()
            .map_err(io::Error::other)
            .map_err(Error::read(argument))?;
    }
    Ok((format, if paths.is_empty() { vec![text.into()] } else { paths }))
}

impl Listing {
    /// What was left out or held out, and what perhaps should have been.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(first) = self.ignored.first() {
            let files = counted(self.ignored.len(), "file");
            notes.push(format!(
                "skipped {files} without training data, such as {}",
                first.display()
            ));
        }
        let held_out = || self.inputs.iter().filter(|input| input.split == Some(Split::Validation));
        if let Some(first) = held_out().next() {
            notes.push(format!(
                "held out {} for validation by name, such as {}, instead of a fraction of the others",
                counted(held_out().count(), "file"),
                first.path.display()
            ));
        }
        if let Some(path) = &self.evaluation {
            notes.push(format!(
                "{} is named like held-out data, but is read as training data",
                path.display()
            ));
        }
        notes
    }

    /// Refuses files whose names would put them into another split than the user means.
    pub(super) fn check_splits(&self, reader: Reader) -> Result<(), Error> {
        if reader <= Reader::Seventh {
            return Ok(());
        }
        let is_held_out = |input: &Input| input.split == Some(Split::Validation);
        let files =
            self.inputs.iter().map(|it| (&*it.path, it.bytes.unwrap_or(0), is_held_out(it)));
        if let Some(largest) = splits::doubtful(&Vec::from_iter(files)) {
            return Err(Error::input(
                largest,
                "is held out for a word in its path, so most of the data would not be trained on: \
                 rename it, or to hold it out, move it into a folder named validation",
            ));
        }
        // A dataset that was downloaded from the hub.
        for card in self.ignored.iter().filter(|path| path.ends_with("README.md")) {
            let (Some(folder), Ok(text)) = (card.parent(), fs::read(card)) else { continue };
            let trained = self.inputs.iter().filter(|input| !is_held_out(input));
            let names = trained.filter_map(|input| input.path.strip_prefix(folder).ok()?.to_str());
            if !hub::datasets::are_one_split(&Vec::from_iter(names), &text) {
                return Err(Error::input(
                    card,
                    "does not list all the files beside it in one configuration and split: \
                     name the files to train on with a pattern or a subfolder",
                ));
            }
        }
        Ok(())
    }

    pub(super) fn report(&self) {
        self.notes().iter().for_each(|line| note(line));
    }

    fn add(&mut self, path: &Path, format: Option<Format>, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(Error::input(path, "is nested too deeply: is there a symlink loop?"));
        }
        match inspect(path).map_err(Error::read(path))? {
            Entry::File { bytes: Some(0), .. } => self.ignored.push(path.to_owned()),
            Entry::File { bytes, version } => {
                if resolved(path).is_some_and(|it| {
                    it.ends_with(DATASET_FILE) && it.parent() == self.out.as_deref()
                }) {
                    return Err(Error::input(path, "would be overwritten: choose another --out"));
                }
                let stamp =
                    format!("{:?}", (resolved(path), path.file_name(), format, bytes, version));
                self.inputs.push(Input {
                    path: path.to_owned(),
                    format,
                    bytes,
                    stamp,
                    split: None,
                });
            }
            Entry::Folder(_) if resolved(path) == self.out => {
                if depth == 0 {
                    return Err(Error::input(path, "is also the output: choose another folder"));
                }
            }
            Entry::Folder(names) => {
                let is_prepared = is_dataset(&names);
                for name in names.iter().filter(|name| !name.starts_with('.')) {
                    let (path, name) = (path.join(name), name.to_lowercase());
                    let is_train = name.starts_with("train") && name.ends_with(".tok");
                    if is_metadata(&name) || is_prepared && !is_train {
                        self.ignored.push(path);
                    } else if !is_index(&path) {
                        self.add(&path, format, depth + 1)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Whether a folder with these entries is a prepared dataset, or what is left of one.
pub(super) fn is_dataset(names: &[String]) -> bool {
    let mut files = Split::ALL.into_iter().flat_map(|it| [it.file().into(), it.shard_file(0)]);
    files.any(|file| names.contains(&file))
}

fn is_index(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "idx")
}

/// What Hugging Face datasets, Spark and nanoGPT keep beside the data.
fn is_metadata(name: &str) -> bool {
    const STEMS: [&str; 8] = [
        "readme",
        "license",
        "dataset_info",
        "dataset_infos",
        "dataset_dict",
        "_success",
        "_metadata",
        "_common_metadata",
    ];
    STEMS.contains(&name.split('.').next().unwrap_or_default())
        || ["state.json", "meta.pkl"].contains(&name)
        || name.starts_with("cache-") && name.ends_with(".arrow")
}

fn resolved(path: &Path) -> Option<PathBuf> {
    if is_url(path) { Some(path.to_owned()) } else { path.canonicalize().ok() }
}

/// What a path or URL names.
pub(super) enum Entry {
    File {
        bytes: Option<u64>,
        version: String,
    },
    /// The sorted names in it.
    Folder(Vec<String>),
}

pub(super) fn inspect(path: &Path) -> io::Result<Entry> {
    if is_url(path) {
        return inspect_url(path);
    }
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        let name = |entry: io::Result<fs::DirEntry>| {
            let name = entry?.file_name().into_string();
            name.map_err(|name| io::Error::other(format!("rename {name:?}, which is not UTF-8")))
        };
        let mut names = fs::read_dir(path)?.map(name).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        return Ok(Entry::Folder(names));
    }
    Ok(if metadata.is_file() && path != Path::new(STDIN) {
        let mut version = format!("{}.{}", metadata.mtime(), metadata.mtime_nsec());
        // Archives and images may give every version of a file one fixed time, in whole seconds. No
        // tool sets the status change time, but it also moves with each `chown` of a mounted volume.
        if metadata.mtime_nsec() == 0 {
            version += &format!(" {}.{}", metadata.ctime(), metadata.ctime_nsec());
        }
        Entry::File { bytes: Some(metadata.len()), version }
    } else {
        Entry::File { bytes: None, version: uuid::Uuid::new_v4().to_string() }
    })
}

fn inspect_url(url: &Path) -> io::Result<Entry> {
    let names = Folder::at(url)?.storage().list("")?;
    if !names.is_empty() {
        return Ok(Entry::Folder(names));
    }
    let object = open_object(url)?;
    Ok(Entry::File { bytes: Some(object.len()), version: object.version().unwrap_or_default() })
}

/// Opens a file or URL for reads at any position.
pub(super) fn open_object(path: &Path) -> io::Result<Box<dyn Object>> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::NotFound)?;
    Folder::at(folder)?.open(&name.to_string_lossy())
}

impl Input {
    /// Whether it is an image, which a folder may have beside the records that name it.
    pub(super) fn is_image(&self) -> bool {
        let extension = self.path.extension().unwrap_or_default();
        let known = ["png", "jpg", "jpeg", "webp", "gif", "bmp", "tif", "tiff"];
        known.iter().any(|it| extension.eq_ignore_ascii_case(it))
    }

    /// The fraction of it that is held out.
    pub(super) fn fraction(&self, default: f64) -> f64 {
        self.split.map_or(default, |split| f64::from(split == Split::Validation))
    }

    pub(super) fn open(&self) -> io::Result<Box<dyn Read>> {
        Ok(if is_url(&self.path) {
            let download = Download { object: open_object(&self.path)?, at: 0 };
            Box::new(BufReader::with_capacity(REQUEST_BYTES, download))
        } else if self.path == Path::new(STDIN) {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(&self.path)?)
        })
    }
}

struct Download {
    object: Box<dyn Object>,
    at: u64,
}

impl Read for Download {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = into.len().min((self.object.len() - self.at) as usize);
        self.object.read_at(self.at, &mut into[..count])?;
        self.at += count as u64;
        Ok(count)
    }
}
