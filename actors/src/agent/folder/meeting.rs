//! Where nodes without a quorum find each other (LG-3). Blocking.
//!
//! The group's list holds the addresses that its nodes had. When all were killed
//! and come back elsewhere, none can tell the others, so each process start leaves
//! its address in the checkpoint folder, and who has no quorum looks there.
//!
//! In a bucket the address is part of the object's name, so that one listing yields all. Their
//! prefix depends on the URL, so that a copy of a folder does not name the original's nodes.
//!
//! The leader deletes the addresses of departed nodes, and restores those that members lack.

mod pruner;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
};

use dcp::Folder;
use job_types::NodeId;

use super::sidecar;
use crate::clock;
pub(crate) use pruner::Pruner;

/// Before a node's name.
const PREFIX: &str = ".node-";
/// More nodes than this are not dialled.
const MOST: usize = 1024;
/// The latest addresses of other nodes than members that are kept. Those may be about to join.
const SPARE: usize = 16;

/// Records the address under which a node can be met.
pub(crate) fn leave(folder: &Folder, node: &NodeId, address: SocketAddr) -> io::Result<()> {
    let name = match folder.is_bucket() {
        true => format!("{}/{:020}_{address}_{node}", in_bucket(folder), clock::timestamp().0),
        false => format!("{PREFIX}{node}"),
    };
    sidecar::write(folder, &name, address.to_string().as_bytes())
}

/// Records the leader's address, which may not be among the latest ones.
pub(crate) fn announce_leader(folder: &Folder, address: SocketAddr) -> io::Result<()> {
    sidecar::write(folder, &leader_file(folder), address.to_string().as_bytes())
}

/// Leaves one address for each of `members`, and [`SPARE`] others.
fn prune(folder: &Folder, members: &BTreeMap<NodeId, SocketAddr>) -> io::Result<()> {
    let (dir, entries) = (sidecar::dir(folder), entries(folder)?);
    let mut missing: BTreeSet<_> = members.keys().map(NodeId::as_str).collect();
    let others = entries.iter().filter(|entry| !missing.remove(entry.node.as_str()));
    let removed = others.skip(SPARE).try_for_each(|entry| dir.remove(&entry.name));
    removed.map_err(io::Error::other)?;
    // A node that returns from an eviction has not started again, so it writes no address.
    let mut missing = members.iter().filter(|(node, _)| missing.contains(node.as_str()));
    missing.try_for_each(|(node, address)| leave(folder, node, *address))
}

/// Where the leader and the other nodes were met last, as far as it can be read; the leader
/// first, and then the latest start.
pub(crate) fn read(folder: &Folder, me: &NodeId) -> Vec<SocketAddr> {
    let leader = read_file(folder, &leader_file(folder));
    let (entries, mut nodes) = (entries(folder).unwrap_or_default(), BTreeSet::from([me.as_str()]));
    let latest = entries.iter().filter(|entry| nodes.insert(&entry.node)).take(MOST);
    let others =
        latest.filter_map(|entry| entry.address.or_else(|| read_file(folder, &entry.name)));
    let mut seen = BTreeSet::new();
    leader.into_iter().chain(others).filter(|address| seen.insert(*address)).collect()
}

fn in_bucket(folder: &Folder) -> String {
    let url = dcp::Digest::of(folder.root().as_os_str().as_encoded_bytes()).to_string();
    format!(".nodes-{url:.8}")
}

fn leader_file(folder: &Folder) -> String {
    address_file(folder, ".leader")
}

/// The name of a file with an address, which a copy of a bucket's folder does not share.
pub(super) fn address_file(folder: &Folder, name: &str) -> String {
    if folder.is_bucket() { in_bucket(folder) + name } else { name.into() }
}

fn read_file(folder: &Folder, name: &str) -> Option<SocketAddr> {
    String::from_utf8(sidecar::read(folder, name)?).ok()?.parse().ok()
}

/// A file or object with a node's address.
struct Entry {
    /// Relative to [`sidecar::dir`].
    name: String,
    node: String,
    /// Set if the name holds it.
    address: Option<SocketAddr>,
}

/// The latest first.
fn entries(folder: &Folder) -> io::Result<Vec<Entry>> {
    let dir = sidecar::dir(folder);
    if folder.is_bucket() {
        let prefix = in_bucket(folder);
        let entry = |name: &String| {
            let (address, node) = name.split_once('_')?.1.split_once('_')?;
            let address = address.parse().ok();
            Some(Entry { name: format!("{prefix}/{name}"), node: node.into(), address })
        };
        let names = dir.join(&prefix).list().map_err(io::Error::other)?;
        return Ok(names.iter().rev().filter_map(entry).collect());
    }
    let entry = |file: fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        Some(Entry { node: name.strip_prefix(PREFIX)?.into(), name, address: None })
    };
    let mut entries: Vec<_> = fs::read_dir(dir.path())?.flatten().filter_map(entry).collect();
    let modified = |entry: &Entry| fs::metadata(dir.path_of(&entry.name))?.modified();
    entries.sort_by_cached_key(|entry| Reverse(modified(entry).ok()));
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn departed_nodes_are_pruned_and_all_members_stay_findable() {
        let root = tempfile::tempdir().unwrap();
        check_pruning(root.path());
        check_pruning("memory:///run".as_ref());
    }

    fn check_pruning(root: &std::path::Path) {
        let folder = Folder::open(root).unwrap();
        let name = |n: u16| NodeId::new(format!("n{n}")).unwrap();
        let at = |n: u16| SocketAddr::from(([10, 0, 0, 1], n));
        (1..100).for_each(|n| leave(&folder, &name(n), at(n)).unwrap());
        // Node 2 returns after its address was deleted.
        for members in [&[1, 99][..], &[1, 2, 99]] {
            prune(&folder, &members.iter().map(|n| (name(*n), at(*n))).collect()).unwrap();
            let found = read(&folder, &name(0));
            assert_eq!(found.len(), members.len() + SPARE);
            assert!(members.iter().all(|n| found.contains(&at(*n))), "{found:?}");
        }
    }

    #[test]
    fn lg_3_a_node_finds_the_newest_address_of_every_other() {
        let root = std::env::temp_dir().join(format!("elastic-meeting-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        let folder = Folder::open(&root).expect("a folder");
        let name = |name: &str| NodeId::new(name).expect("a good name");
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        for (node, port) in [("a", 1), ("b", 2), ("c", 3), ("b", 4)] {
            leave(&folder, &name(node), at(port)).expect("the folder works");
        }
        fs::write(root.join("ledger/.node-d"), "not an address").expect("the folder works");
        let mut met = read(&folder, &name("a"));
        met.sort();
        assert_eq!(met, [at(3), at(4)]);
        assert!(folder.records().expect("the ledger is sound").is_empty(), "no record of it");
        let _ = fs::remove_dir_all(&root);
    }
}
