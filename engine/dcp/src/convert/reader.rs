//! Reads a state dict ([`Source`]) ahead on several threads, in *pieces*: regions of its tensors.

use std::ops::Range;
use std::sync::Arc;

use super::{Error, Source, Tensor};
use crate::checkpoint::Checkpoint;
use crate::load::{prefetch::Prefetch, session::Session};
use crate::region::Region;
use crate::threads::in_order;

/// [`Source::read`] as a function.
pub type ReadFn<'a> = dyn Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error> + Sync + 'a;

/// A borrowed [`ReadFn`] that need not be `Sync`.
pub(super) type Read<'a> = &'a dyn Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error>;

/// A thread-safe read function for the tensors of a [`Source`].
pub struct Reader<'a> {
    read: Box<ReadFn<'a>>,
    threads: usize,
    /// One for each underlying checkpoint. It tracks the CRCs of shards that are read in pieces.
    sessions: Vec<Arc<Session<'a>>>,
    /// Set if the tensors are this checkpoint's own, unchanged.
    checkpoint: Option<&'a Checkpoint>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        threads: usize,
        read: impl Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error> + Sync + 'a,
    ) -> Self {
        Self { read: Box::new(read), threads, sessions: Vec::new(), checkpoint: None }
    }

    pub(super) fn of(checkpoint: &'a Checkpoint) -> Self {
        let session = Arc::new(Session::new(checkpoint));
        let threads = session.threads();
        let sessions = vec![Arc::clone(&session)];
        let reader = Self::new(threads, move |tensor, region, into| {
            Ok(session.read(&tensor.fqn, region, into)?)
        });
        Self { sessions, checkpoint: Some(checkpoint), ..reader }
    }

    /// Wraps this reader for a derived source. `read` receives the inner read function first.
    #[must_use]
    pub fn map(
        self,
        read: impl Fn(&ReadFn<'_>, &Tensor, &Region, &mut [u8]) -> Result<(), Error> + Sync + 'a,
    ) -> Self {
        let Self { read: inner, threads, sessions, .. } = self;
        let reader =
            Self::new(threads, move |tensor, region, into| read(&*inner, tensor, region, into));
        Self { sessions, ..reader }
    }

    /// [`map`](Self::map) for a source that is computed from several.
    pub(super) fn join(
        readers: Vec<Self>,
        read: impl Fn(&[Read<'_>], &Tensor, &Region, &mut [u8]) -> Result<(), Error> + Sync + 'a,
    ) -> Self {
        let threads = readers.iter().map(|reader| reader.threads).min().unwrap_or(1);
        let sessions = readers.iter().flat_map(|reader| reader.sessions.clone()).collect();
        let inner: Vec<_> = readers.into_iter().map(|reader| reader.read).collect();
        let reader = Self::new(threads, move |tensor, region, into| {
            let reads: Vec<_> = inner.iter().map(|inner| inner as Read<'_>).collect();
            read(&reads, tensor, region, into)
        });
        Self { sessions, ..reader }
    }
}

/// Yields the bytes of each piece, in order.
pub type Stream<'a> = &'a mut dyn Iterator<Item = Result<Vec<u8>, Error>>;

/// Gives `consume` the elements of `pieces` in order, and meanwhile reads the next ones: at most
/// [`Storage::parallelism`](crate::Storage::parallelism) of them, so small pieces bound the
/// memory. A shard that the pieces cover is checked against its CRC-32.
pub fn read_ahead<'t, R>(
    source: &dyn Source,
    pieces: impl Iterator<Item = (&'t Tensor, Region)>,
    consume: impl FnOnce(Stream<'_>) -> R,
) -> R {
    stream(source, source.reader().as_ref(), pieces, consume)
}

/// Like [`read_ahead`], but a [`Prefetch`] merges the requests for a checkpoint in a bucket.
/// `consume` gets the number of each piece and its elements, or an error, which it returns.
pub fn read_merged<E>(
    source: &dyn Source,
    pieces: &[(&Tensor, Region)],
    mut consume: impl FnMut(usize, Result<Vec<u8>, Error>) -> Result<(), E>,
) -> Result<(), E> {
    let reader = source.reader();
    let reads = pieces.iter().map(|(tensor, region)| (tensor.fqn.as_str(), region.clone()));
    let mut prefetch = reader.as_ref().and_then(|it| Some(Prefetch::new(it.checkpoint?, reads)));
    let mut start = 0;
    while start < pieces.len() {
        let end = match prefetch.as_mut().map_or(Ok(pieces.len()), |it| it.advance_to(start)) {
            Ok(end) => end,
            Err(error) => return consume(start, Err(error.into())),
        };
        stream(source, reader.as_ref(), pieces[start..end].iter().cloned(), |batch| {
            (start..).zip(batch).try_for_each(|(number, bytes)| consume(number, bytes))
        })?;
        start = end;
    }
    Ok(())
}

/// Like [`read_ahead`], but afterwards also verifies the shards that were only partly read.
pub(super) fn read_checked<'t, T>(
    source: &dyn Source,
    pieces: impl Iterator<Item = (&'t Tensor, Region)>,
    consume: impl FnOnce(Stream<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let reader = source.reader();
    let value = stream(source, reader.as_ref(), pieces, consume)?;
    reader.iter().flat_map(|reader| &reader.sessions).try_for_each(|it| it.check_rest())?;
    Ok(value)
}

fn stream<'t, R>(
    source: &dyn Source,
    reader: Option<&Reader<'_>>,
    pieces: impl Iterator<Item = (&'t Tensor, Region)>,
    consume: impl FnOnce(Stream<'_>) -> R,
) -> R {
    let Some(Reader { read, threads, .. }) = reader else {
        let read = plain(source);
        return consume(&mut pieces.map(|(tensor, region)| read_bytes(&read, tensor, &region)));
    };
    in_order(*threads, pieces, |(tensor, region)| read_bytes(read, tensor, &region), consume)
}

/// Wraps [`Source::read`] in a closure.
pub(super) fn plain(
    source: &dyn Source,
) -> impl Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error> {
    |tensor, region, into| source.read(tensor, region, into)
}

pub(super) fn read_bytes(
    read: Read<'_>,
    tensor: &Tensor,
    region: &Region,
) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; region.elements() as usize * tensor.dtype.size()];
    read(tensor, region, &mut bytes)?;
    Ok(bytes)
}

/// Reads a nonempty region of a tensor that consists of `parts`, each some rows of a stored tensor.
pub(super) fn read_stacked<'t>(
    read: Read<'_>,
    parts: impl Iterator<Item = (&'t Tensor, Range<u64>)>,
    region: &Region,
    into: &mut [u8],
) -> Result<(), Error> {
    let (first, count) = (region.offsets[0], region.sizes[0]);
    let (row_bytes, mut start) = (into.len() / count as usize, 0);
    for (stored, rows) in parts {
        let end = start + rows.end - rows.start;
        // This part supplies the rows `start..end`, of which the region wants `from..to`.
        let (from, to) = (first.max(start), (first + count).min(end));
        if from < to {
            let mut part = region.clone();
            (part.offsets[0], part.sizes[0]) = (rows.start + from - start, to - from);
            let [from, to] = [from, to].map(|row| (row - first) as usize * row_bytes);
            read(stored, &part, &mut into[from..to])?;
        }
        start = end;
    }
    Ok(())
}
