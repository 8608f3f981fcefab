//! Where a node keeps its store: a group that is formed again is another group,
//! with stores of its own (ID-1, LG-3).
//!
//! ```text
//! <node>/raft.redb, identity.pem           of the era in which it first came
//! <node>/era-<n>/raft.redb, identity.pem   of a later one
//! ```
//!
//! `identity.pem` is written last: a home without one was never moved into.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use dcp::Folder;
use job::state::{JobState, Phase};
use job_types::{Era, NodeId};
use transport::control::Identity;

use crate::{
    agent::{ending::Error, folder::ledger},
    control_group::{Founding, Store},
};

pub(super) const IDENTITY: &str = "identity.pem";
const STORE: &str = "raft.redb";

/// Where the founder of the home's era lets others in.
const FOUNDER: &str = "founder";

/// A node's store in its newest era.
pub(super) struct Home {
    pub(super) store: Store,
    /// Set if the store belongs to a member.
    pub(super) identity: Option<Identity>,
    /// The first state of a store that has just been admitted.
    pub(super) founding: Option<Founding>,
}

impl Home {
    /// Opens the store, and removes those of older eras.
    pub(super) fn open(node_folder: &Path, node: &NodeId) -> Result<Self, Error> {
        let home = current(node_folder);
        leave_older(node_folder, &home);
        let mut store = open_store(&home)?;
        let identity_path = home.join(IDENTITY);
        // A purge by age takes the identity, which is written once, and leaves the store. Without its
        // key the store cannot vote again, so the node enters as it does after losing its disk.
        if store.founding().is_some() && matches!(identity_path.try_exists(), Ok(false)) {
            let path = home.join(STORE);
            fs::remove_file(&path).map_err(Error::file("cannot remove", &path))?;
            drop(store);
            store = open_store(&home)?;
        }
        let identity = match identity_path.exists() && store.founding().is_some() {
            true => Some(Identity::load(&identity_path).map_err(Error::control)?),
            false => None,
        };
        if let Some(other) = identity.as_ref().map(Identity::node)
            && other != node
        {
            return Err(Error::Refused(format!(
                "{} is a copy of the folder of node {other} and contains its Raft store: remove it, \
                 so that node {node} can join with a new store",
                node_folder.display(),
            )));
        }
        Ok(Self { store, identity, founding: None })
    }

    pub(super) fn is_member(&self) -> bool {
        self.identity.is_some()
    }

    /// The job in the store, if that is a member's.
    pub(super) fn stored_job(&self) -> Result<Option<JobState>, Error> {
        if !self.is_member() {
            return Ok(None);
        }
        let states = self.store.states::<JobState>();
        let (mut committed, logged) = states.map_err(|error| Error::Group(error.into()))?;
        // CKPT-1: the commit index is stored lazily, and a checkpoint is complete once it is logged.
        committed.set_recovery_marks(logged.recovery_marks().to_vec());
        committed.checkpoints = logged.checkpoints;
        // RES-1: the old group would commit a stop that is only logged, and exit.
        let has_logged_stop = matches!(logged.phase, Phase::Stopping | Phase::Stopped);
        if committed.phase == Phase::Running && has_logged_stop {
            committed.phase = Phase::Stopping;
        }
        Ok(Some(committed))
    }

    /// Makes the store a member's.
    pub(super) fn accept(&mut self, identity: Identity, founding: Founding) -> Result<(), Error> {
        identity.save(&self.store.dir().join(IDENTITY)).map_err(Error::control)?;
        self.identity = Some(identity);
        self.founding = Some(founding);
        Ok(())
    }

    /// The address of the era's founder, if this node followed it after a lost quorum.
    pub(super) fn founder(&self) -> Option<String> {
        let text = fs::read_to_string(self.store.dir().join(FOUNDER)).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    }
}

pub(super) fn open_store(home: &Path) -> Result<Store, Error> {
    Store::open(home).map_err(|error| Error::Group(error.into()))
}

/// The newest home that is complete, or else the first.
fn current(node: &Path) -> PathBuf {
    eras(node)
        .into_iter()
        .rev()
        .map(|era| of_era(node, era))
        .find(|home| home.join(IDENTITY).exists())
        .unwrap_or_else(|| node.to_owned())
}

/// The home of a later era.
pub(super) fn of_era(node: &Path, era: Era) -> PathBuf {
    node.join(format!("era-{era}"))
}

/// Notes whom to ask in a home's era.
pub(super) fn note_founder(home: &Path, address: &str) -> io::Result<()> {
    fs::write(home.join(FOUNDER), address)
}

/// Removes the homes of eras that are over: no vote of them may be given again.
fn leave_older(node: &Path, home: &Path) {
    if home == node {
        return;
    }
    for name in [STORE, IDENTITY] {
        let _ = fs::remove_file(node.join(name));
    }
    for older in eras(node).into_iter().map(|era| of_era(node, era)) {
        if older != home {
            let _ = fs::remove_dir_all(older);
        }
    }
}

fn eras(node: &Path) -> Vec<Era> {
    let entries = fs::read_dir(node).into_iter().flatten().flatten();
    let era = |entry: fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix("era-")?.parse().ok().map(Era)
    };
    let mut eras: Vec<Era> = entries.filter_map(era).collect();
    eras.sort_unstable();
    eras
}

/// Whether a running agent holds the store in this node folder.
#[must_use]
pub fn is_in_use(node_folder: &Path) -> bool {
    let lock = fs::File::open(current(node_folder).join("raft.lock"));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

/// Whether a node folder holds the store of another job than the checkpoint folder's.
#[must_use]
pub fn is_of_another_job(node_folder: &Path, folder: &Folder) -> bool {
    let path = current(node_folder).join(IDENTITY);
    Identity::load(&path).is_ok_and(|identity| ledger::owner(folder) != Ok(Some(identity.job())))
}
