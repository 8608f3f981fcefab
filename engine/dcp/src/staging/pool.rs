//! Memory that is taken once: the first save is as fast as the others, and no
//! save can fail for want of memory.

use std::sync::Arc;

use memmap2::{MmapMut, MmapOptions};
use parking_lot::{Condvar, Mutex};

use super::{Error, Policy, Snapshot};

/// A few buffers of one size. One that is taken belongs to its [`Snapshot`], and is free
/// again when that is dropped. Clones share them; the memory goes with the last clone and
/// the last snapshot.
#[derive(Clone)]
pub struct Buffers(Arc<Pool>);

impl Buffers {
    /// Takes the memory of `count` buffers of `bytes`, and with `lock` keeps it from
    /// the swap.
    ///
    /// # Errors
    /// When memory cannot be had or locked.
    pub fn new(count: usize, bytes: usize, lock: bool) -> Result<Self, Error> {
        Ok(Self(Arc::new(Pool::new(count, bytes, lock)?)))
    }

    /// Like [`Self::new`], and calls `pin` on each buffer, for example to register it with a GPU.
    /// What `pin` returns is dropped before the memory is unmapped.
    ///
    /// # Errors
    /// When memory cannot be allocated or pinned.
    pub fn pinned<Guard: Send + 'static>(
        count: usize,
        bytes: usize,
        mut pin: impl FnMut(&mut [u8]) -> std::io::Result<Guard>,
    ) -> Result<Self, Error> {
        let mut pool = Pool::new(count, bytes, false)?;
        let guards: Result<Vec<_>, _> =
            pool.free.lock().iter_mut().map(|buffer| pin(buffer)).collect();
        let guards = guards.map_err(|source| Error::Memory { bytes, source })?;
        pool._pins = Some(Mutex::new(Box::new(guards)));
        Ok(Self(Arc::new(pool)))
    }

    /// Bytes of a buffer.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// A buffer to copy the state into; `None` when none is free and `policy` does not
    /// say to wait.
    #[must_use]
    pub fn begin(&self, policy: Policy) -> Option<Snapshot> {
        let buffer = self.0.take(policy == Policy::Wait)?;
        Some(Snapshot::new(buffer, Arc::clone(&self.0)))
    }

    /// Waits until all are free.
    pub(super) fn wait_all(&self) {
        self.0.returned.wait_while(&mut self.0.free.lock(), |free| free.len() < self.0.count);
    }
}

/// The buffers, some of which are taken.
pub(super) struct Pool {
    // Declared first, so that it is dropped before the buffers.
    _pins: Option<Mutex<Box<dyn Send>>>,
    free: Mutex<Vec<MmapMut>>,
    returned: Condvar,
    count: usize,
    bytes: usize,
}

impl Pool {
    fn new(count: usize, bytes: usize, lock: bool) -> Result<Self, Error> {
        let buffer = || {
            let buffer = MmapOptions::new()
                .len(bytes.max(1))
                // With its pages: a copy into fresh memory takes four times as long.
                .populate()
                .map_anon()
                .map_err(|source| Error::Memory { bytes, source })?;
            if lock {
                buffer.lock().map_err(|source| Error::Lock { bytes, source })?;
            }
            Ok(buffer)
        };
        let free = std::iter::repeat_with(buffer).take(count).collect::<Result<_, _>>()?;
        Ok(Self { _pins: None, free: Mutex::new(free), returned: Condvar::new(), count, bytes })
    }

    /// A free buffer, when there is one or `wait` says to wait for it.
    fn take(&self, wait: bool) -> Option<MmapMut> {
        let mut free = self.free.lock();
        if wait {
            self.returned.wait_while(&mut free, |free| free.is_empty());
        }
        free.pop()
    }

    pub(super) fn put(&self, buffer: MmapMut) {
        self.free.lock().push(buffer);
        self.returned.notify_all();
    }
}
