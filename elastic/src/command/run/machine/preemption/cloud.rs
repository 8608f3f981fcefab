//! Polls the instance metadata service of AWS, Google Cloud or Azure for a preemption notice.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use common::error::describe;
use reqwest::{Client, Method, StatusCode, Url};
use serde::{Deserialize, de::DeserializeOwned};
use time::{
    OffsetDateTime,
    format_description::well_known::{Rfc2822, Rfc3339},
};

use super::{Notice, time_until};
use crate::http::root_cause;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The first request enables Azure's Scheduled Events, which may take two minutes.
const AZURE_FIRST_TIMEOUT: Duration = Duration::from_secs(130);
const MAX_RESPONSE: usize = 1 << 20;
const GCP_HEADER: Option<(&str, &str)> = Some(("Metadata-Flavor", "Google"));

/// The length of a spot notice. It also bounds the error of a wrong wall clock.
const AWS_NOTICE: Duration = Duration::from_secs(120);
const GCP_AND_AZURE_NOTICE: Duration = Duration::from_secs(30);
/// The shortest notice of host maintenance. VMs with GPUs get an hour, but the notice has no time.
const GCP_MAINTENANCE_NOTICE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Provider {
    Aws,
    Gcp,
    Azure,
}

impl Provider {
    pub(super) fn named(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "aws" => Some(Self::Aws),
            "gcp" => Some(Self::Gcp),
            "azure" => Some(Self::Azure),
            _ => None,
        }
    }

    pub(super) fn notice_length(self, gcp_notice_s: Option<u32>) -> Duration {
        let usual = if self == Self::Aws { AWS_NOTICE } else { GCP_AND_AZURE_NOTICE };
        gcp_notice_s.map_or(usual, |seconds| Duration::from_secs(seconds.into()))
    }

    fn default_endpoint(self) -> &'static str {
        match self {
            Self::Aws | Self::Azure => "http://169.254.169.254",
            Self::Gcp => "http://metadata.google.internal",
        }
    }
}

#[derive(Clone)]
pub(super) struct Metadata {
    provider: Provider,
    endpoint: Url,
    client: Client,
    timeout: Duration,
    /// The IMDSv2 token, or why there is none.
    aws_token: Option<Result<String, Arc<anyhow::Error>>>,
    azure_name: Option<String>,
    gcp_notice: Duration,
}

struct Response {
    url: String,
    status: StatusCode,
    body: String,
}

#[derive(Deserialize)]
struct InstanceAction {
    action: String,
    #[serde(default)]
    time: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvents {
    events: Vec<ScheduledEvent>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvent {
    event_type: String,
    resources: Vec<String>,
    /// Empty once the event has started.
    #[serde(default)]
    not_before: String,
}

impl Metadata {
    pub(super) fn new(
        provider: Provider,
        endpoint: Option<&str>,
        gcp_notice_s: Option<u32>,
    ) -> Result<Self> {
        let text = endpoint.unwrap_or(provider.default_endpoint());
        let is_origin = |url: &Url| url.as_str() == format!("http://{}/", url.authority());
        let endpoint = Url::parse(text).ok().filter(is_origin).with_context(|| {
            format!(
                "elastic.preemption_endpoint = {text:?}: expected http://HOST or http://HOST:PORT"
            )
        })?;
        // reqwest sets up TLS even for plain HTTP. A container may have no root certificates.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(TIMEOUT)
            .build()
            .map_err(|error| root_cause(error).context("cannot create an HTTP client"))?;
        let timeout = if provider == Provider::Azure { AZURE_FIRST_TIMEOUT } else { TIMEOUT };
        let gcp_notice = Provider::Gcp.notice_length(gcp_notice_s);
        Ok(Self {
            provider,
            endpoint,
            client,
            timeout,
            aws_token: None,
            azure_name: None,
            gcp_notice,
        })
    }

    pub(super) async fn poll(&mut self) -> Result<Option<Notice>> {
        match self.provider {
            Provider::Aws => self.aws().await,
            Provider::Gcp => self.gcp().await,
            Provider::Azure => self.azure().await,
        }
    }

    /// Without a token the request is IMDSv1, which is all that some containers can use.
    async fn aws(&mut self) -> Result<Option<Notice>> {
        let is_new_token = self.aws_token.is_none();
        let token = match self.aws_token.take() {
            Some(token) => token,
            None => {
                let ttl = Some(("X-aws-ec2-metadata-token-ttl-seconds", "21600"));
                let response = self.request(Method::PUT, "latest/api/token", ttl).await;
                response.and_then(Response::text).map_err(Arc::new)
            }
        };
        let header = token.as_deref().ok().map(|token| ("X-aws-ec2-metadata-token", token));
        let response =
            self.request(Method::GET, "latest/meta-data/spot/instance-action", header).await?;
        match (response.status, token) {
            // The token has expired, and the next poll gets another.
            (StatusCode::UNAUTHORIZED, _) if !is_new_token => return Ok(None),
            (StatusCode::UNAUTHORIZED, Err(error)) => {
                let cause = describe(error);
                bail!("{cause}; in a container, raise the instance's metadata hop limit");
            }
            (StatusCode::UNAUTHORIZED, _) => {}
            (_, token) => self.aws_token = Some(token),
        }
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let InstanceAction { action, time } = response.json()?;
        let longest = if action == "hibernate" { Duration::ZERO } else { AWS_NOTICE };
        let time_left = parse_time_left(&time).map(|left| left.min(longest));
        Ok(Some(Notice { what: format!("AWS: {action}"), time_left }))
    }

    async fn gcp(&self) -> Result<Option<Notice>> {
        let response =
            self.request(Method::GET, "computeMetadata/v1/instance/preempted", GCP_HEADER).await?;
        let url = response.url.clone();
        match response.text()?.as_str() {
            "TRUE" => {
                Ok(Some(Notice { what: "GCP: preempted".into(), time_left: Some(self.gcp_notice) }))
            }
            "FALSE" => self.gcp_maintenance().await,
            _ => bail!("{url}: the response is neither TRUE nor FALSE"),
        }
    }

    /// A live migration is no notice, as it keeps the memory. A container's proxy may lack the key.
    async fn gcp_maintenance(&self) -> Result<Option<Notice>> {
        let path = "computeMetadata/v1/instance/maintenance-event";
        let response = self.request(Method::GET, path, GCP_HEADER).await?;
        let stops = response.status != StatusCode::NOT_FOUND
            && response.text()? == "TERMINATE_ON_HOST_MAINTENANCE";
        let time_left = Some(GCP_MAINTENANCE_NOTICE);
        Ok(stops.then(|| Notice { what: "GCP: host maintenance".into(), time_left }))
    }

    /// Skips the events of neighboring machines, and `Freeze`, which keeps the machine's memory.
    async fn azure(&mut self) -> Result<Option<Notice>> {
        let header = Some(("Metadata", "true"));
        if self.azure_name.is_none() {
            let path = "metadata/instance/compute/name?api-version=2021-02-01&format=text";
            self.azure_name = Some(self.request(Method::GET, path, header).await?.text()?);
        }
        let path = "metadata/scheduledevents?api-version=2020-07-01";
        let ScheduledEvents { events } = self.request(Method::GET, path, header).await?.json()?;
        self.timeout = TIMEOUT;
        let name = self.azure_name.as_deref().unwrap_or_default();
        let notices = events.into_iter().filter_map(|event| {
            let is_ours = event.resources.iter().any(|other| other.eq_ignore_ascii_case(name));
            let stops = match event.event_type.as_str() {
                "Preempt" | "Terminate" => true,
                // Skip an event that has started: it is still listed when the machine is back.
                "Reboot" | "Redeploy" => !event.not_before.is_empty(),
                _ => false,
            };
            let time_left = Some(parse_time_left(&event.not_before).unwrap_or_default());
            (is_ours && stops)
                .then(|| Notice { what: format!("Azure: {}", event.event_type), time_left })
        });
        Ok(notices.min_by_key(|notice| notice.time_left))
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        header: Option<(&str, &str)>,
    ) -> Result<Response> {
        let url = format!("{}{path}", self.endpoint);
        let failed = |error| root_cause(error).context(url.clone());
        let mut request = self.client.request(method, &url).timeout(self.timeout);
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        let (mut response, mut body) = (request.send().await.map_err(failed)?, Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE {
                bail!("{url}: the response is larger than {MAX_RESPONSE} bytes");
            }
        }
        let body = String::from_utf8_lossy(&body).trim().into();
        Ok(Response { url, status: response.status(), body })
    }
}

impl Response {
    fn text(self) -> Result<String> {
        match self.status {
            StatusCode::OK => Ok(self.body),
            status => bail!("{}: HTTP {status}", self.url),
        }
    }

    fn json<T: DeserializeOwned>(self) -> Result<T> {
        let url = self.url.clone();
        serde_json::from_str(&self.text()?).with_context(|| format!("{url}: unexpected response"))
    }
}

fn parse_time_left(text: &str) -> Option<Duration> {
    let time =
        OffsetDateTime::parse(text, &Rfc3339).or_else(|_| OffsetDateTime::parse(text, &Rfc2822));
    time.ok().map(time_until)
}
