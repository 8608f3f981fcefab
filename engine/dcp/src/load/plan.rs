//! What a target needs of which shards, and how its memory is shared out.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::{
    check_fits, convert,
    copy::{Job, Source},
    session::Session,
};
use crate::{
    checkpoint::Checkpoint,
    dtype::Dtype,
    error::Error,
    index::{Chunk, TensorEntry},
    item::Item,
    region::{Layout, Region, reach, strides},
};

/// Bytes of a band: several for each core, and long reads.
const BAND: u64 = 4 << 20;

/// A target whose request was checked.
pub(super) struct Plan<'a> {
    pub(super) region: Region,
    entry: &'a TensorEntry,
    /// The type in memory.
    pub(super) dtype: Dtype,
    /// Distances in memory, in elements.
    strides: Vec<u64>,
    pub(super) parts: Vec<Part<'a>>,
}

/// A shard that holds elements of a target.
pub(super) struct Part<'a> {
    pub(super) fqn: &'a str,
    pub(super) chunk: &'a Chunk,
    pub(super) dtype: Dtype,
    reading: Arc<Reading>,
}

/// What is known of a shard that is being read.
#[derive(Default)]
pub(super) struct Reading {
    source: OnceLock<Source>,
    /// Position, bytes and CRC-32 of what was read, by whichever thread.
    pieces: Mutex<Vec<(u64, u64, u32)>>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        checkpoint: &'a Checkpoint,
        session: Option<&Session<'_>>,
        fqn: &'a str,
        region: Region,
        strides: Option<Vec<u64>>,
        dtype: Option<Dtype>,
        memory: usize,
    ) -> Result<Self, Error> {
        let entry = checkpoint.entry(fqn)?;
        let request = |detail| Error::Request { fqn: fqn.to_owned(), detail };
        check_fits(fqn, &region, &entry.shape)?;
        let dtype = dtype.unwrap_or(entry.dtype);
        if !convert::is_possible(entry.dtype, dtype) {
            return Err(request(format!("{} cannot be converted to {dtype}", entry.dtype)));
        }
        let strides = fit(&region, strides, dtype, memory as u64).map_err(request)?;
        entry.check_cover(&region).map_err(|detail| checkpoint.bad_cover(fqn, detail))?;
        let part = |chunk: &'a Chunk| {
            chunk.region.intersect(&region)?;
            let begun = session.and_then(|it| it.reading(fqn, chunk, chunk.bytes(entry.dtype)));
            Some(Part { fqn, chunk, dtype: entry.dtype, reading: begun.unwrap_or_default() })
        };
        let parts = entry.chunks.iter().filter_map(part).collect();
        Ok(Self { region, entry, dtype, strides, parts })
    }

    /// Bytes that the target needs, as they are saved.
    pub(super) fn bytes(&self) -> u64 {
        self.region.elements() * self.entry.dtype.size() as u64
    }

    /// The layout of a part of the memory that begins with the first element of
    /// `band`.
    pub(super) fn layout(&self, band: &Region) -> Layout {
        Layout::strided(band, 0, self.strides.clone())
    }

    /// Cuts the memory into bands. The sources are located.
    pub(super) fn bands<'p>(&'p self, memory: &'p mut [u8]) -> Vec<Job<'p>> {
        let mut jobs = Vec::new();
        if self.region.is_empty() {
            return jobs;
        }
        let Some((dim, rows)) = self.rows() else {
            jobs.extend(Job::new(self, self.region.clone(), memory));
            return jobs;
        };
        let row = self.strides[dim] as usize * self.dtype.size();
        let (mut rest, mut band) = (memory, self.region.clone());
        let end = self.region.offsets[dim] + self.region.sizes[dim];
        while band.offsets[dim] < end {
            band.sizes[dim] = rows.min(end - band.offsets[dim]);
            let bytes = (row * band.sizes[dim] as usize).min(rest.len());
            let (mine, others) = rest.split_at_mut(bytes);
            jobs.extend(Job::new(self, band.clone(), mine));
            rest = others;
            band.offsets[dim] += band.sizes[dim];
        }
        jobs
    }

    /// The dimension along which the memory can be cut, and the indices of a
    /// band; `None` when the memory is in another order, or when a shard must be
    /// rearranged, or decoded, which happens in one go.
    fn rows(&self) -> Option<(usize, u64)> {
        let dim = self.region.sizes.iter().position(|&size| size > 1)?;
        let outermost = self.strides[dim + 1..]
            .iter()
            .zip(&self.region.sizes[dim + 1..])
            .all(|(&stride, &size)| size == 1 || stride <= self.strides[dim]);
        let simple = |part: &Part<'_>| part.source().is_some_and(Source::is_simple);
        let row = self.strides[dim] * self.dtype.size() as u64;
        (outermost && self.parts.iter().all(simple)).then(|| (dim, (BAND / row).max(1)))
    }
}

/// The distances of a region's elements in memory; what is wrong with them
/// otherwise.
fn fit(
    region: &Region,
    wanted: Option<Vec<u64>>,
    dtype: Dtype,
    memory: u64,
) -> Result<Vec<u64>, String> {
    let Some(wanted) = wanted else {
        let expected = region.elements().saturating_mul(dtype.size() as u64);
        if memory != expected {
            return Err(format!("{region} has {expected} bytes, the buffer {memory}"));
        }
        return Ok(strides(&region.sizes));
    };
    let dims = region.sizes.len();
    if wanted.len() != dims {
        return Err(format!("{} strides were given for {dims} dimensions", wanted.len()));
    }
    if region.is_empty() {
        return Ok(wanted);
    }
    let Some(end) = reach(&region.sizes, &wanted) else {
        return Err(format!("with the strides {wanted:?}, elements of {region} share memory"));
    };
    let bytes = end.saturating_mul(dtype.size() as u64);
    if bytes > memory {
        return Err(format!(
            "{region} with the strides {wanted:?} needs {bytes} bytes, the buffer has {memory}"
        ));
    }
    Ok(wanted)
}

impl Part<'_> {
    /// The bytes of the shard.
    pub(super) fn open(&self, checkpoint: &Checkpoint) -> Result<Item, Error> {
        checkpoint.item(self.fqn, self.chunk.place, self.chunk.bytes(self.dtype))
    }

    /// Finds the elements in these, once.
    pub(super) fn locate(&self, checkpoint: &Checkpoint, item: &Item) -> Result<&Source, Error> {
        // Other threads wait for the result, and make no requests of their own.
        let _alone = self.reading.pieces.lock();
        if let Some(source) = self.source() {
            return Ok(source);
        }
        let place = self.chunk.place;
        let source = Source::locate(item, place.form, self.dtype, &self.chunk.region)
            .map_err(|source| checkpoint.bad_slice(self.fqn, place, source))?;
        Ok(self.reading.source.get_or_init(|| source))
    }

    /// What was located.
    pub(super) fn source(&self) -> Option<&Source> {
        self.reading.source()
    }

    /// Notes what was read.
    pub(super) fn note(&self, at: u64, bytes: u64, crc: u32) {
        self.reading.pieces.lock().push((at, bytes, crc));
    }

    /// Compares the CRC-32 if the pieces that were read cover the shard, and says whether they do.
    pub(super) fn check(&self, checkpoint: &Checkpoint) -> Result<bool, Error> {
        let Some(source) = self.source() else { return Ok(false) };
        let mut pieces = self.reading.pieces.lock();
        pieces.sort();
        let (mut crc, mut end) = (crc32fast::Hasher::new(), 0);
        if pieces.iter().map(|piece| piece.1).sum::<u64>() >= source.bytes() {
            for &(at, bytes, piece) in pieces.iter() {
                if at == end {
                    crc.combine(&crc32fast::Hasher::new_with_initial_len(piece, bytes));
                    end += bytes;
                }
            }
        }
        if end != source.bytes() {
            return Ok(false);
        }
        let checked = source.check(crc.finalize()).map(|()| true);
        checked.map_err(|source| checkpoint.bad_slice(self.fqn, self.chunk.place, source))
    }
}

impl Reading {
    pub(super) fn source(&self) -> Option<&Source> {
        self.source.get()
    }
}
