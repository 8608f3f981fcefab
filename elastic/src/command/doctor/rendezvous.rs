//! How the nodes of `doctor --cluster` exchange results: through the checkpoint folder, which a job
//! needs anyway, and which still works when the network between the nodes does not.
//!
//! Files of earlier runs may lie there, and clocks may differ. So each node publishes a random
//! nonce and those that it has read. A node is present once its file contains the reader's nonce.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use dcp::Dir;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

const POLL: Duration = Duration::from_millis(100);
const MAX_FILE_BYTES: u64 = 16 << 20;
const STOP: &str = "stop";

#[derive(Serialize, Deserialize)]
struct Hello {
    nonce: Uuid,
    seen: BTreeSet<Uuid>,
}

pub(super) struct Rendezvous {
    root: Dir,
    node: String,
    members: BTreeSet<String>,
    /// Names this run, identically on all nodes.
    pub(super) id: String,
}

impl Rendezvous {
    /// Waits until `count` nodes are present, this one included.
    pub(super) fn meet(root: Dir, node: &str, count: usize, limit: Duration) -> Result<Self> {
        let mut this =
            Self { root, node: node.into(), members: BTreeSet::new(), id: String::new() };
        let (nonce, deadline) = (Uuid::new_v4(), Instant::now() + limit);
        let mut hello = Hello { nonce, seen: BTreeSet::from([nonce]) };
        write(&this.root, node, &hello)?;
        loop {
            let mut present: BTreeMap<String, Hello> = read_all(&this.root);
            let known = hello.seen.len();
            hello.seen.extend(present.values().map(|other| other.nonce));
            if hello.seen.len() > known {
                write(&this.root, node, &hello)?;
            }
            present.retain(|_, other| other.seen.contains(&nonce));
            if present.len() == count && present.get(node).is_some_and(|own| own.nonce == nonce) {
                let id = present.values().fold(0, |id, other| id ^ other.nonce.as_u64_pair().1);
                this.id = format!("{id:016x}");
                this.members = present.into_keys().collect();
                return Ok(this);
            }
            if present.len() > count || Instant::now() > deadline {
                bail!(
                    "expected {count} nodes in {}, but found {} ({}). Start every node with a name \
                     of its own (--node-id), and with one checkpoint.folder that all of them share",
                    this.root.path().display(),
                    present.len(),
                    list(present.keys()),
                );
            }
            sleep(POLL);
        }
    }

    /// The shared folder of one stage of this run.
    pub(super) fn folder(&self, stage: &str) -> Dir {
        self.root.join(&self.id).join(stage)
    }

    /// Publishes `value`. Returns all nodes' values, and the nodes that sent none within `limit`.
    pub(super) fn all_gather<T: Serialize + DeserializeOwned>(
        &self,
        stage: &str,
        value: &T,
        limit: Duration,
    ) -> Result<(BTreeMap<String, T>, Vec<&String>)> {
        let (folder, deadline) = (self.folder(stage), Instant::now() + limit);
        write(&folder, &self.node, value)?;
        loop {
            let all = read_all(&folder);
            let missing: Vec<_> = self.members.iter().filter(|it| !all.contains_key(*it)).collect();
            if missing.is_empty() || Instant::now() > deadline {
                return Ok((all, missing));
            }
            sleep(POLL);
        }
    }

    /// Tells the other nodes that a stage has failed. If that fails too, they time out.
    pub(super) fn stop(&self, stage: &str) {
        let folder = self.folder(stage);
        let _ = folder.make().and_then(|()| folder.claim(STOP, b""));
    }

    pub(super) fn is_stopped(&self, stage: &str) -> bool {
        self.folder(stage).list().is_ok_and(|names| names.iter().any(|name| name == STOP))
    }
}

impl Drop for Rendezvous {
    /// The last node to leave deletes the run's folder.
    fn drop(&mut self) {
        let _ = self.root.remove(&format!("{}.json", self.node));
        let is_member = |name: &String| self.members.contains(name.trim_end_matches(".json"));
        if !self.id.is_empty() && self.root.list().is_ok_and(|names| !names.iter().any(is_member)) {
            let _ = self.root.remove(&self.id);
        }
    }
}

pub(super) fn list(names: impl IntoIterator<Item = impl ToString>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

fn write(folder: &Dir, node: &str, value: &impl Serialize) -> Result<()> {
    let json = serde_json::to_vec(value)?;
    folder.make()?;
    Ok(folder.replace(&format!("{node}.json"), &json)?)
}

/// Skips what cannot be read: callers try again until their deadline.
fn read_all<T: DeserializeOwned>(folder: &Dir) -> BTreeMap<String, T> {
    let read = |name: String| {
        let node = name.strip_suffix(".json")?.to_owned();
        Some((node, serde_json::from_slice(&folder.read(&name, MAX_FILE_BYTES).ok()?).ok()?))
    };
    folder.list().unwrap_or_default().into_iter().filter_map(read).collect()
}
