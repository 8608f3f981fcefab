//! Runs requests, and retries them while a store throttles or is unreachable.
//!
//! `object_store` retries neither a conditional write after a timeout nor for longer than a
//! signature is valid. Here every attempt is a new request.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use object_store::{
    ClientOptions, Error,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode, header};
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};

use super::{
    client::{Client, Store},
    limit::Limit,
    progress::{await_body, note_port, watch},
    waits,
};

const COMMAND_SECONDS: u64 = 20;
static RETRY_SECONDS: AtomicU64 = AtomicU64::new(COMMAND_SECONDS);
static OUTAGE: Mutex<Option<String>> = Mutex::new(None);

const FIRST_BACKOFF: Duration = Duration::from_millis(50);
/// Short, because nodes take a leader for dead if its heartbeat does not resume after an outage.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A request that has been retried for this long is reported.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);

/// A command that could do without one answer goes on to its next request, which must not wait as
/// long again. After this pause, a command that keeps running tries anew.
const PAUSE: Duration = Duration::from_secs(5);

/// Makes this process retry a request to a bucket for 15 minutes instead of 20 s. For processes
/// that know their configuration to be right, and lose work by giving up.
pub fn outlast_outages() {
    RETRY_SECONDS.store(15 * 60, Ordering::Relaxed);
}

/// Why a request of this process keeps failing, if one has been retried for over ten seconds and
/// has failed again since the previous call.
pub fn take_outage() -> Option<String> {
    OUTAGE.lock().take()
}

/// Repeats an idempotent request. Fails with `TimedOut` if the store stays unavailable. A refused
/// request is repeated once, if there are newer credentials.
pub(super) async fn retry<T: Send, F: Future<Output = Result<T, Error>>>(
    client: Arc<Client>,
    limit: Limit,
    attempt: impl Fn(Arc<dyn Store>) -> F,
) -> io::Result<T> {
    let mut failing_since = None;
    let mut backoff = FIRST_BACKOFF;
    let mut warn_after = OUTAGE_AFTER;
    let mut is_renewed = false;
    let mut cancelled = 0;
    loop {
        let is_command = RETRY_SECONDS.load(Ordering::Relaxed) == COMMAND_SECONDS;
        let given_up = client.given_up.lock().clone().filter(|(at, _)| at.elapsed() < PAUSE);
        if let Some((_, text)) = given_up.filter(|_| is_command) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        let store = client.store();
        let waited = failing_since.as_ref().map_or(Duration::ZERO, Instant::elapsed);
        let note = |waited| waits::note(&client.name, waited);
        let (result, moved_for) =
            watch(&limit, cancelled, (waited, note), attempt(Arc::clone(&store))).await;
        // The time in which an attempt's bytes moved is no part of an outage.
        failing_since = failing_since.filter(|_| moved_for < OUTAGE_AFTER);
        let silence = result.as_ref().err().copied().unwrap_or_default();
        let started = *failing_since.get_or_insert_with(|| Instant::now() - silence);
        // An attempt that was cancelled early may only have been slow.
        let has_failed = !matches!(result, Err(waited) if waited < limit.longest);
        let why = match result {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) if is_transient(&error) => describe(&error),
            Ok(Err(error)) if is_refusal(&error) && !is_renewed => {
                let (client, error) = (Arc::clone(&client), to_io(error));
                let renewal = tokio::task::spawn_blocking(move || client.renew_after(&store));
                is_renewed = renewal.await?.map_err(|why| {
                    let text = format!("{error}; cannot renew the credentials: {why}");
                    io::Error::new(error.kind(), text)
                })?;
                if is_renewed {
                    continue;
                }
                return Err(error);
            }
            Ok(Err(error)) => return Err(to_io(error)),
            Err(waited) => {
                cancelled += 1;
                // Retry at once, until both the request and its timeout near the longest limit.
                if started.elapsed() < limit.longest || waited * 2 < limit.longest {
                    continue;
                }
                format!("no response within {} s", waited.as_secs())
            }
        };
        let seconds = started.elapsed().as_secs();
        if has_failed && seconds >= RETRY_SECONDS.load(Ordering::Relaxed) {
            let text = format!("the object store has been unavailable for {seconds} s: {why}");
            *client.given_up.lock() = Some((Instant::now(), text.clone()));
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        note(started.elapsed());
        if started.elapsed() >= OUTAGE_AFTER {
            let text = format!("the object store is unavailable: {why}");
            *OUTAGE.lock() = Some(text);
        }
        if started.elapsed() >= warn_after {
            tracing::warn!(seconds, why, "the object store is unavailable; retrying");
            warn_after *= 2;
        }
        // Shows a watchdog that this process does not hang.
        crate::storage::count_transfer(1);
        let jitter = f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 512.0; // Random, below 0.5.
        tokio::time::sleep(backoff.mul_f64(1.0 - jitter)).await;
        backoff = MAX_BACKOFF.min(backoff * 2);
    }
}

/// Makes an error that [`retry`] treats as transient.
pub(super) fn transient(why: &str) -> Error {
    Error::Generic { store: "object store", source: Box::new(http_error(why.into())) }
}

fn http_error(why: String) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, io::Error::other(why))
}

fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |&error| error.source())
}

fn is_transient(error: &Error) -> bool {
    // S3 reports some failures only in the body of a response with status 200, 400 or 409. Azure
    // deletes in batches, whose parts have their own status.
    const IN_BODY: [&str; 4] = ["SlowDown", "InternalError", "RequestTimeout", "OperationAborted"];
    let text = error.to_string();
    // The text also has the object's name, which may contain a code.
    let has_code = |code: &&str| {
        text.contains(&format!("<Code>{code}<")) || text.ends_with(&format!("(code: {code})"))
    };
    let status = text.rsplit_once("(code: ").and_then(|(_, code)| code.get(..3)?.parse().ok());
    causes(error).any(|cause| cause.is::<HttpError>())
        || IN_BODY.iter().any(has_code)
        || status.is_some_and(is_transient_status)
}

fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502..)
}

/// Whether the credentials may be at fault. S3 answers an expired token with status 400.
pub(super) fn is_refusal(error: &Error) -> bool {
    use Error::{Generic, PermissionDenied, Unauthenticated};
    matches!(error, PermissionDenied { .. } | Unauthenticated { .. } | Generic { .. })
        && !is_transient(error)
}

/// One line: the store's own explanation, or else the error with its root cause.
fn describe(error: &Error) -> String {
    let text = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    let element = |tag: &str| Some(text.split_once(tag)?.1.split_once('<')?.0);
    // Quote only the code and the message: other XML elements may contain the session token.
    if let Some(code) = element("<Code>") {
        return element("<Message>").map_or(code.into(), |message| format!("{message} ({code})"));
    }
    // The request's URL has the endpoint's password, and a SAS token.
    appender::hide_passwords(&match causes(error).last().map(ToString::to_string) {
        Some(root) if !error.to_string().contains(&root) => format!("{text}: {root}"),
        _ => text,
    })
}

pub(super) fn to_io(error: Error) -> io::Error {
    let kind = match &error {
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            io::ErrorKind::PermissionDenied
        }
        // The object was replaced between two reads.
        Error::Precondition { .. } => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, describe(&error))
}

/// Turns the statuses that are worth a retry into [`HttpError`]s, because the errors of
/// `object_store` do not expose the status.
#[derive(Debug)]
pub(super) struct Connector;

#[derive(Debug)]
struct Service(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient, Error> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        note_port(&request);
        let advice = advice_if_unsupported(&request);
        let has_range = request.headers().contains_key(header::RANGE);
        let is_post = request.method() == Method::POST;
        let is_listing = ["list-type", "restype"].iter().any(|name| has_query(&request, name));
        let mut response = match crate::fault::before_request(&request).await {
            Some(injected) => injected,
            None => self.0.execute(request).await?,
        };
        if is_transient_status(response.status().as_u16()) {
            return Err(http_error(response.status().to_string()));
        }
        if is_post || is_listing {
            await_body(&mut response, is_post).await?;
        }
        Ok(explain(response, advice, has_range))
    }
}

fn has_query(request: &HttpRequest, name: &str) -> bool {
    let mut pairs = request.uri().query().unwrap_or_default().split('&');
    pairs.any(|pair| pair.split('=').next() == Some(name))
}

/// What to say if a store does not implement this request.
fn advice_if_unsupported(request: &HttpRequest) -> Option<&'static str> {
    if request.method() == Method::PUT && request.headers().contains_key(header::IF_NONE_MATCH) {
        Some(
            "this store has no conditional writes (If-None-Match), which the ledger needs to \
             commit atomically: upgrade it or use another one",
        )
    } else if request.method() == Method::POST && has_query(request, "delete") {
        Some("this store has no bulk deletes (DeleteObjects): set AWS_DISABLE_BULK_DELETE=true")
    } else {
        None
    }
}

/// Replaces a response that would not name its cause with an S3 error, which [`describe`] quotes.
fn explain(mut response: HttpResponse, advice: Option<&str>, has_range: bool) -> HttpResponse {
    let value = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
    let status = response.status();
    let (code, message) = if status == StatusCode::MOVED_PERMANENTLY
        && let Some(region) = value("x-amz-bucket-region")
    {
        ("PermanentRedirect", format!("the bucket is in another region: set AWS_REGION={region}"))
    } else if status == StatusCode::NOT_IMPLEMENTED
        && let Some(advice) = advice
    {
        ("NotImplemented", advice.to_owned())
    } else if status == StatusCode::OK
        && value("x-goog-stored-content-encoding") == Some("gzip")
        // GCS decompresses such an object, so it has no length and no ranges.
        && (has_range || value("content-length").is_none() || value("etag").is_none())
    {
        let message = "the object is stored with Content-Encoding: gzip, so it cannot be read in \
                       ranges: upload it again without that encoding";
        ("ContentEncoding", message.to_owned())
    } else {
        return response;
    };
    *response.body_mut() = format!("<Code>{code}</Code><Message>{message}</Message>").into();
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

/// A request in flight.
pub(super) struct Pending<T>(mpsc::Receiver<io::Result<T>>);

impl<T: Send + 'static> Pending<T> {
    /// Spawns the request on this module's runtime, so callers need none and may run in another.
    pub(super) fn start(
        request: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<Self> {
        let (done, result) = mpsc::sync_channel(1);
        runtime()?.spawn(async move { done.send(request.await) });
        Ok(Self(result))
    }

    pub(super) fn wait(self) -> io::Result<T> {
        self.0.recv().map_err(io::Error::other)?
    }
}

/// Numbered requests in flight, whose results come in the order in which they end. Dropping it
/// cancels them.
pub(super) struct Window<T>(JoinSet<io::Result<(usize, T)>>);

impl<T: Send + 'static> Window<T> {
    pub(super) fn new() -> Self {
        Self(JoinSet::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn start(
        &mut self,
        number: usize,
        request: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<()> {
        self.0.spawn_on(async move { Ok((number, request.await?)) }, runtime()?.handle());
        Ok(())
    }

    /// Waits for any request. `None` if there is none.
    pub(super) fn next_result(&mut self) -> io::Result<Option<(usize, T)>> {
        let mut requests = std::mem::take(&mut self.0);
        let next = Pending::start(async move { Ok((requests.join_next().await, requests)) })?;
        let (result, requests) = next.wait()?;
        self.0 = requests;
        result.transpose()?.transpose()
    }
}

fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let build = || {
        Builder::new_multi_thread()
            // These threads sign and encrypt all transferred bytes.
            .worker_threads(crate::threads::cores().clamp(2, 8))
            .thread_name("object-store")
            .enable_all()
            .build()
    };
    let runtime = RUNTIME.get_or_init(build).as_ref();
    runtime.map_err(|error| io::Error::new(error.kind(), error.to_string()))
}
