//! How long the bytes of a request to an object store may stand still.
//!
//! A store answers a few requests very late or never, but answers their retries at once. So the
//! first limit is short. Each retry gets twice the time, so a slow store is not taken for a broken one.

use std::time::Duration;

use object_store::PutPayload;

/// For a request that transfers next to nothing.
pub(super) const SHORT: Limit = Limit::new(2, 10);
/// For a page of a listing.
pub(super) const LISTING: Limit = Limit::new(5, 120);
/// For the completion of an upload, whose time depends on the number of parts.
pub(super) const COMPLETION: Limit = Limit::new(30, 120);

/// A store answers a request of up to this many bytes as soon as an empty one.
const SMALL: usize = 1 << 20;

/// The time limits of one kind of request.
pub(super) struct Limit {
    /// The first attempt is cancelled after this silence.
    pub(super) first: Duration,
    /// An attempt that is silent for this long has failed.
    pub(super) longest: Duration,
    /// What an upload sends.
    pub(super) payload: Option<PutPayload>,
}

impl Limit {
    const fn new(first: u64, longest: u64) -> Self {
        let (first, longest) = (Duration::from_secs(first), Duration::from_secs(longest));
        Self { first, longest, payload: None }
    }

    pub(super) fn of_download(bytes: usize) -> Self {
        if bytes <= SMALL { SHORT } else { Self::new(5, 40) }
    }

    pub(super) fn of_upload(payload: &PutPayload) -> Self {
        let limit = if payload.content_length() <= SMALL { SHORT } else { Self::new(5, 120) };
        Self { payload: Some(payload.clone()), ..limit }
    }
}
