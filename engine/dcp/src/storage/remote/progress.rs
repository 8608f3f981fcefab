//! Tells whether the bytes of a request to a bucket still move.
//!
//! `object_store` exposes neither the progress of a request nor its socket. A download counts what
//! it receives. An upload moves while the HTTP client takes further chunks of its payload, or while
//! the kernel's send queues change: they hold megabytes, which take minutes on a slow link.

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::client::{HttpError, HttpRequest, HttpResponse};
use object_store::{Error, GetResult, PutPayload, PutPayloadMut};

use super::limit::Limit;
use super::timer::{Counters, TICK, Tick, Timer};
use crate::storage::{bytes_transferred, count_transfer, count_write, stall};

/// The HTTP client sends the chunks that it has taken even after the request is dropped.
const CHUNK: usize = 64 << 10;
/// A shorter send queue holds only the headers of a request.
const HEADERS: u64 = 4096;
/// The signs of life that count for one response. S3 sends one about every ten seconds.
const MAX_KEEP_ALIVES: u64 = 360;

/// Changes while a transfer that outlasts a tick moves, so other requests may wait for the link.
static LINK: AtomicU64 = AtomicU64::new(0);

tokio::task_local! {
    static ATTEMPT: Arc<Attempt>;
}

#[derive(Default)]
struct Attempt {
    received: AtomicU64,
    port: AtomicU16,
}

/// Runs an attempt, or drops it and returns for how long its bytes have stood still. Also returns
/// for how long they have moved. `cancelled` earlier attempts have timed out.
///
/// While nothing moves, `note` is told for how long, starting with what the request has `waited`.
pub(super) async fn watch<T>(
    limit: &Limit,
    cancelled: u32,
    (waited, note): (Duration, impl Fn(Duration)),
    request: impl Future<Output = Result<T, Error>>,
) -> (Result<Result<T, Error>, Duration>, Duration) {
    let attempt = Arc::<Attempt>::default();
    let mut request = std::pin::pin!(ATTEMPT.scope(Arc::clone(&attempt), request));
    let mut timer = Timer::new(limit, cancelled, Counters::read(&attempt, None));
    loop {
        if let Ok(result) = tokio::time::timeout(TICK, &mut request).await {
            return (Ok(result), timer.moving());
        }
        let now = Counters::read(&attempt, limit.payload.as_ref());
        match timer.tick(now, || queued_bytes(attempt.port.load(Ordering::Relaxed))) {
            Tick::Silent => {
                let before = if timer.moving() > TICK { Duration::ZERO } else { waited };
                note(before + timer.unexplained_silence());
                continue;
            }
            Tick::Stalled(silence) => return (Err(silence), timer.moving()),
            Tick::Moved { is_write: true } => count_write(1),
            Tick::Moved { is_write: false } => count_transfer(1),
        }
        timer.saw_link(LINK.fetch_add(1, Ordering::Relaxed) + 1);
    }
}

impl Counters {
    fn read(attempt: &Attempt, payload: Option<&PutPayload>) -> Self {
        Self {
            received: attempt.received.load(Ordering::Relaxed),
            chunks: chunks_in_use(payload),
            transferred: bytes_transferred(),
            link: LINK.load(Ordering::Relaxed),
        }
    }
}

/// Reads the body of a response.
pub(super) async fn receive(found: GetResult) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity((found.range.end - found.range.start) as usize);
    let mut frames = found.into_stream();
    while let Some(frame) = frames.try_next().await? {
        bytes.extend_from_slice(&frame);
        count_transfer(frame.len());
        stall::note_received();
        let _ = ATTEMPT.try_with(|it| it.received.fetch_add(frame.len() as u64, Ordering::Relaxed));
    }
    Ok(bytes)
}

/// Reads a response's body ahead. S3 sends spaces while it completes an upload, and a repeated
/// request would conflict with that one. A long listing may arrive slowly.
pub(super) async fn await_body(
    response: &mut HttpResponse,
    is_write: bool,
) -> Result<(), HttpError> {
    let mut frames = std::mem::replace(response.body_mut(), Vec::new().into()).bytes_stream();
    let (mut body, mut count) = (Vec::new(), 0);
    while let Some(frame) = frames.try_next().await? {
        body.extend_from_slice(&frame);
        count += 1;
        let is_alive = u64::from(count <= MAX_KEEP_ALIVES || !frame.trim_ascii().is_empty());
        if is_write {
            count_write(is_alive as usize);
        }
        let _ = ATTEMPT.try_with(|it| it.received.fetch_add(is_alive, Ordering::Relaxed));
    }
    *response.body_mut() = body.into();
    Ok(())
}

/// Appends bytes as small chunks, each with a reference count of its own.
pub(super) fn append(payload: &mut PutPayloadMut, bytes: &[u8]) {
    bytes.chunks(CHUNK).for_each(|chunk| payload.push(Bytes::copy_from_slice(chunk)));
}

pub(super) fn payload_of(bytes: &[u8]) -> PutPayload {
    let mut payload = PutPayloadMut::new();
    append(&mut payload, bytes);
    payload.freeze()
}

/// Notes the port that the current attempt sends to.
pub(super) fn note_port(request: &HttpRequest) {
    let default = if request.uri().scheme_str() == Some("http") { 80 } else { 443 };
    let port = request.uri().port_u16().unwrap_or(default);
    let _ = ATTEMPT.try_with(|attempt| attempt.port.store(port, Ordering::Relaxed));
}

/// Sums the numbers of the chunks that the HTTP client has cloned and not yet written to its socket.
fn chunks_in_use(payload: Option<&PutPayload>) -> usize {
    let chunks = (1..).zip(payload.into_iter().flatten());
    chunks.filter(|(_, chunk)| !chunk.is_unique()).map(|(number, _)| number).sum()
}

/// The unacknowledged bytes of this process's uploads to a port. Zero if the kernel does not tell.
fn queued_bytes(port: u16) -> u64 {
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let own: HashSet<_> = descriptors.filter_map(|it| fs::read_link(it.path()).ok()).collect();
    let port = format!(":{port:04X}");
    let queue = |line: &str| {
        let fields = Vec::from_iter(line.split_whitespace());
        let [_, _, peer, _, queues, _, _, _, _, inode, ..] = fields[..] else { return None };
        let bytes = u64::from_str_radix(queues.split(':').next()?, 16).ok()?;
        let is_own = || own.contains(&PathBuf::from(format!("socket:[{inode}]")));
        (bytes > HEADERS && peer.ends_with(&port) && is_own()).then_some(bytes)
    };
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(fs::read_to_string);
    tables.iter().flatten().flat_map(|table| table.lines()).filter_map(queue).sum()
}
