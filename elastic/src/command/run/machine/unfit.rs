//! Chooses the exit code of a node that cannot start. Schedulers end the whole job on codes 2 and
//! 3, so a problem of one machine gets `NodeUnfit` or `Left` instead.

use actors::{
    agent::{Error as AgentError, restart},
    control_group::{self, StoreError},
};
use common::{console, error::describe, exit::Exit};
use job_types::NodeId;
use nix::libc;
use settings::Config;

use super::summary;
use crate::{
    cli::RunArgs,
    command::{ExitError, fail},
    launch::role,
};

/// The exit for a problem with this machine's GPUs, disks or mounts. If the job runs on other
/// machines, they do not have the problem.
pub(crate) fn exit(config: &Config, otherwise: Exit) -> Exit {
    let ends_job = matches!(otherwise, Exit::Usage | Exit::DoNotRequeue);
    if !ends_job || !role().ends_command() || is_running(config) != Some(true) {
        return otherwise;
    }
    console::err("elastic: the job is running on other nodes: repair or replace this one");
    Exit::NodeUnfit
}

/// The exit of an agent that did not start.
pub(crate) fn exit_of(config: &Config, error: &AgentError) -> Exit {
    let store = match error {
        AgentError::File { error, .. } => return exit_of_write(config, error),
        AgentError::Group(control_group::Error::Store(error)) => error,
        // This error has only a text, so open the folder again to find the cause.
        AgentError::Checkpoints(_) => {
            return match dcp::Folder::open(&config.checkpoint_folder()) {
                Err(dcp::folder::Error::NotWritable { source, .. }) => {
                    exit_of_write(config, &source)
                }
                _ => Exit::Usage,
            };
        }
        _ => return Exit::Usage,
    };
    match store {
        StoreError::Io { source, .. } => exit_of_write(config, source),
        StoreError::Database { .. } => Exit::Left,
        StoreError::InUse { .. } => Exit::Usage,
        StoreError::Damaged { .. } | StoreError::Format { .. } => exit(config, Exit::Usage),
    }
}

/// A full or failing disk may work at the next start.
fn exit_of_write(config: &Config, error: &std::io::Error) -> Exit {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG | libc::EIO) => Exit::Left,
        _ => exit(config, Exit::Usage),
    }
}

/// `None` if the checkpoint folder cannot be read, or holds no job.
fn is_running(config: &Config) -> Option<bool> {
    let folder = dcp::Folder::look(dcp::Dir::at(&config.checkpoint_folder()).ok()?);
    restart::outcome(&folder).ok()?;
    let timeouts = config.timeouts().ok()?;
    let watch = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?;
        Some(runtime.block_on(restart::is_running(&folder, &timeouts)))
    };
    // The caller may be in a runtime already.
    std::thread::scope(|scope| scope.spawn(watch).join()).ok()?
}

/// Ends the run like a worker that cannot run: with a summary, and without a requeue.
pub(crate) fn cannot_train(
    args: &RunArgs,
    config: &Config,
    node: &NodeId,
    ExitError { exit, error }: ExitError,
) -> Exit {
    let reason = describe(error);
    let exit = fail(exit, &reason);
    let Some(path) = &args.summary else { return exit };
    match summary::write(path, node, &Err(reason), config, std::time::Duration::ZERO) {
        Ok(()) => exit,
        Err(why) => fail(exit, &why),
    }
}
