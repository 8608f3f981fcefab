//! S3, GCS and Azure, through the crate `object_store`.

mod client;
mod credentials;
mod environment;
mod limit;
mod progress;
mod retry;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod throttled;
mod timer;
#[cfg(test)]
mod transfer_tests;
mod upload;
mod waits;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use object_store::list::{PaginatedListOptions, PaginatedListResult};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, Error, GetOptions, GetResult, ObjectStoreExt, PutMode, PutOptions,
    PutPayload,
};

use super::beneath::check_key;
use super::stall::Reading;
use super::{Object, Storage, Upload};
use crate::index::METADATA;
use crate::staging::cancel::{CANCELLED_SAVE, until_cancelled};
use client::{Client, Location, Store};
use limit::{LISTING, Limit, SHORT};
use progress::{payload_of, receive};
use retry::{Pending, Window, is_refusal, retry, transient};
pub use retry::{outlast_outages, take_outage};
pub use waits::report_waits;

/// Requests at once, which hide the latency of each.
pub(super) const REQUESTS: usize = 16;
/// What a store sends in the 20 ms that a request takes to begin.
pub(super) const REQUEST_COST: u64 = 1 << 20;
/// A long read is split into ranges of this size, so that a retry repeats little.
const RANGE: usize = 16 << 20;
const RANGES_IN_FLIGHT: usize = 4;

/// The objects below a prefix of a bucket.
pub struct Remote {
    client: Arc<Client>,
    prefix: Path,
    url: String,
}

impl Remote {
    /// Opens a URL, `s3://bucket/prefix`, `gs://…` or `az://…`. Options are
    /// those of the crate, such as `aws_endpoint` and `aws_access_key_id`, in
    /// either case; unknown ones are ignored. [`Dir::at`](super::Dir::at) takes
    /// them from the environment instead.
    ///
    /// # Errors
    /// For an unknown scheme, and when the store is not configured.
    pub fn open(
        url: &str,
        options: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Self> {
        Self::new(url, |location| location.client(options))
    }

    pub(super) fn from_environment(url: &str) -> io::Result<Self> {
        Self::new(url, Location::shared_client)
    }

    fn new(
        url: &str,
        client: impl FnOnce(&Location) -> io::Result<Arc<Client>>,
    ) -> io::Result<Self> {
        let url = url.trim_end_matches('/').to_owned();
        let location = Location::parse(&url)?;
        Ok(Self { client: client(&location)?, prefix: location.prefix, url })
    }

    fn object(&self, key: &str) -> io::Result<Key> {
        check_key(key)?;
        // Unlike `join`, this escapes nothing, so a listed name can be opened.
        let path = Path::parse(format!("{}/{key}", self.prefix))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Key { client: Arc::clone(&self.client), store: self.client.store(), path })
    }
}

impl Storage for Remote {
    fn path(&self, key: &str) -> PathBuf {
        if key.is_empty() { self.url.clone() } else { format!("{}/{key}", self.url) }.into()
    }

    fn parallelism(&self) -> usize {
        REQUESTS
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Object>> {
        let key = self.object(key)?;
        if key.path.as_ref().is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "a bucket is not an object"));
        }
        let found = key.request(SHORT, |key| async move { Ok(key.head().await?.meta) })?;
        Ok(Box::new(Opened { key, len: found.size, e_tag: found.e_tag }))
    }

    fn read_small(&self, key: &str, limit: u64) -> io::Result<Option<Vec<u8>>> {
        let limit = limit.min(REQUEST_COST);
        self.object(key)?.request(Limit::of_download(limit as usize), move |key| async move {
            let found = key.store.get(&key.path).await?;
            if found.meta.size > limit { Ok(None) } else { receive(found).await.map(Some) }
        })
    }

    fn read_range(&self, key: &str, at: u64, into: &mut [u8]) -> io::Result<u64> {
        let (bytes, len) = Pending::start(self.object(key)?.get(at, into.len(), None))?.wait()?;
        io::Read::read_exact(&mut &bytes[..], into).map(|()| len)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let folder = self.object(folder)?;
        let (objects, folders) = folder.list(Some("/"))?;
        let paths = folders.into_iter().chain(objects);
        // Web consoles create an empty object that stands for the folder itself.
        let paths = paths.filter(|path| *path != folder.path);
        let mut names: Vec<String> =
            paths.filter_map(|path| path.filename().map(str::to_owned)).collect();
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        let first =
            |key: Key| async move { key.store.list(Some(&key.path)).next().await.transpose() };
        Ok(self.file_exists(key)? || self.object(key)?.request(LISTING, first)?.is_some())
    }

    fn file_exists(&self, key: &str) -> io::Result<bool> {
        match self.open(key) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    fn make_folder(&self, folder: &str) -> io::Result<()> {
        // Folders are the prefixes of objects.
        self.object(folder).map(|_| ())
    }

    fn create(&self, key: &str) -> io::Result<Box<dyn Upload>> {
        // Large uploads cannot be exclusive everywhere; a stage has one writer.
        if self.file_exists(key)? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(Box::new(upload::Multipart::new(self.object(key)?)))
    }

    fn claim(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.object(key)?.create(payload_of(bytes))
    }

    fn replace(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        let payload = payload_of(bytes);
        self.object(key)?.request(Limit::of_upload(&payload), move |key| {
            let payload = payload.clone();
            async move { key.store.put(&key.path, payload).await.map(drop) }
        })
    }

    fn sync(&self, folder: &str) -> io::Result<()> {
        // What a put returned from is durable, name and all.
        self.object(folder).map(|_| ())
    }

    fn renames(&self) -> bool {
        false
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, key: &str) -> io::Result<()> {
        let key = self.object(key)?;
        let (below, _) = key.list(None)?;
        let (indexes, rest): (Vec<_>, Vec<_>) =
            below.into_iter().partition(|path| path.filename() == Some(METADATA));
        for batch in indexes.chunks(REQUESTS).chain(rest.chunks(REQUESTS)) {
            let delete = |path: &Path| Key { path: path.clone(), ..key.clone() }.delete();
            let pending = batch.iter().map(delete).collect::<io::Result<Vec<_>>>()?;
            pending.into_iter().try_for_each(Pending::wait)?;
        }
        key.delete_emptied()
    }

    fn remove_file(&self, key: &str) -> io::Result<()> {
        self.object(key)?.delete()?.wait()
    }
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without the store, which knows secrets.
        f.debug_tuple("Remote").field(&self.url).finish()
    }
}

/// An object or a prefix in a store.
#[derive(Clone)]
struct Key {
    client: Arc<Client>,
    /// The client's store at the time of an attempt.
    store: Arc<dyn Store>,
    path: Path,
}

impl Key {
    /// A request with its retries. An upload ends when its save is cancelled (SAVE-1).
    fn retried<T, F, A>(
        &self,
        limit: Limit,
        attempt: A,
    ) -> impl Future<Output = io::Result<T>> + use<T, F, A>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
        A: Fn(Self) -> F + Send + Sync + 'static,
    {
        let key = self.clone();
        let attempt = move |store| attempt(Self { store, ..key.clone() });
        let (file, is_upload) = (PathBuf::from(self.path.as_ref()), limit.payload.is_some());
        let request = retry(Arc::clone(&self.client), limit, attempt);
        async move {
            tokio::select! {
                biased;
                () = until_cancelled(&file), if is_upload => Err(io::Error::other(CANCELLED_SAVE)),
                result = request => result,
            }
        }
    }

    fn start<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        limit: Limit,
        attempt: impl Fn(Self) -> F + Send + Sync + 'static,
    ) -> io::Result<Pending<T>> {
        Pending::start(self.retried(limit, attempt))
    }

    fn request<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        limit: Limit,
        attempt: impl Fn(Self) -> F + Send + Sync + 'static,
    ) -> io::Result<T> {
        self.start(limit, attempt)?.wait()
    }

    /// A range of the object, and the object's length.
    fn get(
        &self,
        at: u64,
        len: usize,
        if_match: Option<String>,
    ) -> impl Future<Output = io::Result<(Vec<u8>, u64)>> + use<> {
        let range = Some((at..at + len as u64).into());
        let options = GetOptions { range, if_match, ..GetOptions::default() };
        self.retried(Limit::of_download(len), move |key| {
            let options = options.clone();
            async move {
                let found = key.store.get_opts(&key.path, options).await?;
                let size = found.meta.size;
                Ok((receive(found).await?, size))
            }
        })
    }

    /// The objects below the prefix, and with a delimiter the folders. Each page is retried alone.
    fn list(&self, delimiter: Option<&'static str>) -> io::Result<(Vec<Path>, BTreeSet<Path>)> {
        let mut objects = Vec::new();
        let mut folders = BTreeSet::new();
        let mut tokens = BTreeSet::new();
        let mut token = None;
        while tokens.insert(token.clone()) {
            let page = self.retried(LISTING, move |key| key.page(delimiter, token.clone()));
            let page = Pending::start(self.clone().while_store_answers(page))?.wait()?;
            objects.extend(page.result.objects.into_iter().map(|object| object.location));
            folders.extend(page.result.common_prefixes);
            token = page.page_token.filter(|token| !token.is_empty());
            if token.is_none() {
                return Ok((objects, folders));
            }
        }
        Err(io::Error::other("the object store repeats a page of the listing"))
    }

    /// A page may take minutes, so only a small request can tell it from a store that hangs.
    async fn while_store_answers<T>(
        self,
        page: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let probe = async {
            tokio::time::sleep(LISTING.first).await;
            let key = Self { path: format!("{}/{METADATA}", self.path).into(), ..self };
            let answer = key.retried(SHORT, |key| async move { key.store.head(&key.path).await });
            answer.await.err().filter(|error| error.kind() == io::ErrorKind::TimedOut)
        };
        tokio::select! {
            page = page => page,
            Some(error) = probe => Err(error),
        }
    }

    async fn page(
        self,
        delimiter: Option<&'static str>,
        page_token: Option<String>,
    ) -> Result<PaginatedListResult, Error> {
        if let Some(store) = self.store.paginated() {
            let prefix = (!self.path.as_ref().is_empty()).then(|| format!("{}/", self.path));
            let delimiter = delimiter.map(Into::into);
            let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
            return store.list_paginated(prefix.as_deref(), options).await;
        }
        let mut result = self.store.list_with_delimiter(Some(&self.path)).await?;
        if delimiter.is_none() {
            result.objects = self.store.list(Some(&self.path)).try_collect().await?;
        }
        Ok(PaginatedListResult { result, page_token: None })
    }

    /// One attempt to get the metadata. A response to HEAD has no body, so the reason for a refusal
    /// takes a GET.
    async fn head(&self) -> Result<GetResult, Error> {
        let head = GetOptions { head: true, ..GetOptions::default() };
        let refusal = match self.store.get_opts(&self.path, head).await {
            Err(error) if is_refusal(&error) => error,
            answer => return answer,
        };
        let reason = self.store.get_range(&self.path, 0..1).await.err();
        Err(reason.filter(is_refusal).unwrap_or(refusal))
    }

    /// Creates the object unless it exists (LG-1).
    ///
    /// A refusal may be due to an earlier attempt whose response was lost, or to a concurrent
    /// write that failed in the end. A random ID in the object's metadata tells whose it is.
    /// Equal contents would not.
    fn create(&self, payload: PutPayload) -> io::Result<()> {
        let name = Attribute::Metadata("writer".into());
        let mine = Attributes::from_iter([(name.clone(), uuid::Uuid::new_v4().to_string())]);
        let is_mine = self.request(Limit::of_upload(&payload), move |key| {
            let (payload, name, mine) = (payload.clone(), name.clone(), mine.clone());
            async move {
                let options = PutOptions { attributes: mine.clone(), ..PutMode::Create.into() };
                let if_absent = match key.store.put_opts(&key.path, payload, options).await {
                    Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {
                        transient("conflict with another write")
                    }
                    // A store may refuse a large body by closing the connection.
                    Err(error @ Error::Generic { .. }) => error,
                    created => return created.map(|_| true),
                };
                match key.head().await {
                    Err(Error::NotFound { .. }) => Err(if_absent),
                    found => Ok(found?.attributes.get(&name) == mine.get(&name)),
                }
            }
        })?;
        if is_mine { Ok(()) } else { Err(io::ErrorKind::AlreadyExists.into()) }
    }

    /// Deletes an object, or a folder without files. Only empty directories can be deleted, and
    /// only a listing with a delimiter shows them.
    fn delete_emptied(&self) -> io::Result<()> {
        if self.client.may_have_directories {
            for path in self.list(Some("/"))?.1 {
                if path != self.path {
                    Self { path, ..self.clone() }.delete_emptied()?;
                }
            }
        }
        self.delete()?.wait()
    }

    fn delete(&self) -> io::Result<Pending<()>> {
        self.start(SHORT, |key| async move {
            match key.store.delete(&key.path).await {
                Err(Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        })
    }
}

/// An object of a known length; it may not change while it is read.
struct Opened {
    key: Key,
    len: u64,
    e_tag: Option<String>,
}

impl Object for Opened {
    fn len(&self) -> u64 {
        self.len
    }

    fn version(&self) -> Option<String> {
        self.e_tag.clone()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if at.checked_add(into.len() as u64).is_none_or(|end| end > self.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let _reading = Reading::begin();
        let mut ranges = Vec::from_iter(into.chunks_mut(RANGE));
        let mut unsent = 0..ranges.len();
        let mut window = Window::new();
        loop {
            for index in unsent.by_ref().take(RANGES_IN_FLIGHT - window.len()) {
                let start = at + (index * RANGE) as u64;
                window.start(index, self.key.get(start, ranges[index].len(), self.version()))?;
            }
            let Some((index, (bytes, _))) = window.next_result()? else { return Ok(()) };
            if bytes.len() != ranges[index].len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            ranges[index].copy_from_slice(&bytes);
        }
    }

    fn request_cost(&self) -> u64 {
        REQUEST_COST
    }
}
