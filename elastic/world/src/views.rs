//! Simulates each node's access to the checkpoint folder: whether it works, and its latency.
//!
//! A storage task does all its I/O after one request's latency, and its result is delayed by that
//! of the remaining requests. So other nodes see its writes earlier than on a real bucket.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::{queue::Micros, world::World};

/// What a node finds under `checkpoint.folder`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// The job's folder.
    #[default]
    Works,
    /// Every request fails, as with a lost mount or expired credentials.
    Failing,
    /// The job's folder, but every write fails.
    ReadOnly,
    /// A folder on its own disk, which is empty at first.
    OtherFolder,
}

/// The time that a request takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// The latency of most requests.
    pub typical: Micros,
    /// One request in fifty takes up to this much longer.
    pub tail: Micros,
}

/// One node's access to the folder, shared by all its processes.
#[derive(Default)]
pub(crate) struct View {
    access: Mutex<Access>,
    /// Counts the requests that a real bucket would get. Concurrent requests count as one.
    requests: AtomicU64,
}

impl View {
    pub(crate) fn access(&self) -> Access {
        *self.access.lock()
    }

    pub(crate) fn count(&self, requests: u64) {
        self.requests.fetch_add(requests, Ordering::Relaxed);
    }

    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

/// The checkpoint folder as each node finds it.
impl World {
    /// Keeps the checkpoints in a bucket. Call it before the first [`World::step`].
    pub fn use_bucket(&mut self) {
        self.memory.make_bucket();
        self.create_job();
    }

    /// Changes what a node finds under `checkpoint.folder`.
    pub fn set_access(&mut self, node: usize, access: Access) {
        let view = self.nodes[node].storage.view();
        *view.access.lock() = access;
    }

    /// See [`Self::set_access`].
    #[must_use]
    pub fn access(&self, node: usize) -> Access {
        self.nodes[node].storage.view().access()
    }

    /// Whether a node can write to the job's folder now.
    #[must_use]
    pub fn can_write(&self, node: usize) -> bool {
        self.access(node) == Access::Works && self.now >= self.full_until
    }

    /// Sets the latency of one node's requests, or with `None`, the default for all nodes.
    pub fn set_latency(&mut self, node: Option<usize>, latency: Latency) {
        match node {
            Some(node) => self.nodes[node].latency = Some(latency),
            None => self.latency = latency,
        }
    }
}

impl World {
    /// Draws the total latency of a node's sequential `requests`.
    pub(crate) fn request_time(&mut self, node: usize, requests: u64) -> Micros {
        let Latency { typical, tail } = self.nodes[node].latency.unwrap_or(self.latency);
        let mut time = typical * requests;
        if tail > 0 {
            for _ in 0..requests {
                if self.storage_random.percent(2) {
                    time += self.storage_random.range(0, tail);
                }
            }
        }
        time
    }
}
