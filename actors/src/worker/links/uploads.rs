//! Keeps a probe from measuring a link that the job's own checkpoint upload is using.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// A guard that counts as one running upload of this rank until it is dropped.
pub(in crate::worker) struct Upload {
    _count: Arc<()>,
}

#[derive(Default)]
pub(super) struct Uploads {
    count: Arc<()>,
    due_since: Option<Instant>,
}

impl Uploads {
    pub(super) fn begin(&self) -> Upload {
        Upload { _count: Arc::clone(&self.count) }
    }

    pub(super) fn is_active(&self) -> bool {
        Arc::strong_count(&self.count) > 1
    }

    /// Whether a probe that is due should wait. After `limit` it does not: a job that always
    /// uploads has only the rest of the bandwidth for training.
    pub(super) fn postpones(&mut self, now: Instant, limit: Duration) -> bool {
        let due_since = *self.due_since.get_or_insert(now);
        self.is_active() && now - due_since < limit
    }

    /// Call it after a probe, and when none is due any more.
    pub(super) fn end_wait(&mut self) {
        self.due_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_waits_for_an_upload_but_not_forever() {
        let mut uploads = Uploads::default();
        let start = Instant::now();
        let limit = Duration::from_secs(600);
        let first = uploads.begin();
        assert!(uploads.postpones(start, limit));
        drop(first);
        assert!(!uploads.postpones(start + limit / 3, limit));

        let _second = uploads.begin();
        assert!(uploads.postpones(start + limit / 2, limit));
        assert!(!uploads.postpones(start + limit, limit));
        uploads.end_wait();
        assert!(uploads.postpones(start + limit * 2, limit));
    }
}
