//! Where nodes without a quorum find each other (LG-3). Blocking.
//!
//! The group's list holds the addresses that its nodes had. When all were killed
//! and come back elsewhere, none can tell the others, so each process start leaves
//! its address in the checkpoint folder, and who has no quorum looks there.
//!
//! In a bucket the address is part of the object's name, so that one listing yields all. Their
//! prefix depends on the URL, so that a copy of a folder does not name the original's nodes.

use std::{cmp::Reverse, collections::BTreeSet, fs, io, net::SocketAddr};

use dcp::Folder;
use job::NodeId;

use super::sidecar;
use crate::clock;

/// Before a node's name.
const PREFIX: &str = ".node-";
/// More nodes than this are not dialled.
const MOST: usize = 1024;
/// Addresses that a bucket keeps. On a spot fleet, most older ones are of nodes that are gone.
const MOST_IN_BUCKET: usize = 64;
/// Surplus addresses that are deleted between two heartbeats.
const PRUNED: usize = 8;

/// Records the address under which a node can be met.
pub(super) fn leave(folder: &Folder, node: &NodeId, address: SocketAddr) -> io::Result<()> {
    let name = match folder.is_bucket() {
        true => format!("{}/{:020}_{address}_{node}", in_bucket(folder), clock::timestamp().0),
        false => format!("{PREFIX}{node}"),
    };
    sidecar::write(folder, &name, address.to_string().as_bytes())
}

/// Records the leader's address, which may not be among the latest ones, and prunes old ones.
pub(super) fn announce_leader(folder: &Folder, address: SocketAddr) -> io::Result<()> {
    sidecar::write(folder, &leader_file(folder), address.to_string().as_bytes())?;
    if !folder.is_bucket() {
        return Ok(());
    }
    let dir = sidecar::dir(folder).join(&in_bucket(folder));
    let names = dir.list().map_err(io::Error::other)?;
    let mut surplus = names.iter().rev().skip(MOST_IN_BUCKET).take(PRUNED);
    surplus.try_for_each(|name| dir.remove(name)).map_err(io::Error::other)
}

/// Where the leader and the other nodes were met last, as far as it can be read; the leader
/// first, and then the latest start.
pub(super) fn read(folder: &Folder, me: &NodeId) -> Vec<SocketAddr> {
    let leader = sidecar::read(folder, &leader_file(folder));
    let leader = leader.and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok());
    let others = if folder.is_bucket() { list(folder, me) } else { read_files(folder, me) };
    let mut seen = BTreeSet::new();
    leader.into_iter().chain(others).filter(|address| seen.insert(*address)).collect()
}

fn in_bucket(folder: &Folder) -> String {
    let url = dcp::Digest::of(folder.root().as_os_str().as_encoded_bytes()).to_string();
    format!(".nodes-{url:.8}")
}

fn leader_file(folder: &Folder) -> String {
    if folder.is_bucket() { in_bucket(folder) + ".leader" } else { ".leader".into() }
}

fn list(folder: &Folder, me: &NodeId) -> Vec<SocketAddr> {
    let names = sidecar::dir(folder).join(&in_bucket(folder)).list().unwrap_or_default();
    let mut seen = BTreeSet::from([me.as_str()]);
    let entries = names.iter().rev().filter_map(|name| name.split_once('_')?.1.split_once('_'));
    let latest = entries.filter(|(_, node)| seen.insert(node));
    latest.filter_map(|(address, _)| address.parse().ok()).take(MOST_IN_BUCKET).collect()
}

fn read_files(folder: &Folder, me: &NodeId) -> Vec<SocketAddr> {
    let entries = fs::read_dir(sidecar::dir(folder).path()).into_iter().flatten().flatten();
    let others = entries.filter(|entry| {
        let name = entry.file_name();
        name.to_str()
            .and_then(|name| name.strip_prefix(PREFIX))
            .is_some_and(|name| name != me.as_str())
    });
    let address = |entry: fs::DirEntry| fs::read_to_string(entry.path()).ok()?.parse().ok();
    let mut others: Vec<_> = others.collect();
    others.sort_by_cached_key(|entry| Reverse(entry.metadata().and_then(|m| m.modified()).ok()));
    others.into_iter().take(MOST).filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
