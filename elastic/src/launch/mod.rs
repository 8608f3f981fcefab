//! Starting nodes: several on this machine ([`standalone`]), or one on each machine of
//! an [`allocation`].

pub(crate) mod allocation;
pub(crate) mod gpus;
mod hints;
mod interrupts;
mod slurm;
mod standalone;
pub(crate) mod supervisor;
mod voices;

use common::console;
pub(crate) use common::process::die_with_launcher;
pub(crate) use standalone::standalone;

/// Set for the nodes of a standalone group: their launcher speaks for them.
pub(crate) const STANDALONE: &str = "ELASTIC_STANDALONE";

/// Set for the nodes of `--standalone` and `--restart`: a value that all starts of one command share.
pub(crate) const LAUNCH_ID: &str = "ELASTIC_LAUNCH_ID";

/// The number of nodes in a standalone group.
const STANDALONE_NODES: &str = "ELASTIC_STANDALONE_NODES";

/// Set for the one start of a node that prints a standalone group's opening summary.
pub(crate) const STANDALONE_OPENS: &str = "ELASTIC_STANDALONE_OPENS";

/// The launcher's [`console::flags`] as JSON, for the messages of its nodes.
const STANDALONE_FLAGS: &str = "ELASTIC_STANDALONE_FLAGS";

/// The size of the standalone group that this node belongs to.
pub(crate) fn standalone_nodes() -> Option<u32> {
    std::env::var(STANDALONE_NODES).ok()?.parse().ok()
}

/// Makes a node of a standalone group name keys as its launcher does.
pub(crate) fn inherit_flags() {
    let flags = std::env::var(STANDALONE_FLAGS).ok().and_then(|it| serde_json::from_str(&it).ok());
    flags.into_iter().for_each(console::set_flags);
}

/// Set for the nodes of a standalone group that trains on GPUs: the launcher resolves
/// `elastic.device` once for all of them.
pub(crate) const STANDALONE_CUDA: &str = "ELASTIC_STANDALONE_CUDA";

/// The signals that ask for a graceful stop. SIGHUP stays ignored under `nohup`.
pub(crate) fn stop_signals() -> Vec<nix::sys::signal::Signal> {
    use nix::{
        libc,
        sys::signal::Signal::{SIGHUP, SIGINT, SIGTERM},
    };
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only reads.
    let ignores_hangup = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    };
    [SIGINT, SIGTERM].into_iter().chain((!ignores_hangup).then_some(SIGHUP)).collect()
}
