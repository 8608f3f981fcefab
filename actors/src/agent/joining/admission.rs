//! What a node needs to start as a member, whether it has joined the job or created it.

use std::net::SocketAddr;

use job::{replicated::StateMachine, state::JobState};
use transport::control::Identity;

use crate::{agent::ending::Error, control_group::Founding};

pub(super) struct Admission {
    pub(super) identity: Identity,
    /// The first Raft snapshot of the era.
    pub(super) founding: Founding,
    pub(super) voters: Vec<SocketAddr>,
}

impl Admission {
    /// The job at the beginning of the era.
    pub(super) fn job(&self) -> Result<JobState, Error> {
        JobState::restore(&self.founding.state).map_err(Error::Control)
    }
}
