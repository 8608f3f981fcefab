//! Builds the client of a bucket, and rebuilds it when its credentials change.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use object_store::{
    ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder},
    azure::{MicrosoftAzure, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder},
    list::PaginatedListStore,
    memory::InMemory,
    multipart::MultipartStore,
    path::Path,
};
use parking_lot::Mutex;
use url::Url;

use super::{
    credentials::{INTERVAL, Source},
    environment::{self, Options, invalid},
    retry::{Connector, to_io},
};

pub(super) trait Store: ObjectStore + MultipartStore {
    /// `None` for the store in memory, which has no pages.
    fn paginated(&self) -> Option<&dyn PaginatedListStore> {
        None
    }
}

macro_rules! impl_store {
    ($($store:ty),*) => {$(
        impl Store for $store {
            fn paginated(&self) -> Option<&dyn PaginatedListStore> {
                Some(self)
            }
        }
    )*};
}

impl_store!(AmazonS3, GoogleCloudStorage, MicrosoftAzure);
impl Store for InMemory {}

const RENEWAL_POLL: Duration = Duration::from_secs(1);

pub(super) struct Client {
    store: Mutex<Arc<dyn Store>>,
    /// Locked for as long as a renewal takes. Requests meanwhile use the old credentials.
    renewal: Option<Mutex<Renewal>>,
    /// Azure with a hierarchical namespace has directories, which must be deleted too.
    pub(super) may_have_directories: bool,
    /// The bucket's URL, for messages.
    pub(super) name: String,
    /// When a request last gave up on the bucket, and why.
    pub(super) given_up: Mutex<Option<(Instant, String)>>,
}

struct Renewal {
    location: Location,
    /// Read once, so that an edited file cannot move a running job to another endpoint.
    settings: Options,
    source: Source,
    credentials: Options,
    due: Option<Instant>,
    cooldown: Duration,
    /// When the last renewal after a refused request ended. The next one waits for `cooldown`.
    forced_at: Option<Instant>,
    /// Why the last renewal failed.
    failure: Option<String>,
}

impl Client {
    fn new(location: &Location, store: Arc<dyn Store>, renewal: Option<Renewal>) -> Arc<Self> {
        Arc::new(Self {
            store: Mutex::new(store),
            renewal: renewal.map(Mutex::new),
            may_have_directories: location.scheme == ObjectStoreScheme::MicrosoftAzure,
            name: location.url[..url::Position::BeforePath].to_owned(),
            given_up: Mutex::default(),
        })
    }

    /// The store, with the newest credentials.
    pub(super) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store.lock())
    }

    /// Renews the credentials after a request through `refused` was denied. Blocks. Returns whether
    /// there are newer ones to retry with, or why the renewal failed.
    pub(super) fn renew_after(&self, refused: &Arc<dyn Store>) -> Result<bool, String> {
        let Some(mut renewal) = self.renewal.as_ref().map(Mutex::lock) else { return Ok(false) };
        let is_replaced = || !Arc::ptr_eq(refused, &self.store());
        if !is_replaced() && renewal.forced_at.is_none_or(|at| at.elapsed() >= renewal.cooldown) {
            self.renew(&mut renewal);
            renewal.forced_at = Some(Instant::now());
        }
        if is_replaced() { Ok(true) } else { renewal.failure.clone().map_or(Ok(false), Err) }
    }

    fn renew_when_due(client: &Weak<Self>) {
        while let Some(client) = client.upgrade() {
            if let Some(mut renewal) = client.renewal.as_ref().map(Mutex::lock)
                && renewal.due.is_some_and(|due| due <= Instant::now())
            {
                client.renew(&mut renewal);
            }
            std::thread::sleep(RENEWAL_POLL);
        }
    }

    /// A failure keeps the old credentials, which may still be valid.
    fn renew(&self, renewal: &mut Renewal) {
        let renewed = renewal.source.read().and_then(|new| {
            if new.options != renewal.credentials {
                let options = renewal.settings.clone().into_iter().chain(new.options.clone());
                let store = renewal.location.store(options)?;
                *self.store.lock() = store;
            }
            Ok(new)
        });
        match renewed {
            Ok(new) => {
                renewal.due = new.renew_in.map(|wait| Instant::now() + wait);
                (renewal.credentials, renewal.cooldown) = (new.options, new.cooldown);
                renewal.failure = None;
            }
            Err(error) => {
                renewal.due = Some(Instant::now() + INTERVAL);
                if renewal.failure.replace(error.to_string()).is_none() {
                    tracing::warn!(%error, "cannot renew the object store's credentials; retrying");
                }
            }
        }
    }
}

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
    pub(super) fn shared_client(&self) -> io::Result<Arc<Client>> {
        static CLIENTS: Mutex<BTreeMap<String, Arc<Client>>> = Mutex::new(BTreeMap::new());
        let mut clients = CLIENTS.lock();
        // An https URL may have its bucket in the path.
        let parts = if self.url.scheme() == "https" { 4 } else { 3 };
        let bucket = self.url.as_str().split('/').take(parts).collect::<Vec<_>>().join("/");
        if let Some(client) = clients.get(&bucket) {
            return Ok(Arc::clone(client));
        }
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let client = self.client_from_variables(variables)?;
        Ok(Arc::clone(clients.entry(bucket).or_insert(client)))
    }

    pub(super) fn client_from_variables(
        &self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> io::Result<Arc<Client>> {
        let (settings, source) = environment::options(&self.scheme, variables)?;
        let Some(source) = source else { return self.client(settings) };
        let first = source.read()?;
        let store = self.store(settings.clone().into_iter().chain(first.options.clone()))?;
        let renewal = Renewal {
            location: Self::parse(self.url.as_str())?,
            settings,
            source,
            credentials: first.options,
            due: first.renew_in.map(|wait| Instant::now() + wait),
            cooldown: first.cooldown,
            forced_at: None,
            failure: None,
        };
        let client = Client::new(self, store, Some(renewal));
        let weak = Arc::downgrade(&client);
        let thread = std::thread::Builder::new().name("credentials".into());
        thread.spawn(move || Client::renew_when_due(&weak))?;
        Ok(client)
    }

    pub(super) fn client(
        &self,
        options: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Arc<Client>> {
        Ok(Client::new(self, self.store(options)?, None))
    }

    fn store(
        &self,
        options: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Arc<dyn Store>> {
        // This fails harmlessly if a TLS provider is installed: the whole workspace uses ring.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // The builders have the same methods, but share no trait. Their timeouts and retries are
        // off, because the modules `limit` and `retry` provide ours.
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
