//! Whether this process is a node that `--standalone` has started, and what follows from that.

use std::{env, os::fd::RawFd, process::Command, sync::LazyLock};

use serde::{Deserialize, Serialize};

/// Holds a node's [`Inherited`] as JSON.
const VARIABLE: &str = "ELASTIC_STANDALONE";

pub(crate) enum Role {
    /// The only node of its command, or the launcher of a group.
    Alone,
    InGroup(Inherited),
}

/// What the launcher of a group tells each of its nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inherited {
    pub(crate) nodes: u32,
    /// Whether this node creates the job.
    pub(crate) is_founder: bool,
    pub(crate) is_restart: bool,
    /// The launcher resolves `elastic.device` once for all nodes.
    pub(crate) uses_gpus: bool,
    pub(crate) has_generated_token: bool,
    /// The launcher's command, which resumes the job.
    pub(crate) resume_command: String,
    /// The launcher's [`console::flags`](common::console::flags), so that messages name keys alike.
    pub(crate) flags: Vec<(String, String)>,
    /// The launcher's stderr, if the nodes run a script.
    pub(crate) stderr: Option<RawFd>,
}

/// The role of this process.
pub(crate) fn role() -> &'static Role {
    static ROLE: LazyLock<Role> = LazyLock::new(|| {
        let inherited = env::var(VARIABLE).ok().and_then(|text| serde_json::from_str(&text).ok());
        inherited.map_or(Role::Alone, Role::InGroup)
    });
    &ROLE
}

impl Role {
    /// Gives this role to a child process.
    pub(crate) fn assign<'a>(&self, child: &'a mut Command) -> &'a mut Command {
        match self.group() {
            Some(group) => child.env(VARIABLE, serde_json::json!(group).to_string()),
            None => child.env_remove(VARIABLE),
        }
    }

    pub(crate) fn group(&self) -> Option<&Inherited> {
        match self {
            Self::Alone => None,
            Self::InGroup(group) => Some(group),
        }
    }

    /// A launcher checks the machine and the job once, before it starts its nodes.
    pub(crate) fn checks_start(&self) -> bool {
        self.group().is_none()
    }

    /// The nodes of a group share a terminal, where the launcher prints what all would repeat.
    pub(crate) fn prints_notes(&self) -> bool {
        self.group().is_none()
    }

    /// Whether the user or a scheduler sees this process exit. A launcher decides for its nodes.
    pub(crate) fn ends_command(&self) -> bool {
        self.group().is_none()
    }

    pub(crate) fn prints_opening(&self) -> bool {
        self.group().is_none_or(|group| group.is_founder && !group.is_restart)
    }

    /// The nodes of a group have one `metrics.prometheus_listen`, so only one can bind it.
    pub(crate) fn serves_metrics(&self) -> bool {
        self.group().is_none_or(|group| group.is_founder)
    }
}
