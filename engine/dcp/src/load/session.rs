//! State shared by many partial loads from one checkpoint. A shard ([`Chunk`]) that is read in
//! pieces is located once, and its CRC-32 is combined from the pieces' CRCs without a second read.
//! To *locate* a shard is to parse the archive around it, which tells where its elements are.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    Target,
    plan::{Part, Reading},
};
use crate::{
    checkpoint::Checkpoint,
    error::Error,
    index::{Chunk, Form, Place},
    region::Region,
    threads::in_parallel,
};

/// Concurrent requests to a bucket within one load, whose region may span many small shards.
const REQUESTS: usize = 4;

pub(crate) struct Session<'a> {
    checkpoint: &'a Checkpoint,
    concurrent_loads: usize,
    shards: Mutex<Shards>,
}

/// Each shard's verification state, keyed by the memory address of its [`Chunk`] in the index.
#[derive(Default)]
struct Shards {
    partial: HashMap<usize, PartlyRead>,
    checked: HashSet<usize>,
}

struct PartlyRead {
    fqn: String,
    place: Place,
    bytes: u64,
    reading: Arc<Reading>,
}

impl<'a> Session<'a> {
    pub(crate) fn new(checkpoint: &'a Checkpoint) -> Self {
        let mut chunks = checkpoint.index.tensors.values().flat_map(|entry| &entry.chunks);
        // A compressed shard can only be read front to back.
        let is_serial = chunks.any(|chunk| chunk.place.form == Form::Zstd);
        let concurrent_loads = if is_serial { 1 } else { checkpoint.threads() };
        Self { checkpoint, concurrent_loads, shards: Mutex::default() }
    }

    /// How many loads the caller should run concurrently.
    pub(crate) fn threads(&self) -> usize {
        self.concurrent_loads
    }

    /// As [`Checkpoint::read`].
    pub(crate) fn read(&self, fqn: &str, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let threads_per_load = match self.concurrent_loads {
            1 => self.checkpoint.threads(),
            _ if self.checkpoint.is_remote() => REQUESTS,
            _ => 1,
        };
        let targets = vec![Target::new(fqn, region.clone(), into)];
        self.checkpoint.load_in(Some(self), threads_per_load, targets).map(drop)
    }

    /// Returns a shard's location and CRCs so far. `None` if it is verified, or raw and has no CRC.
    pub(super) fn reading(&self, fqn: &str, chunk: &Chunk, bytes: u64) -> Option<Arc<Reading>> {
        let mut shards = self.shards.lock();
        if chunk.place.form == Form::Raw || shards.checked.contains(&key(chunk)) {
            return None;
        }
        let begin =
            || PartlyRead { fqn: fqn.into(), place: chunk.place, bytes, reading: Arc::default() };
        Some(Arc::clone(&shards.partial.entry(key(chunk)).or_insert_with(begin).reading))
    }

    /// Marks a shard as verified.
    pub(super) fn close(&self, part: &Part<'_>) {
        let mut shards = self.shards.lock();
        shards.partial.remove(&key(part.chunk));
        shards.checked.insert(key(part.chunk));
    }

    /// Verifies the partly read shards by reading them in full. Skips those never located.
    pub(crate) fn check_rest(&self) -> Result<(), Error> {
        let checkpoint = self.checkpoint;
        let partial = std::mem::take(&mut self.shards.lock().partial);
        in_parallel(checkpoint.threads(), partial.into_values().collect(), |shard| {
            let PartlyRead { fqn, place, bytes, reading } = shard;
            let Some(source) = reading.source() else { return Ok(()) };
            let item = checkpoint.item(&fqn, place, bytes)?;
            source.read_through(&item).map_err(|why| checkpoint.bad_slice(&fqn, place, why))
        })
    }
}

fn key(chunk: &Chunk) -> usize {
    std::ptr::from_ref(chunk).addr()
}
