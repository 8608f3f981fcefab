//! What joining a job and creating one both result in.

use std::net::SocketAddr;

use job::{replicated::StateMachine, unstable::JobState};
use transport::control::Identity;

use crate::{agent::ending::Error, control_group::Founding};

/// What a node needs to start as a member.
pub(super) struct Admission {
    pub(super) identity: Identity,
    pub(super) founding: Founding,
    /// Where the voters listen.
    pub(super) voters: Vec<SocketAddr>,
}

impl Admission {
    /// The job at the beginning of the era.
    pub(super) fn job(&self) -> Result<JobState, Error> {
        JobState::restore(&self.founding.state).map_err(Error::Control)
    }
}
