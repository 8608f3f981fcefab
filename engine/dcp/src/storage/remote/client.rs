//! Builds the client of a bucket.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::memory::InMemory;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

use super::environment::{self, invalid};
use super::retry::{Connector, to_io};

pub(super) trait Store: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Store for T {}

/// A parsed URL.
pub(super) struct Location {
    url: Url,
    scheme: ObjectStoreScheme,
    pub(super) prefix: Path,
}

const EXPECTED: &str = "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";

impl Location {
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        let url = Url::parse(text).map_err(|error| invalid(format!("{error}; {EXPECTED}")))?;
        // URLs end up in logs and in the ledger.
        if url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
            return Err(invalid(
                "the URL may not have a password, ? or #: put credentials into the environment",
            ));
        }
        let (scheme, prefix) = ObjectStoreScheme::parse(&url).map_err(|_| invalid(EXPECTED))?;
        Ok(Self { url, scheme, prefix })
    }

    /// The client that the environment configures. A process has one for each bucket, so that
    /// connections and temporary credentials are reused.
    pub(super) fn shared_client(&self) -> io::Result<Arc<dyn Store>> {
        static CLIENTS: Mutex<BTreeMap<String, Arc<dyn Store>>> = Mutex::new(BTreeMap::new());
        let mut clients = CLIENTS.lock().unwrap_or_else(PoisonError::into_inner);
        // An https URL may have its bucket in the path.
        let parts = if self.url.scheme() == "https" { 4 } else { 3 };
        let bucket = self.url.as_str().split('/').take(parts).collect::<Vec<_>>().join("/");
        if let Some(client) = clients.get(&bucket) {
            return Ok(Arc::clone(client));
        }
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let client = self.client(environment::options(&self.scheme, variables)?)?;
        Ok(Arc::clone(clients.entry(bucket).or_insert(client)))
    }

    pub(super) fn client(
        &self,
        options: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Arc<dyn Store>> {
        // The first provider stays; this is the one of the whole workspace.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // The builders have the same methods, but share no trait.
        macro_rules! build {
            ($builder:ty) => {{
                let mut builder = <$builder>::new()
                    .with_url(self.url.as_str())
                    .with_client_options(ClientOptions::new().with_timeout_disabled())
                    .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
                    .with_http_connector(Connector);
                for (key, value) in options {
                    if let Ok(key) = key.to_ascii_lowercase().parse() {
                        builder = builder.with_config(key, value);
                    }
                }
                Ok(Arc::new(builder.build().map_err(to_io)?))
            }};
        }
        match self.scheme {
            ObjectStoreScheme::AmazonS3 => build!(AmazonS3Builder),
            ObjectStoreScheme::GoogleCloudStorage => build!(GoogleCloudStorageBuilder),
            ObjectStoreScheme::MicrosoftAzure => build!(MicrosoftAzureBuilder),
            ObjectStoreScheme::Memory => Ok(Arc::new(InMemory::new())),
            _ => Err(invalid(EXPECTED)),
        }
    }
}
