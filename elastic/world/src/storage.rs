//! The checkpoint folder that all nodes of a world share: a [`Storage`] in memory,
//! under the same [`dcp::Folder`] that real nodes use.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use actors::agent::folder::storage::SharedFolder;
use dcp::{
    Checkpoint, Dir, Folder,
    storage::{Object, Storage, Upload},
};
use job::reforming::Pulse;
use job_types::NodeId;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    history::History,
    views::{Access, View},
};

pub(crate) const BUCKET: &str = "simulated://checkpoints";

/// What another node does at the same time.
type Meanwhile = Box<dyn FnOnce() + Send>;

/// The storage as one node sees it. Clones share everything.
///
/// It counts the requests that `dcp::storage::Remote` makes for each method.
#[derive(Clone, Default)]
pub(crate) struct Memory {
    shared: Arc<Mutex<State>>,
    /// The folder of [`Access::OtherFolder`].
    own: Arc<Mutex<State>>,
    view: Arc<View>,
    shards_read: Arc<AtomicU64>,
}

/// The folder as one agent has it open.
pub(crate) struct Mount {
    memory: Memory,
    folder: Folder,
}

impl Mount {
    pub(crate) fn shards_read(&self) -> u64 {
        self.memory.shards_read.load(Ordering::Relaxed)
    }
}

impl SharedFolder for Mount {
    fn folder(&self) -> &Folder {
        &self.folder
    }

    fn read_pulse(&self) -> Option<Pulse> {
        self.memory.read(1).ok()?.pulse
    }

    fn write_pulse(&self, pulse: Pulse) -> io::Result<()> {
        self.memory.write(1)?.pulse = Some(pulse);
        Ok(())
    }

    fn read_sidecar(&self, name: &str) -> Option<Vec<u8>> {
        self.memory.read(1).ok()?.files.get(&format!("ledger/{name}")).map(|file| file.to_vec())
    }

    fn write_sidecar(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.memory.replace(&format!("ledger/{name}"), bytes)
    }

    /// Simulated nodes link without addresses.
    fn peers_of(&self, _: &NodeId) -> Vec<SocketAddr> {
        Vec::new()
    }
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, Arc<Vec<u8>>>,
    pulse: Option<Pulse>,
    meanwhile: Option<Meanwhile>,
    is_full: bool,
    is_bucket: bool,
}

impl Memory {
    /// The folder as a process sees it that opens it now.
    pub(crate) fn open(&self) -> Folder {
        Folder::look(Dir::new(Arc::new(self.clone()), ""))
    }

    /// Lets another node be faster: it acts between the next look of this one and
    /// the file that this one claims then (LG-1).
    pub(crate) fn meanwhile(&self, act: impl FnOnce() + Send + 'static) {
        self.shared.lock().meanwhile = Some(Box::new(act));
    }

    /// Nobody claimed anything: the other node is not faster.
    pub(crate) fn after(&self) {
        let late = self.shared.lock().meanwhile.take();
        late.into_iter().for_each(|act| act());
    }

    /// The same storage, as another machine sees it.
    pub(crate) fn for_new_node(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), ..Self::default() }
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn make_bucket(&self) {
        self.shared.lock().is_bucket = true;
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.shared.lock().is_bucket
    }

    pub(crate) fn mount(&self) -> Arc<Mount> {
        let memory = Self { shards_read: Arc::default(), ..self.clone() };
        Arc::new(Mount { folder: memory.open(), memory })
    }

    /// Flips a bit in the middle of a file whose key begins and ends so.
    pub(crate) fn damage(&self, begin: &str, end: &str) -> bool {
        let mut state = self.shared.lock();
        let found = |key: &&String| key.starts_with(begin) && key.ends_with(end);
        let Some(key) = state.files.keys().find(found).cloned() else { return false };
        let Some(file) = state.files.get_mut(&key) else { return false };
        let bytes = Arc::make_mut(file);
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 1;
        }
        true
    }

    /// What a checkpoint holds, as a rank reads it, published or in its stage.
    pub(crate) fn load(&self, step: u64, stage: &str) -> Result<History, String> {
        let published = format!("step-{step}");
        let there = self.read(0).is_ok_and(|state| state.exists(&published));
        let key = if there { published } else { format!(".stage-{stage}") };
        let dir = Dir::new(Arc::new(self.clone()), &key);
        let checkpoint = Checkpoint::open_in(dir).map_err(|error| error.to_string())?;
        let mut found: Option<History> = None;
        for name in checkpoint.objects() {
            let value = checkpoint.object(name).map_err(|error| error.to_string())?;
            let history = value.as_str().and_then(|text| text.parse().ok());
            let history = history.ok_or_else(|| format!("{name} is no history"))?;
            if found.as_ref().is_some_and(|found| *found != history) {
                return Err(format!("{name} is another state than the shares before it"));
            }
            found = Some(history);
        }
        found.ok_or_else(|| "it holds nothing".into())
    }

    /// While it is full, no file can be written.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.shared.lock().is_full = is_full;
    }

    /// The node's folder, for a read that takes so many requests.
    fn read(&self, requests: u64) -> io::Result<MutexGuard<'_, State>> {
        self.view.count(requests);
        match self.view.access() {
            Access::Works | Access::ReadOnly => Ok(self.shared.lock()),
            Access::Failing => Err(io::ErrorKind::PermissionDenied.into()),
            Access::OtherFolder => Ok(self.own.lock()),
        }
    }

    /// The same for a rename or a removal, which need no space.
    fn change(&self, requests: u64) -> io::Result<MutexGuard<'_, State>> {
        let state = self.read(requests)?;
        match self.view.access() {
            Access::ReadOnly => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
            _ => Ok(state),
        }
    }

    fn write(&self, requests: u64) -> io::Result<MutexGuard<'_, State>> {
        let state = self.change(requests)?;
        if state.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(state) }
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memory")
    }
}

/// Everything below a folder.
fn below(folder: &str) -> String {
    if folder.is_empty() { String::new() } else { format!("{folder}/") }
}

impl State {
    fn in_folder(&self, folder: &str) -> impl Iterator<Item = (&String, &Arc<Vec<u8>>)> {
        let prefix = below(folder);
        self.files.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix))
    }

    fn exists(&self, key: &str) -> bool {
        self.files.contains_key(key) || self.in_folder(key).next().is_some()
    }
}

impl Storage for Memory {
    fn path(&self, key: &str) -> PathBuf {
        PathBuf::from(if self.is_bucket() { BUCKET } else { "checkpoints" }).join(key)
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Object>> {
        let is_shard = key.ends_with(".distcp");
        // The shards of a checkpoint are opened together.
        let requests = u64::from(!is_shard || key.contains("/__0_"));
        let file = self.read(requests)?.files.get(key).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Opened(file, is_shard.then(|| Arc::clone(&self.shards_read)))))
    }

    fn parallelism(&self) -> usize {
        1
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let (state, prefix) = (self.read(1)?, below(folder).len());
        let mut names: Vec<String> = Vec::new();
        for (key, _) in state.in_folder(folder) {
            let name = key[prefix..].split('/').next().unwrap_or_default();
            if names.last().is_none_or(|last| last != name) {
                names.push(name.to_owned());
            }
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        Ok(self.read(2)?.exists(key))
    }

    fn file_exists(&self, key: &str) -> io::Result<bool> {
        Ok(self.read(1)?.exists(key))
    }

    fn make_folder(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, key: &str) -> io::Result<Box<dyn Upload>> {
        let mut state = self.write(1)?;
        if state.exists(key) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.files.insert(key.to_owned(), Arc::default());
        Ok(Box::new(Writing { storage: self.clone(), key: key.to_owned(), bytes: Vec::new() }))
    }

    fn claim(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.after();
        let mut state = self.write(1)?;
        if state.exists(key) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.files.insert(key.to_owned(), Arc::new(bytes.to_vec()));
        Ok(())
    }

    fn replace(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.after();
        self.write(1)?.files.insert(key.to_owned(), Arc::new(bytes.to_vec()));
        Ok(())
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn renames(&self) -> bool {
        !self.is_bucket()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.change(1)?;
        if !state.exists(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if state.exists(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let moved: Vec<String> = state.in_folder(from).map(|(key, _)| key.clone()).collect();
        for key in moved {
            if let Some(file) = state.files.remove(&key) {
                state.files.insert(format!("{to}{}", &key[from.len()..]), file);
            }
        }
        Ok(())
    }

    fn remove(&self, key: &str) -> io::Result<()> {
        let prefix = below(key);
        self.change(2)?.files.retain(|name, _| name != key && !name.starts_with(&prefix));
        Ok(())
    }

    fn remove_file(&self, key: &str) -> io::Result<()> {
        self.change(1)?.files.remove(key);
        Ok(())
    }
}

struct Opened(Arc<Vec<u8>>, Option<Arc<AtomicU64>>);

impl Object for Opened {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if let Some(reads) = self.1.as_ref().filter(|_| at == 0) {
            reads.fetch_add(1, Ordering::Relaxed);
        }
        let bytes = self.0.get(at as usize..).and_then(|bytes| bytes.get(..into.len()));
        into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// A file of which others see nothing until it is finished: its process may end.
struct Writing {
    storage: Memory,
    key: String,
    bytes: Vec<u8>,
}

impl Upload for Writing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        self.storage.change(1)?.files.insert(self.key, Arc::new(self.bytes));
        Ok(())
    }
}
