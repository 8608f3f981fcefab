//! Reads checkpoints: any region of any tensor, from whatever shards hold it.
//!
//! Opening costs the index only. Reading touches the bytes that are needed; see
//! [`load`](crate::load).

use std::{
    collections::VecDeque,
    fmt,
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};

use parking_lot::Mutex;

use crate::{
    dtype::Dtype,
    error::{Error, SliceError},
    index::{self, Form, Index, Place, TensorEntry},
    item::{Edges, Item, Slice},
    load::{check, prefetch::Fetched},
    partial, payload,
    region::Region,
    storage::{Dir, Object, is_url},
    stream::Stream,
    threads::look_up,
    value::{Segment, Value},
    zip,
};

/// Local files that stay open between reads; the others are opened again.
const OPEN_FILES: usize = 256;
/// Streams that wait to be read on: the pieces of a tensor go through as many shards
/// that lie side by side in turns.
const OPEN_STREAMS: usize = 8;
/// A compressed object may unfold to so many times its bytes; tensors say their size.
const OBJECT_RATIO: u64 = 1024;

/// An open checkpoint. Threads may read from one at the same time.
///
/// ```
/// use dcp::{Checkpoint, Region, Value};
///
/// // Saved by torchtitan on two ranks.
/// let checkpoint = Checkpoint::open("tests/golden/titan_v022".as_ref())?;
/// let norm = checkpoint.tensor("norm.weight").ok_or("another model")?;
/// let values: Vec<f32> = checkpoint.read_f32(norm.fqn, &Region::whole(norm.shape))?;
/// assert_eq!((norm.shape, values.len()), (&[8][..], 8));
/// assert_eq!(checkpoint.object("train_state.step")?, Value::Int(2));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Checkpoint {
    dir: Dir,
    pub(crate) index: Index,
    files: Vec<Mutex<Option<Arc<dyn Object>>>>,
    /// Whoever reads one has taken it out.
    streams: Mutex<VecDeque<(Place, Box<Edges<Stream>>)>>,
    /// The current batch of a [`Prefetch`](crate::load::prefetch::Prefetch).
    pub(crate) fetched: Mutex<Vec<Arc<Fetched>>>,
}

/// A tensor of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TensorInfo<'a> {
    /// The key.
    pub fqn: &'a str,
    /// Element type.
    pub dtype: Dtype,
    /// Shape of the whole tensor.
    pub shape: &'a [u64],
}

impl Checkpoint {
    /// Opens a directory, or a URL that [`Dir::at`] takes, that we or PyTorch
    /// wrote: DCP with one index or one per rank, or safetensors, also a single
    /// file of them. Reads the index only.
    ///
    /// # Errors
    /// When there is no index, or a damaged one.
    pub fn open(path: &Path) -> Result<Self, Error> {
        partial::open(path, None)
    }

    /// Opens a folder of a storage.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_in(dir: Dir) -> Result<Self, Error> {
        index::find(&dir, None).map(|index| Self::of(dir, index))
    }

    pub(crate) fn of(dir: Dir, index: Index) -> Self {
        // An open object holds no descriptor.
        let kept = index.files.len().min(if is_url(&dir.path()) { usize::MAX } else { OPEN_FILES });
        let files = std::iter::repeat_with(Mutex::default).take(kept).collect();
        Self { dir, index, files, streams: Mutex::default(), fetched: Mutex::default() }
    }

    /// The folder.
    #[must_use]
    pub fn dir(&self) -> &Dir {
        &self.dir
    }

    /// The names of the data files, within the directory.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.index.files.iter().map(String::as_str)
    }

    /// The length and the ETag of each of [`files`](Self::files). In a bucket, later reads fail
    /// if a file has been replaced since.
    ///
    /// # Errors
    /// When a file cannot be opened.
    pub fn versions(&self) -> Result<Vec<(u64, Option<String>)>, Error> {
        look_up(&self.dir, (0..self.index.files.len() as u32).collect(), |number| {
            self.file(number).map(|file| (file.len(), file.version()))
        })
    }

    /// All tensors, in order of their keys.
    pub fn tensors(&self) -> impl Iterator<Item = TensorInfo<'_>> {
        self.index.tensors.iter().map(|(fqn, entry)| info(fqn, entry))
    }

    /// The tensor of a key.
    #[must_use]
    pub fn tensor(&self, fqn: &str) -> Option<TensorInfo<'_>> {
        self.index.tensors.get_key_value(fqn).map(|(fqn, entry)| info(fqn, entry))
    }

    /// The shards of a tensor that have elements, in no particular order; none
    /// for an unknown key.
    pub fn shards(&self, fqn: &str) -> impl Iterator<Item = &Region> {
        let chunks = self.index.tensors.get(fqn).map(|entry| entry.chunks.as_slice());
        chunks.unwrap_or_default().iter().map(|chunk| &chunk.region)
    }

    /// The keys of all objects, in order.
    pub fn objects(&self) -> impl Iterator<Item = &str> {
        self.index.objects.keys().map(String::as_str)
    }

    /// Where a key belongs in the nested state dict. `None` for an unknown key,
    /// or when the checkpoint does not say.
    #[must_use]
    pub fn path(&self, fqn: &str) -> Option<&[Segment]> {
        self.index.paths.get(fqn).map(Vec::as_slice)
    }

    /// Reads an object. What is no plain data comes as [`Value::Opaque`]:
    /// nothing is executed.
    ///
    /// # Errors
    /// When there is no such object, or its bytes are damaged.
    pub fn object(&self, fqn: &str) -> Result<Value, Error> {
        let (place, item) = self.object_item(fqn)?;
        Edges::of(&item)
            .and_then(|item| payload::object(&item))
            .map_err(|source| self.bad_slice(fqn, place, source))
    }

    /// The archive of an object as PyTorch wrote it, for a copy byte for byte,
    /// whatever the object is.
    ///
    /// # Errors
    /// When there is no such object, or its bytes are damaged.
    pub fn object_archive(&self, fqn: &str) -> Result<Vec<u8>, Error> {
        let (place, item) = self.object_item(fqn)?;
        let bad = |source| self.bad_slice(fqn, place, source);
        if item.len() > payload::OBJECT_LIMIT {
            let (bytes, limit) = (item.len(), payload::OBJECT_LIMIT);
            let detail = format!("the object has {bytes} bytes, more than {limit}");
            return Err(bad(SliceError::Unsupported(detail)));
        }
        let bytes = item.read().map_err(bad)?;
        payload::check_archive(&bytes).map_err(bad)?;
        Ok(bytes)
    }

    pub(crate) fn entry(&self, fqn: &str) -> Result<&TensorEntry, Error> {
        self.index.tensors.get(fqn).ok_or_else(|| self.no_key("tensor", fqn))
    }

    fn object_item(&self, fqn: &str) -> Result<(Place, Item), Error> {
        let place = self.index.objects.get(fqn).ok_or_else(|| self.no_key("object", fqn))?;
        let expected = place.length.saturating_mul(OBJECT_RATIO).min(payload::OBJECT_LIMIT);
        Ok((*place, self.item(fqn, *place, expected)?))
    }

    /// The bytes of an item; `expected` bounds those of its large record when they
    /// are encoded.
    pub(crate) fn item(&self, fqn: &str, place: Place, expected: u64) -> Result<Item, Error> {
        if place.form != Form::Zstd {
            return Ok(Item::Slice(self.slice(fqn, place)?));
        }
        let waiting = {
            let mut streams = self.streams.lock();
            let at = streams.iter().position(|(waiting, _)| *waiting == place);
            at.and_then(|at| streams.remove(at))
        };
        if let Some((_, stream)) = waiting {
            return Ok(Item::Stream(stream));
        }
        let limit = expected.saturating_add(payload::ARCHIVE_OVERHEAD);
        let stream = Stream::open(self.slice(fqn, place)?, limit)
            .map_err(|source| self.bad_slice(fqn, place, zip::Error::Io(source).into()))?;
        Ok(Item::Stream(Box::new(stream)))
    }

    /// Takes an item back, so that whoever wants the next piece of it reads on.
    pub(crate) fn put_back(&self, place: Place, item: Item) {
        if let Item::Stream(stream) = item {
            let mut streams = self.streams.lock();
            streams.push_back((place, stream));
            if streams.len() > OPEN_STREAMS {
                streams.pop_front();
            }
        }
    }

    /// A slice that lies in its file.
    pub(crate) fn slice(&self, fqn: &str, place: Place) -> Result<Slice, Error> {
        let file = self.file(place.file)?;
        if place.offset + place.length > file.len() {
            return Err(self.bad_slice(fqn, place, SliceError::Short(file.len())));
        }
        let (offset, length, read) = (place.offset, place.length, AtomicU64::new(0));
        let batch = self.fetched.lock();
        let fetched = batch.iter().filter(|range| range.file == place.file).cloned().collect();
        Ok(Slice { file, fetched, offset, length, read })
    }

    pub(crate) fn bad_slice(&self, fqn: &str, place: Place, source: SliceError) -> Error {
        Error::Slice {
            path: self.dir.path_of(&self.index.files[place.file as usize]),
            start: place.offset,
            end: place.offset + place.length,
            fqn: fqn.to_owned(),
            source,
        }
    }

    pub(crate) fn bad_cover(&self, fqn: &str, detail: String) -> Error {
        Error::Cover { path: self.dir.path(), fqn: fqn.to_owned(), detail }
    }

    /// Requests that are worth making at the same time.
    pub(crate) fn threads(&self) -> usize {
        self.dir.storage().parallelism()
    }

    pub(crate) fn is_remote(&self) -> bool {
        is_url(&self.dir.path())
    }

    /// An open data file.
    pub(crate) fn file(&self, number: u32) -> Result<Arc<dyn Object>, Error> {
        let open = || check::open(&self.dir, &self.index.files[number as usize]);
        let Some(cell) = self.files.get(number as usize) else { return open() };
        match &mut *cell.lock() {
            Some(file) => Ok(Arc::clone(file)),
            closed => Ok(Arc::clone(closed.insert(open()?))),
        }
    }

    fn no_key(&self, kind: &'static str, fqn: &str) -> Error {
        Error::NoKey { path: self.dir.path(), kind, fqn: fqn.to_owned() }
    }
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checkpoint").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn info<'a>(fqn: &'a str, entry: &'a TensorEntry) -> TensorInfo<'a> {
    TensorInfo { fqn, dtype: entry.dtype, shape: &entry.shape }
}
