//! Downloads from the Hugging Face hub into the cache that its Python client also uses. There,
//! `snapshots/COMMIT/NAME` links to `blobs/ETAG`, and `refs/BRANCH` holds a commit.

mod access;
mod environment;

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Component, Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use common::{console, print::bytes};
use reqwest::{Client, RequestBuilder, Response, StatusCode, header, redirect::Policy};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

pub use self::access::{has_token, needs_token};
pub(super) use self::environment::prefers_cached_datasets;
use self::environment::{DATASETS_OFFLINE, cache_folder, is_true, offline, token, variable};
use super::{
    CONFIG_FILE,
    assets::{is_asset, read_file},
    cache_file::{self, Partial},
    left_out::say_once,
    peft,
    published::{MAX_OTHER_BYTES, is_copied},
    retry::{Failure, Retry, requested_wait, retry},
    weights,
};

const USER_AGENT: &str = concat!("elastic/", env!("CARGO_PKG_VERSION"));
const PARALLEL_DOWNLOADS: usize = 4;
/// Downloads of this many bytes are announced, and resumed by the next process.
const LARGE: u64 = 50_000_000;
/// `MAX_HTTP_DOWNLOAD_SIZE` of the Python client.
const MAX_HTTP_SIZE: u64 = 50_000_000_000;
/// From this many files on, the hub may cut the list in a repository's description short.
const RELIABLE_SIBLINGS: usize = 1000;
/// Pages of a repository's tree, which have 1,000 entries each.
const MAX_PAGES: usize = 10_000;
const NO_PROGRESS: fn() -> u64 = || 0;

static UNAVAILABLE: AtomicBool = AtomicBool::new(false);

/// Which files of a model are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Files {
    /// Configuration, tokenizer and chat templates.
    Assets,
    /// The same, but the repository need not hold a model.
    Tokenizer,
    /// Also the weights.
    All,
    /// The assets and the other files that are no weights, such as the license.
    Description,
    /// Those, and the weights.
    Everything,
}

impl Files {
    fn has_weights(self) -> bool {
        matches!(self, Self::All | Self::Everything)
    }
}

/// Whether this process has given up on the hub, because of an outage or a rate limit. The same
/// command may then succeed later.
pub fn was_unavailable() -> bool {
    UNAVAILABLE.load(Ordering::Relaxed)
}

/// Records that a child process has given up on the hub.
pub fn set_unavailable() {
    UNAVAILABLE.store(true, Ordering::Relaxed);
}

/// Whether a revision is a full commit hash, rather than a branch or tag.
pub fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a text has the form `MODEL` or `OWNER/MODEL`.
pub(super) fn is_name(text: &str) -> bool {
    let is_valid = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    text.splitn(2, '/').all(is_valid)
}

/// The snapshot folder of a model, after downloading the `files` that it lacks.
pub(super) fn snapshot(name: &str, revision: &str, files: Files) -> Result<PathBuf> {
    ensure!(is_relative(revision), "{revision:?} is not a branch, tag or commit");
    let repo = Repo { cache: cache_folder()?, kind: Kind::Model, name };
    if let Some(offline) = offline() {
        let folder = repo.cached(revision);
        // Other clients may have cached weights in any format that a local folder can have.
        let is_empty =
            |folder: &PathBuf| !weights::are_local(folder) && weights::open_files(folder).is_err();
        if files.has_weights() && folder.as_ref().is_some_and(is_empty) {
            bail!(
                "its weights are not in the cache {}, and {offline} is set: unset it, or download \
                 them with `hf download {name}`",
                repo.cache.display()
            );
        }
        return folder.with_context(|| {
            format!(
                "there is no such folder, {offline} is set, and revision {revision} is not in the \
                 cache {}: download it with `hf download {name}`",
                repo.cache.display()
            )
        });
    }
    // The caller may be on a thread of another runtime.
    let fetch = || Hub::new(repo)?.fetch(revision, files);
    std::thread::scope(|scope| joined(scope.spawn(fetch))).map_err(|failure| match failure.retry {
        Retry::Never => failure.into(),
        _ => anyhow!("there is no such folder, and {}", failure.reported()),
    })
}

/// A commit of a dataset.
pub(super) struct Dataset<'a> {
    hub: Hub<'a>,
    info: Info,
}

/// The files of a commit.
pub(super) struct Listing {
    pub(super) files: Vec<String>,
    /// Set if there may be more.
    pub(super) warning: Option<String>,
}

/// Calls `read` with a dataset on the hub.
pub(super) fn dataset<T: Send>(
    name: &str,
    revision: &str,
    read: impl FnOnce(&Dataset) -> Result<T> + Send,
) -> Result<T> {
    if let Some(offline) = offline() {
        let message = format!(
            "{offline} is set, and elastic's cache lacks the files of this path: run the command \
             once without {offline}, or run `hf download --repo-type dataset {name} --local-dir \
             DIR` elsewhere, and give the split's files in DIR"
        );
        return Err(Failure::from(message).into());
    }
    if is_true(DATASETS_OFFLINE) {
        console::err(&format!(
            "elastic: warning: downloading {name}, which is not cached, although \
             {DATASETS_OFFLINE} is set: to forbid that, set HF_HUB_OFFLINE"
        ));
    }
    let cache = cache_folder().map_err(Failure::from)?;
    let fetch = || {
        let hub = Hub::new(Repo { cache, kind: Kind::Dataset, name })?;
        let info = retry(NO_PROGRESS, || hub.info(revision))?;
        read(&Dataset { hub, info })
    };
    std::thread::scope(|scope| joined(scope.spawn(fetch)))
}

impl Dataset<'_> {
    pub(super) fn commit(&self) -> &str {
        &self.info.commit
    }

    pub(super) fn files(&self) -> Result<Listing, Failure> {
        self.hub.files(&self.info)
    }

    /// The files in its description. A large dataset may have more.
    pub(super) fn siblings(&self) -> Vec<String> {
        self.info.siblings.clone()
    }

    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>, Failure> {
        Ok(read_file(&self.download(&[name.to_owned()])?.join(name))?)
    }

    /// Its folder in the cache, after downloading these files.
    pub(super) fn download(&self, names: &[String]) -> Result<PathBuf, Failure> {
        let commit = self.commit();
        self.hub.download_all(commit, names)?;
        Ok(self.hub.repo.snapshot(commit))
    }
}

impl Failure {
    /// The message for a command that gives up.
    pub(super) fn reported(self) -> String {
        if !self.is_transient() {
            return self.message;
        }
        UNAVAILABLE.store(true, Ordering::Relaxed);
        format!("the hub is unavailable: {}; try again later", self.message)
    }
}

#[derive(PartialEq, Eq)]
enum Kind {
    Model,
    Dataset,
}

/// A repository, and its place in the cache.
struct Repo<'a> {
    cache: PathBuf,
    kind: Kind,
    name: &'a str,
}

impl Repo<'_> {
    fn api_path(&self) -> String {
        let kind = if self.kind == Kind::Dataset { "datasets" } else { "models" };
        format!("{kind}/{}", self.name)
    }

    fn folder_name(&self) -> String {
        self.api_path().replace('/', "--")
    }

    fn path(&self, subfolder: &str, name: &str) -> PathBuf {
        self.cache.join(self.folder_name()).join(subfolder).join(name)
    }

    fn snapshot(&self, commit: &str) -> PathBuf {
        self.path("snapshots", commit)
    }

    fn cached(&self, revision: &str) -> Option<PathBuf> {
        let folder = match is_commit(revision) {
            true => self.snapshot(revision),
            false => self.snapshot(&fs::read_to_string(self.path("refs", revision)).ok()?),
        };
        folder.join(CONFIG_FILE).exists().then_some(folder)
    }
}

/// The hub's description of a revision. `siblings` is its term for the paths of the files.
struct Info {
    commit: String,
    siblings: Vec<String>,
}

struct Hub<'a> {
    repo: Repo<'a>,
    endpoint: String,
    has_token: bool,
    /// Sends the token, and follows redirects only within the hub.
    client: Client,
    /// Like `client`, without the token.
    logged_out: Client,
    /// For other hosts. reqwest would send the token again if such a host redirects to itself.
    anonymous: Client,
    timeout: Duration,
    runtime: Runtime,
}

impl<'a> Hub<'a> {
    fn new(repo: Repo<'a>) -> Result<Self, Failure> {
        let endpoint = variable("HF_ENDPOINT").unwrap_or_else(|| "https://huggingface.co".into());
        let endpoint = endpoint.trim_end_matches('/').to_owned();
        let token = token();
        let client = http_client(token.as_deref(), same_origin)?;
        let logged_out = http_client(None, same_origin)?;
        let anonymous = http_client(None, Policy::default)?;
        let seconds = variable("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|text| text.parse().ok());
        let timeout = Duration::from_secs(seconds.unwrap_or(10));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(PARALLEL_DOWNLOADS)
            .enable_all()
            .build()?;
        let has_token = token.is_some();
        Ok(Self { repo, endpoint, has_token, client, logged_out, anonymous, timeout, runtime })
    }

    fn fetch(&self, revision: &str, files: Files) -> Result<PathBuf, Failure> {
        let is_complete = |folder: &PathBuf| !files.has_weights() || weights::are_complete(folder);
        let info = match self.repo.cached(revision).filter(is_complete) {
            None => retry(NO_PROGRESS, || self.info(revision))?,
            Some(folder) => match self.info(revision) {
                Ok(info) => info,
                Err(failure) => {
                    let name = self.repo.name;
                    console::err(&format!("elastic: note: using the cached {name}: {failure}"));
                    return Ok(folder);
                }
            },
        };
        let commit = &info.commit;
        let Listing { files: listed, warning } = self.files(&info)?;
        if let Some(warning) = warning {
            console::err(&format!("elastic: warning: {}: {warning}", self.repo.name));
        }
        let folder = self.repo.snapshot(commit);
        let has = |name: &str| listed.iter().any(|listed| listed == name);
        let needs_model = files.has_weights() || files == Files::Assets && !has(CONFIG_FILE);
        if needs_model && has(peft::CONFIG_FILE) && weights::entry(has).is_err() {
            return Err(format!(
                "it is a PEFT adapter, which is read only from a local folder: run `hf download {} \
                 --local-dir DIR`, and give DIR",
                self.repo.name
            )
            .into());
        }
        let assets = listed.iter().filter(|name| is_asset(name));
        // A snapshot counts as cached once it has its configuration, so that comes last.
        let (config, others): (Vec<_>, Vec<_>) =
            assets.cloned().partition(|name| name == CONFIG_FILE);
        self.download_all(commit, &others)?;
        self.download_all(commit, &config)?;
        if self.repo.cached(revision).as_ref() != Some(&folder) {
            // Only offline mode reads the ref, and the cache may be read-only.
            let file = self.repo.path("refs", revision);
            let _ = create_parent(&file).and_then(|()| fs::write(&file, commit));
        }
        if matches!(files, Files::Description | Files::Everything) {
            let others = listed.iter().filter(|it| is_copied(it) && !folder.join(it).exists());
            others.for_each(|name| self.download_optional(commit, name));
        }
        if files.has_weights() {
            let file_or_index = weights::entry(has)?;
            self.download_all(commit, &[file_or_index.to_owned()])?;
            self.download_all(commit, &weights::shards(&folder, file_or_index)?)?;
        }
        Ok(folder)
    }

    /// The repository's web page.
    fn url(&self) -> String {
        let prefix = if self.repo.kind == Kind::Dataset { "datasets/" } else { "" };
        format!("{}/{prefix}{}", self.endpoint, self.repo.name)
    }

    fn info(&self, revision: &str) -> Result<Info, Failure> {
        let revision = revision.replace('/', "%2F");
        let url = format!("{}/api/{}/revision/{revision}", self.endpoint, self.repo.api_path());
        let info: Value = self.json(self.get(&url, None)?)?;
        let commit = info["sha"].as_str().unwrap_or_default();
        if !is_commit(commit) {
            return Err(format!("{} names the invalid commit {commit:?}", self.endpoint).into());
        }
        let siblings = info["siblings"].as_array().into_iter().flatten();
        Ok(Info { commit: commit.to_owned(), siblings: paths(siblings, "rfilename") })
    }

    /// All files of a commit. Only the tree has all those of a large repository.
    fn files(&self, info: &Info) -> Result<Listing, Failure> {
        let siblings = &info.siblings;
        if (1..RELIABLE_SIBLINGS).contains(&siblings.len()) {
            return Ok(Listing { files: siblings.clone(), warning: None });
        }
        let mut files = Vec::new();
        match self.tree(&info.commit, &mut files) {
            Ok(()) => Ok(Listing { files, warning: None }),
            // A mirror may lack that route.
            Err(failure) if !failure.is_transient() && files.is_empty() && !siblings.is_empty() => {
                let warning = format!(
                    "it may have more than the {} files that {} named, which could not list its tree",
                    siblings.len(),
                    self.endpoint
                );
                Ok(Listing { files: siblings.clone(), warning: Some(warning) })
            }
            Err(failure) => Err(failure),
        }
    }

    fn tree(&self, commit: &str, files: &mut Vec<String>) -> Result<(), Failure> {
        let tree = format!("{}/api/{}/tree/{commit}", self.endpoint, self.repo.api_path());
        let mut query = "recursive=true".to_owned();
        for _ in 0..MAX_PAGES {
            let (entries, next) = retry(NO_PROGRESS, || self.page(&format!("{tree}?{query}")))?;
            files.extend(paths(entries.iter().filter(|entry| entry["type"] == "file"), "path"));
            match next {
                Some(next) => query = next,
                None => return Ok(()),
            }
        }
        Err(format!("its list of files has more than {MAX_PAGES} pages").into())
    }

    /// The entries of a page, and the query for the next one. A mirror may link to another host,
    /// which must not get the token.
    fn page(&self, url: &str) -> Result<(Vec<Value>, Option<String>), Failure> {
        let response = self.get(url, None)?;
        let headers = response.headers().get_all(header::LINK).iter();
        let links =
            headers.filter_map(|value| value.to_str().ok()).flat_map(|text| text.split('<'));
        let mut links = links.filter_map(|link| link.split_once('>'));
        let next = links.find(|(_, parameters)| parameters.replace('"', "").contains("rel=next"));
        let query = next.map(|(url, _)| url.split_once('?').unwrap_or_default().1.to_owned());
        Ok((self.json(response)?, query))
    }

    fn download_all(&self, commit: &str, names: &[String]) -> Result<(), Failure> {
        let download = |name: &String| {
            let context = format!("cannot download {name}");
            self.download(commit, name).map_err(|failure| failure.context(&context))
        };
        std::thread::scope(|scope| {
            let shares = names.chunks(names.len().div_ceil(PARALLEL_DOWNLOADS).max(1));
            let threads: Vec<_> = shares
                .map(|share| scope.spawn(move || share.iter().try_for_each(download)))
                .collect();
            threads.into_iter().try_for_each(joined)
        })
    }

    /// Only warns of a failure: a finished job must not wait out an outage for a license.
    fn download_optional(&self, commit: &str, name: &str) {
        let head = self.head(&self.file_url(commit, name));
        let downloaded = head.and_then(|(_, size)| match size <= MAX_OTHER_BYTES {
            true => self.download(commit, name),
            false => Err(format!("it has {}", bytes(size)).into()),
        });
        if let Err(failure) = downloaded {
            let file = format!("{}/{name}", self.repo.name);
            say_once(format!("warning: {} is not copied: {failure}", file.escape_debug()));
        }
    }

    fn file_url(&self, commit: &str, name: &str) -> String {
        format!("{}/resolve/{commit}/{}", self.url(), percent_encoded(name))
    }

    fn download(&self, commit: &str, name: &str) -> Result<(), Failure> {
        let link = self.repo.snapshot(commit).join(name);
        if link.exists() {
            return Ok(());
        }
        let url = self.file_url(commit, name);
        let (etag, size) = retry(NO_PROGRESS, || self.head(&url))?;
        let blob = self.repo.path("blobs", &etag);
        let lock = self.repo.cache.join(format!(".locks/{}/{etag}.lock", self.repo.folder_name()));
        [&link, &blob, &lock].into_iter().try_for_each(|path| create_parent(path))?;
        let _lock = cache_file::lock(&lock)?;
        if link.exists() {
            return Ok(());
        }
        let up = "../".repeat(1 + name.split('/').count());
        let symlink = || cache_file::symlink(&format!("{up}blobs/{etag}"), &blob);
        // Without symlinks the snapshot holds the file itself, as it does for the Python client.
        let target = if symlink()?.is_some() { &blob } else { &link };
        if !target.exists() {
            let partial = Partial::create(&blob, size >= LARGE)?;
            let filled = if blob.exists() {
                fs::copy(&blob, partial.path()).map(drop).map_err(Failure::from)
            } else {
                if size >= LARGE {
                    let file = format!("{}/{name}", self.repo.name);
                    console::err(&format!("elastic: downloading {file} ({})", bytes(size)));
                }
                self.complete(&url, &partial, &etag, size)
            };
            let result = filled.and_then(|()| Ok(partial.publish(target)?));
            // Another node may have finished first, and removed this one's file.
            if !target.exists() {
                result?;
            }
        }
        // The rename replaces a dangling link, or one that another node has just made.
        Ok(symlink()?.map_or(Ok(()), |symlink| symlink.publish(&link))?)
    }

    /// Downloads what a file lacks, and verifies it.
    fn complete(&self, url: &str, partial: &Partial, etag: &str, size: u64) -> Result<(), Failure> {
        let file = File::options().create(true).append(true).open(partial.path())?;
        let length = || file.metadata().map_or(0, |metadata| metadata.len());
        match retry(length, || self.append(url, &file, size)) {
            // A mirror may serve it, so it is tried first.
            Err(Failure { message, .. }) if size > MAX_HTTP_SIZE && length() == 0 => {
                return Err(format!(
                    "{message}; the hub serves files above 50 GB only through Xet: fill the cache \
                     with `hf download {}`",
                    self.repo.name
                )
                .into());
            }
            result => result?,
        }
        if length() != size || !matches_etag(partial.path(), etag)? {
            partial.discard();
            return Err("its size or SHA-256 differs from the hub's: try again".to_owned().into());
        }
        Ok(file.sync_all()?)
    }

    /// The ETag and size of a file, from the hub itself: its CDN has other ETags.
    fn head(&self, url: &str) -> Result<(String, u64), Failure> {
        let request = self.client.head(url).header(header::ACCEPT_ENCODING, "identity");
        let response = self.send(request)?;
        let header = |names: [&str; 2]| {
            names.into_iter().find_map(|name| response.headers().get(name)?.to_str().ok())
        };
        let etag = header(["x-linked-etag", "etag"])
            .map(|etag| etag.trim_start_matches("W/").replace('"', ""))
            .filter(|etag| is_name(etag) && !etag.contains('/'));
        let size = header(["x-linked-size", "content-length"]).and_then(|size| size.parse().ok());
        etag.zip(size).ok_or_else(|| format!("{url} has no ETag or size: check HF_ENDPOINT").into())
    }

    /// Downloads the rest of a file.
    fn append(&self, url: &str, mut file: &File, size: u64) -> Result<(), Failure> {
        let mut done = file.metadata()?.len();
        if done >= size {
            return Ok(());
        }
        let mut response = self.get(url, Some(done))?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            file.set_len(0)?;
            done = 0;
        }
        while done < size {
            let chunk = self.wait(response.chunk())?;
            let chunk = chunk.ok_or_else(|| transient(format!("got {done} of {size} bytes")))?;
            file.write_all(&chunk)?;
            done += chunk.len() as u64;
        }
        Ok(())
    }

    /// Requests a URL of the hub from a byte `offset` on, and follows its redirects.
    fn get(&self, url: &str, offset: Option<u64>) -> Result<Response, Failure> {
        let send = |request: RequestBuilder| match offset {
            Some(offset) => self.send(request.header(header::RANGE, format!("bytes={offset}-"))),
            None => self.send(request),
        };
        let response = send(self.client.get(url))?;
        if response.status().is_redirection()
            && let Some(location) = response.headers().get(header::LOCATION)
            && let Ok(target) = response.url().join(&String::from_utf8_lossy(location.as_bytes()))
        {
            return send(self.anonymous.get(target));
        }
        Ok(response)
    }

    fn send(&self, request: RequestBuilder) -> Result<Response, Failure> {
        let again = request.try_clone().filter(|_| self.has_token);
        let mut response = self.wait(async { request.send().await })?;
        // The hub refuses an expired login even for a public repository. Only the Python client
        // renews a login.
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(again) = again
        {
            response = self.wait(async { self.logged_out.execute(again.build()?).await })?;
        }
        let status = response.status();
        let endpoint = &self.endpoint;
        let code = response.headers().get("x-error-code").and_then(|code| code.to_str().ok());
        let access = match self.has_token {
            true => {
                "check with `hf auth whoami` that HF_TOKEN or your login is valid, has not \
                     expired, and has access"
            }
            false => "set HF_TOKEN",
        };
        let (what, key) = match self.repo.kind {
            Kind::Dataset => ("dataset", "revision"),
            Kind::Model => ("model", "model.revision"),
        };
        let advice = match (status.as_u16(), code) {
            (..400, _) => return Ok(response),
            (408 | 429 | 500.., _) => {
                let retry = requested_wait(status, response.headers());
                return Err(Failure { message: format!("{endpoint} answers {status}"), retry });
            }
            (_, Some("GatedRepo")) => {
                format!("the {what} is gated; accept its terms at {} and {access}", self.url())
            }
            (_, Some("RevisionNotFound")) => format!("the {what} has no such {key}"),
            (_, Some("EntryNotFound")) => format!("the {what} has no such file"),
            _ => format!("no folder or public {what} has this name; if it is private, {access}"),
        };
        Err(format!("{endpoint} answers {status}: {advice}").into())
    }

    fn json<T: DeserializeOwned>(&self, response: Response) -> Result<T, Failure> {
        serde_json::from_slice(&self.wait(response.bytes())?)
            .map_err(|error| transient(format!("the request to {} failed: {error}", self.endpoint)))
    }

    fn wait<T>(&self, future: impl Future<Output = reqwest::Result<T>>) -> Result<T, Failure> {
        let Self { endpoint, timeout, .. } = self;
        match self.runtime.block_on(async { tokio::time::timeout(*timeout, future).await }) {
            Ok(result) => result.map_err(|error| {
                Failure::from(error).context(&format!("the request to {endpoint} failed"))
            }),
            Err(_) => Err(transient(format!(
                "{endpoint} is silent for {timeout:?} (HF_HUB_DOWNLOAD_TIMEOUT)"
            ))),
        }
    }
}

fn http_client(token: Option<&str>, redirects: fn() -> Policy) -> Result<Client, Failure> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut headers = header::HeaderMap::new();
    if let Some(token) = token {
        let value = format!("Bearer {token}").parse();
        let value = value.map_err(|error| format!("Invalid header value {error}"))?;
        headers.insert(header::AUTHORIZATION, value);
    }
    let builder = || {
        Client::builder()
            .user_agent(USER_AGENT)
            .default_headers(headers.clone())
            .redirect(redirects())
    };
    // A machine without root certificates can still use its cache, or a mirror without TLS.
    Ok(builder().build().or_else(|_| builder().tls_certs_only([]).build())?)
}

fn same_origin() -> Policy {
    Policy::custom(|attempt| {
        let stays = attempt.previous().iter().all(|url| url.origin() == attempt.url().origin());
        if stays { Policy::default().redirect(attempt) } else { attempt.stop() }
    })
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

/// The paths under a `key` of these entries, without those that would leave the cache.
fn paths<'a>(entries: impl Iterator<Item = &'a Value>, key: &str) -> Vec<String> {
    let paths = entries.filter_map(|entry| entry[key].as_str());
    paths.filter(|path| is_relative(path)).map(str::to_owned).collect()
}

/// Escapes what would end the path of a URL, or be decoded in it.
fn percent_encoded(path: &str) -> String {
    path.replace('%', "%25").replace('#', "%23").replace('?', "%3F").replace('\\', "%5C")
}

/// The ETag of a large file is its SHA-256.
fn matches_etag(path: &Path, etag: &str) -> io::Result<bool> {
    if etag.len() != 64 {
        return Ok(true);
    }
    let mut hash = Sha256::new();
    io::copy(&mut io::BufReader::with_capacity(1 << 20, File::open(path)?), &mut hash)?;
    Ok(hex::encode(hash.finalize()) == etag)
}

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether a path stays inside the folder that it is joined to.
pub(super) fn is_relative(path: &str) -> bool {
    Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

fn transient(message: String) -> Failure {
    Failure { message, retry: Retry::Backoff }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let cache = cache_folder().unwrap_or_default();
        format!("cannot write to the cache {} (HF_HUB_CACHE): {error}", cache.display()).into()
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        if error.is_builder() { cause.to_string().into() } else { transient(cause.to_string()) }
    }
}

#[cfg(test)]
mod tests;
