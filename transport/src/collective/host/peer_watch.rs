//! Lets other threads see that a peer has left a mesh.

use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

use crate::collective::{Error, HostMesh};

/// Watches the connections of a [`HostMesh`], without reading from them or keeping them open.
#[derive(Debug)]
pub struct PeerWatch(OwnedFd);

impl PeerWatch {
    /// Starts to watch the TCP connections of `mesh`.
    pub fn new(mesh: &HostMesh) -> Result<Self, Error> {
        let failed = |errno| Error::system("epoll", errno);
        let set = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(failed)?;
        for (stream, _) in mesh.wire.peers.iter().flatten() {
            epoll::add(&set, stream, epoll::EventData::new_u64(0), epoll::EventFlags::RDHUP)
                .map_err(failed)?;
        }
        Ok(Self(set))
    }

    /// Whether a peer has closed its connection, with or without a failure. It does not block.
    #[must_use]
    pub fn has_left(&self) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
    }
}
