//! The survivors' heartbeat in the checkpoint folder (LG-3). Blocking.
//!
//! Nodes that hold state and have lost their quorum keep rewriting it. A replacement then joins
//! them at the address in it, instead of restarting the job from a checkpoint.

use std::{io, net::SocketAddr};

use dcp::Folder;

use super::{meeting::address_file, sidecar};

const NAME: &str = ".survivors";

/// An address and a random word. Only a change shows that its writer is alive.
#[derive(PartialEq, Eq)]
pub(crate) struct Heartbeat(String);

impl Heartbeat {
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.0.split(' ').next()?.parse().ok()
    }
}

pub(crate) fn write(folder: &Folder, address: SocketAddr) -> io::Result<()> {
    let heartbeat = format!("{address} {}", uuid::Uuid::new_v4());
    sidecar::write(folder, &address_file(folder, NAME), heartbeat.as_bytes())
}

pub(crate) fn read(folder: &Folder) -> Option<Heartbeat> {
    String::from_utf8(sidecar::read(folder, &address_file(folder, NAME))?).ok().map(Heartbeat)
}
