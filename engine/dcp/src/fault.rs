//! Storage errors that `elastic chaos` injects into checkpoint folders and buckets.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use object_store::client::{HttpRequest, HttpResponse};
use reqwest::{Method, StatusCode};
use rustix::io::Errno;

/// Environment variable with the folder of the files below. Each injected error appends one byte
/// to the file that caused it.
pub const VARIABLE: &str = "ELASTIC_FAULT_STORAGE";
/// While this file exists, local writes fail with ENOSPC.
pub const FULL: &str = "storage-full";
/// While this file exists, local reads and writes fail with EIO.
pub const FAILING: &str = "storage-error";
/// While this file exists, buckets answer 403 AccessDenied.
pub const BUCKET_DENIED: &str = "bucket-denied";
/// While this file exists, buckets answer 400 ExpiredToken, as S3 does.
pub const BUCKET_EXPIRED: &str = "bucket-expired";
/// While this file exists, buckets answer 503 ServiceUnavailable.
pub const BUCKET_ERROR: &str = "bucket-error";
/// While this file exists, requests to buckets wait.
pub const BUCKET_HANG: &str = "bucket-hang";
/// While this file exists, each request to a bucket takes a second longer,
/// and one in fifty 20 s.
pub const BUCKET_SLOW: &str = "bucket-slow";

const LATENCY: Duration = Duration::from_secs(1);
const TAIL_LATENCY: Duration = Duration::from_secs(20);
const TAIL_PERIOD: u32 = 50;

static SLOW_REQUESTS: AtomicU32 = AtomicU32::new(0);
static FOLDER: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os(VARIABLE).map(PathBuf::from));

pub(crate) fn before_read() -> io::Result<()> {
    inject(FAILING, Errno::IO)
}

pub(crate) fn before_write() -> io::Result<()> {
    inject(FULL, Errno::NOSPC)?;
    inject(FAILING, Errno::IO)
}

/// Applies the active bucket faults. A returned response replaces the store's, and passes through
/// the client's own parsing and retries.
pub(crate) async fn before_request(request: &HttpRequest) -> Option<HttpResponse> {
    let hang = FOLDER.as_ref()?.join(BUCKET_HANG);
    if hit(BUCKET_HANG) {
        while hang.exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    if hit(BUCKET_SLOW) {
        let number = SLOW_REQUESTS.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let is_late = number.is_multiple_of(TAIL_PERIOD);
        tokio::time::sleep(if is_late { TAIL_LATENCY } else { LATENCY }).await;
    }
    let (status, code, message) = if hit(BUCKET_DENIED) {
        (StatusCode::FORBIDDEN, "AccessDenied", "Access Denied")
    } else if hit(BUCKET_EXPIRED) {
        (StatusCode::BAD_REQUEST, "ExpiredToken", "The provided token has expired.")
    } else if hit(BUCKET_ERROR) {
        let message = "Service is unable to handle request.";
        (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message)
    } else {
        return None;
    };
    let body = match request.method() == Method::HEAD {
        true => String::new(),
        false => format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"),
    };
    let mut response = HttpResponse::new(body.into());
    *response.status_mut() = status;
    Some(response)
}

fn inject(name: &str, error: Errno) -> io::Result<()> {
    if hit(name) { Err(error.into()) } else { Ok(()) }
}

/// Whether a fault is switched on. If so, it is counted.
fn hit(name: &str) -> bool {
    let Some(folder) = FOLDER.as_ref() else { return false };
    let file = OpenOptions::new().append(true).open(folder.join(name));
    file.map(|mut file| file.write_all(b"\n")).is_ok()
}
