//! Each node's own view of the checkpoint folder: whether it works, and how long a request takes.
//!
//! A task runs at once after its first request's latency, and its result arrives after that of all
//! others. So other nodes see its writes earlier than they would on a real bucket.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicU64, Ordering},
};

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
    /// Of most requests.
    pub typical: Micros,
    /// One request in fifty takes up to this much longer.
    pub tail: Micros,
}

/// Shared by all processes of a node.
#[derive(Default)]
pub(crate) struct View {
    access: Mutex<Access>,
    /// Requests that a bucket would have got, except those that overlap with another.
    requests: AtomicU64,
}

impl View {
    pub(crate) fn access(&self) -> Access {
        *self.access.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self, requests: u64) {
        self.requests.fetch_add(requests, Ordering::Relaxed);
    }

    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

/// The checkpoint folder as each node finds it.
pub trait StorageViews {
    /// Keeps the checkpoints in a bucket. Call it before the first [`World::step`].
    fn use_bucket(&mut self);

    /// Changes what a node finds under `checkpoint.folder`.
    fn set_access(&mut self, node: usize, access: Access);

    /// See [`Self::set_access`].
    #[must_use]
    fn access(&self, node: usize) -> Access;

    /// Whether a node can write to the job's folder now.
    #[must_use]
    fn can_write(&self, node: usize) -> bool;

    /// Sets the latency of one node's requests, or that of all other nodes.
    fn set_latency(&mut self, node: Option<usize>, latency: Latency);
}

impl StorageViews for World {
    fn use_bucket(&mut self) {
        self.memory.make_bucket();
        self.create_job();
    }

    fn set_access(&mut self, node: usize, access: Access) {
        let view = self.nodes[node].storage.view();
        *view.access.lock().unwrap_or_else(PoisonError::into_inner) = access;
    }

    fn access(&self, node: usize) -> Access {
        self.nodes[node].storage.view().access()
    }

    fn can_write(&self, node: usize) -> bool {
        self.access(node) == Access::Works && self.now >= self.full_until
    }

    fn set_latency(&mut self, node: Option<usize>, latency: Latency) {
        match node {
            Some(node) => self.nodes[node].latency = Some(latency),
            None => self.latency = latency,
        }
    }
}

impl World {
    /// The time for so many requests in a row.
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
