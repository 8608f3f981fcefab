//! The record of a node.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{Incarnation, StoreId};

/// Where a node stands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// Its workers take part in plans.
    Active,
    /// It leaves: no further plan includes it.
    Leaving,
    /// It is fenced; the text says why.
    Gone(String),
    /// It does not fit the job and is fenced; the text says why.
    Refused(String),
}

/// A node of the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Its data directory.
    pub store: StoreId,
    /// Its newest process start.
    pub incarnation: Incarnation,
    /// The random number of that process start.
    pub boot: u64,
    /// Where it was last seen.
    pub address: SocketAddr,
    /// Device slots.
    pub slots: u32,
    /// Its agent's process.
    pub pid: u32,
    /// Where it stands.
    pub standing: Standing,
    /// It computes other bits than the others, which this job allows.
    pub differs: bool,
    /// It comes and goes, and is held back until a plan takes it in again.
    pub held_back: bool,
}

impl Node {
    /// Whether it is a member that is not fenced.
    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self.standing, Standing::Active | Standing::Leaving)
    }

    /// Why it is fenced, and whether for good; none while it is live.
    #[must_use]
    pub fn fenced(&self) -> Option<(&str, bool)> {
        match &self.standing {
            Standing::Active | Standing::Leaving => None,
            Standing::Gone(cause) => Some((cause, false)),
            Standing::Refused(cause) => Some((cause, true)),
        }
    }
}
