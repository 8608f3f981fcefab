//! A read-only HTTP server, for Prometheus and the dashboard.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::anyhow;
use http_body_util::Full;
use hyper::{
    Method, Request, StatusCode,
    body::{Bytes, Incoming},
    header::{CONTENT_TYPE, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::Semaphore};

pub(crate) type Response = hyper::Response<Full<Bytes>>;

const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers GET requests until dropped. Connections beyond `connections` are closed at once, and
/// others after `timeout`.
pub(crate) async fn serve<F: Future<Output = Response> + Send + 'static>(
    listener: TcpListener,
    connections: usize,
    timeout: Duration,
    get: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) {
    let permits = Arc::new(Semaphore::new(connections));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // For example, out of file descriptors.
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let get = get.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let response = (request.method() == Method::GET).then(|| get(request));
            async move {
                Ok::<_, Infallible>(match response {
                    Some(response) => response.await,
                    None => error(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported"),
                })
            }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            let _ = tokio::time::timeout(timeout, connection).await;
            drop(permit);
        });
    }
}

/// Keeps only the innermost cause of a failed request. The URL may be a secret.
pub(crate) fn root_cause(error: reqwest::Error) -> anyhow::Error {
    anyhow!("{}", anyhow!(error.without_url()).root_cause())
}

pub(crate) fn ok(content_type: &'static str, body: String) -> Response {
    let mut response = Response::new(Full::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn error(status: StatusCode, why: &str) -> Response {
    let mut response = ok("text/plain; charset=utf-8", format!("{why}\n"));
    *response.status_mut() = status;
    response
}
