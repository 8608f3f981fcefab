//! The checkpoint folder that all nodes of a world share: a [`Storage`] in memory,
//! under the same [`dcp::Folder`] that real nodes use.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use actors::agent::storage::SharedFolder;
use dcp::{
    Checkpoint, Dir, Folder,
    storage::{Object, Storage, Upload},
};
use job::{NodeId, reforming::Pulse};

use crate::history::History;

/// What another node does at the same time.
type Meanwhile = Box<dyn FnOnce() + Send>;

/// Files by key, and how many shard files were read through this mount. Clones share both.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<Mutex<State>>, Arc<AtomicU64>);

/// The folder as one agent has it open.
pub(crate) struct Mount {
    memory: Memory,
    folder: Folder,
}

impl Mount {
    pub(crate) fn shards_read(&self) -> u64 {
        self.memory.1.load(Ordering::Relaxed)
    }
}

impl SharedFolder for Mount {
    fn folder(&self) -> &Folder {
        &self.folder
    }

    fn read_pulse(&self) -> Option<Pulse> {
        self.memory.state().pulse
    }

    fn write_pulse(&self, pulse: Pulse) -> io::Result<()> {
        self.memory.writable()?.pulse = Some(pulse);
        Ok(())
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
}

impl Memory {
    /// The folder as a process sees it that opens it now.
    pub(crate) fn open(&self) -> Folder {
        Folder::look(Dir::new(Arc::new(self.clone()), ""))
    }

    /// Lets another node be faster: it acts between the next look of this one and
    /// the file that this one claims then (LG-1).
    pub(crate) fn meanwhile(&self, act: impl FnOnce() + Send + 'static) {
        self.state().meanwhile = Some(Box::new(act));
    }

    /// Nobody claimed anything: the other node is not faster.
    pub(crate) fn after(&self) {
        let late = self.state().meanwhile.take();
        late.into_iter().for_each(|act| act());
    }

    pub(crate) fn mount(&self) -> Arc<Mount> {
        let memory = Self(Arc::clone(&self.0), Arc::default());
        Arc::new(Mount { folder: memory.open(), memory })
    }

    /// Flips a bit in the middle of a file whose key begins and ends so.
    pub(crate) fn damage(&self, begin: &str, end: &str) -> bool {
        let mut state = self.state();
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
        let there = self.state().exists(&published);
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
        self.state().is_full = is_full;
    }

    fn writable(&self) -> io::Result<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| !state.is_full).ok_or(io::ErrorKind::StorageFull.into())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        PathBuf::from("checkpoints").join(key)
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Object>> {
        let file = self.state().files.get(key).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Opened(file, key.ends_with(".distcp").then(|| Arc::clone(&self.1)))))
    }

    fn parallelism(&self) -> usize {
        1
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let (state, prefix) = (self.state(), below(folder).len());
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
        Ok(self.state().exists(key))
    }

    fn make_folder(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, key: &str) -> io::Result<Box<dyn Upload>> {
        let mut state = self.writable()?;
        if state.exists(key) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.files.insert(key.to_owned(), Arc::default());
        Ok(Box::new(Writing { storage: self.clone(), key: key.to_owned(), bytes: Vec::new() }))
    }

    fn claim(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.after();
        let mut state = self.writable()?;
        if state.exists(key) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.files.insert(key.to_owned(), Arc::new(bytes.to_vec()));
        Ok(())
    }

    fn replace(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        self.after();
        self.writable()?.files.insert(key.to_owned(), Arc::new(bytes.to_vec()));
        Ok(())
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn renames(&self) -> bool {
        true
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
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
        self.state().files.retain(|name, _| name != key && !name.starts_with(&prefix));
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
        self.storage.state().files.insert(self.key, Arc::new(self.bytes));
        Ok(())
    }
}
