//! Merges the many small reads of a load into few requests to a bucket.
//!
//! Prefetched ranges are kept in the [`Checkpoint`]. A read still parses and verifies them, and
//! goes to the bucket for any bytes that were not fetched.

use std::{collections::HashSet, sync::Arc};

use crate::{
    checkpoint::Checkpoint,
    error::Error,
    index::Form,
    item::EDGE,
    region::{Layout, Region},
    threads::look_up,
};

pub(super) const MAX_BATCH_BYTES: u64 = 128 << 20;
const MAX_BATCH_READS: usize = 1024;
/// The most bytes of a request. A longer read makes its own requests.
const MAX_SPAN: u64 = 16 << 20;
/// The longest gap that is read to save a request. A rank's part of a layer of Llama 70B, with both
/// moments, has 2.5 MB at 4,096 ranks.
const MAX_GAP: u64 = 3 << 20;

/// The number of a data file, and the start and end of a range in it.
type Span = (u32, u64, u64);

/// A range of a data file, in memory.
pub(crate) struct Fetched {
    pub(crate) file: u32,
    pub(crate) start: u64,
    pub(crate) bytes: Vec<u8>,
}

/// Fetches the bytes for a list of reads in batches. It does nothing for a local checkpoint.
#[derive(Debug)]
pub struct Prefetch<'a> {
    checkpoint: &'a Checkpoint,
    reads: Vec<Vec<Span>>,
    /// The first read after the current batch.
    end: usize,
}

impl<'a> Prefetch<'a> {
    /// Plans the reads of these regions. They merge best in the order in which they were saved.
    pub fn new(checkpoint: &'a Checkpoint, reads: impl Iterator<Item = (&'a str, Region)>) -> Self {
        let mut located = HashSet::new();
        let spans = |(fqn, region): (&str, Region)| {
            let mut spans = Vec::new();
            let Ok(entry) = checkpoint.entry(fqn) else { return spans };
            let size = entry.dtype.size() as u64;
            for chunk in entry.chunks.iter().filter(|chunk| chunk.place.form != Form::Zstd) {
                let Some(part) = chunk.region.intersect(&region) else { continue };
                let place = chunk.place;
                let at = |byte: u64| place.offset + byte.min(place.length);
                let mut add = |start, end| spans.push((place.file, at(start), at(end)));
                // The elements follow a header of unknown length, at most `EDGE` bytes.
                let elements = Layout::packed(&chunk.region).span(&part);
                add(elements.start * size, elements.end * size + EDGE);
                // A shard's first read also parses both ends of its zip archive.
                if place.form == Form::Archive && located.insert((place.file, place.offset)) {
                    add(0, EDGE);
                    add(place.length.saturating_sub(EDGE), place.length);
                }
            }
            spans.retain(|(_, start, end)| end - start <= MAX_SPAN && checkpoint.is_remote());
            spans
        };
        Self { checkpoint, reads: reads.map(spans).collect(), end: 0 }
    }

    /// Fetches a batch that starts at the read of index `read`, unless the current batch has it.
    /// Returns the index of the first read after the batch.
    pub fn advance_to(&mut self, read: usize) -> Result<usize, Error> {
        if read < self.end {
            return Ok(self.end);
        }
        let mut count = MAX_BATCH_READS.min(self.reads.len() - read);
        let spans = loop {
            let spans = merge(self.reads[read..][..count].concat());
            match spans.iter().map(|(_, start, end)| end - start).sum::<u64>() {
                ..=MAX_BATCH_BYTES => break spans,
                bytes => count = (count as u64 * MAX_BATCH_BYTES / bytes) as usize,
            }
        };
        self.set_batch(Vec::new()); // Free the old batch first. `look_up` fetches concurrently.
        self.set_batch(look_up(self.checkpoint.dir(), spans, |span| self.fetch(span))?);
        self.end = read + count.max(1);
        Ok(self.end)
    }

    fn fetch(&self, (file, start, end): Span) -> Result<Arc<Fetched>, Error> {
        let object = self.checkpoint.file(file)?;
        let path = self.checkpoint.dir().path_of(&self.checkpoint.index.files[file as usize]);
        let failed = |source| Error::Io { action: "read", path, source };
        // A truncated file is reported by the read that needs the missing bytes.
        let start = start.min(object.len());
        let mut bytes = vec![0; (end.min(object.len()) - start) as usize];
        object.read_at(start, &mut bytes).map_err(failed)?;
        Ok(Arc::new(Fetched { file, start, bytes }))
    }

    fn set_batch(&self, batch: Vec<Arc<Fetched>>) {
        *self.checkpoint.fetched.lock() = batch;
    }
}

impl Drop for Prefetch<'_> {
    fn drop(&mut self) {
        self.set_batch(Vec::new());
    }
}

/// Merges nearby spans. Each input span lies entirely within one merged span.
fn merge(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort_unstable();
    spans.dedup_by(|&mut (file, start, end), (last_file, last_start, last_end)| {
        let joins =
            file == *last_file && start <= *last_end + MAX_GAP && end - *last_start <= MAX_SPAN;
        if joins {
            *last_end = end.max(*last_end);
        }
        joins
    });
    spans
}
