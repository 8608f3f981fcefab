//! Blocking HTTP requests with JSON bodies. Errors never quote a URL, which may be a secret.

use std::time::Duration;

use anyhow::{Context, Result};
use common::error::describe;
use reqwest::{
    Certificate, Client, Identity, RequestBuilder, StatusCode, Url, header::CONTENT_TYPE,
    redirect::Policy,
};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::outbox::Failure;
use crate::http::root_cause;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE: usize = 4 << 20;

/// The HTTP or HTTPS URL in an environment variable, if that is set.
pub(super) fn url_in(variable: &str) -> Result<Option<Url>> {
    let Some(text) = std::env::var_os(variable).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let url = text.to_str().and_then(|text| Url::parse(text.trim()).ok());
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
    url.map(Some).with_context(|| format!("{variable} must be an http:// or https:// URL"))
}

/// A client that is created by its first request: most nodes never send one.
#[derive(Default)]
pub(super) struct Http {
    client: Option<(Client, Runtime)>,
    tls: Tls,
}

#[derive(Clone, Default)]
pub(super) struct Tls {
    /// Certificates that replace the system's root certificates.
    pub(super) authorities: Option<Vec<Certificate>>,
    pub(super) identity: Option<Identity>,
    pub(super) is_insecure: bool,
}

impl Http {
    pub(super) fn with(tls: Tls) -> Self {
        Self { client: None, tls }
    }

    /// Sends the request that `build` makes for `url`. Returns the status and the JSON body, or
    /// null, unless the status asks for a retry.
    pub(super) fn send(
        &mut self,
        url: &Url,
        build: impl FnOnce(&Client, Url) -> RequestBuilder,
    ) -> Result<(StatusCode, Value), Failure> {
        let (client, runtime) = match &mut self.client {
            Some(client) => client,
            empty => {
                let client = create(url, self.tls.clone());
                empty.insert(client.map_err(|error| Failure::Transient(describe(error)))?)
            }
        };
        let request = build(client, url.clone()).header(CONTENT_TYPE, "application/json");
        let answer = runtime.block_on(async {
            let (mut response, mut body) = (request.send().await?, Vec::new());
            while let Some(chunk) = response.chunk().await?.filter(|_| body.len() < MAX_RESPONSE) {
                body.extend(chunk);
            }
            Ok((response.status(), serde_json::from_slice(&body).unwrap_or_default()))
        });
        let (status, body) =
            answer.map_err(|error| Failure::Transient(describe(root_cause(error))))?;
        let is_busy =
            [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
        if is_busy || status.is_server_error() {
            return Err(Failure::Transient(format!("the server answered {status}")));
        }
        Ok((status, body))
    }
}

fn create(url: &Url, tls: Tls) -> Result<(Client, Runtime)> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A pooled connection would be stale: the runtime does not run between requests.
    let mut client =
        Client::builder().redirect(Policy::none()).timeout(TIMEOUT).pool_max_idle_per_host(0);
    if url.scheme() == "http" {
        // A container may have no root certificates.
        client = client.tls_certs_only([]);
    } else if let Some(authorities) = tls.authorities {
        client = client.tls_certs_only(authorities);
    }
    if let Some(identity) = tls.identity {
        client = client.identity(identity);
    }
    client = client.tls_danger_accept_invalid_certs(tls.is_insecure);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok((client.build().map_err(root_cause)?, runtime?))
}
