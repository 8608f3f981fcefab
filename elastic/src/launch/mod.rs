//! Starting nodes: several on this machine (a [`Group`]), or one on each machine of
//! an [`allocation`].

pub(crate) mod allocation;
pub(crate) mod gpus;
mod hints;
mod interrupts;
mod role;
mod slurm;
mod standalone;
pub(crate) mod supervisor;
mod voices;

pub(crate) use role::{Role, role};
pub(crate) use standalone::Group;

/// Set for the nodes of `--standalone` and `--restart`: a value that all starts of one command share.
pub(crate) const LAUNCH_ID: &str = "ELASTIC_LAUNCH_ID";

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
