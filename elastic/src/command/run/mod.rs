//! `elastic run`: this node's agent, or with `--standalone` a whole group of
//! them on this machine.
//!
//! [`run`] has the order. [`setup`] loads and checks the configuration, and prepares the data. Then
//! [`standalone`] launches a group, or [`node`] sets up this node, and [`serve`] runs its agent.
//!
//! Those files use these parts, each of which uses only the ones below it:
//!
//! | Part | Job |
//! |---|---|
//! | `messages` | What the node prints |
//! | `watch` | Trackers, the webhook, the checkpoint command and Prometheus |
//! | `torchrun` | The launcher that supervises a script's own processes |
//! | `start` | The data, the weights and the stored job that a run starts from |
//! | `script` | The console of a script's workers |
//! | `machine` | This machine and this process |

mod args;
mod ending;
pub(super) mod machine;
pub(crate) mod messages;
mod node;
mod script;
mod serve;
mod setup;
mod standalone;
pub(super) mod start;
pub(crate) mod torchrun;
mod watch;

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result, anyhow};
use common::{console, exit::Exit};
use job_types::NodeId;
use settings::Config;
use startup::{python, python_module};

use super::fail;
use crate::{cli::RunArgs, command::ExitError, launch::role};

/// Runs this node, or a group of nodes.
fn run(args: RunArgs) -> Exit {
    let status = try_run(args).unwrap_or_else(|refusal| refusal);
    console::report_unread();
    status
}

/// An error is the status of a run that did not start. Its cause has been printed.
fn try_run(args: RunArgs) -> Result<Exit, Exit> {
    setup::check_hold_and_driver(&args)?;
    role().group().inspect(|group| console::set_flags(group.flags.clone()));
    console::detach()
        .map_err(|error| fail(Exit::Failed, &format!("cannot start a thread: {error}")))?;

    let mut resolved = setup::load(&args)?;
    setup::check(&args, &resolved)?;

    // Both are read before the preparation of the data changes the configuration.
    let script_keys = resolved.script_keys();
    let given_dataset = resolved.config.training.dataset_path.clone();
    setup::prepare_data(&args, &mut resolved)?;
    setup::check_fresh(&args, &resolved)?;

    match args.standalone {
        Some(nodes) => {
            let overrides = [args.overrides, script_keys].concat();
            Ok(standalone::run(&RunArgs { overrides, ..args }, &resolved, nodes)?)
        }
        None => node::run(&args, &resolved, given_dataset),
    }
}

/// Runs a script's worker, if an agent started this process as one. It becomes the Python
/// interpreter, or the supervisor of `elastic torchrun`.
#[must_use]
pub fn run_as_worker() -> Option<ExitCode> {
    std::env::var_os(script::CONSOLE).filter(|_| std::env::args_os().len() == 1)?;
    if let Some(code) = torchrun::supervise() {
        return Some(code);
    }
    let error = python_module("_elastic.worker").exec();
    eprintln!("cannot start {}: {error}", python().display());
    Some(ExitCode::FAILURE)
}

/// Prints an error in the command line or the configuration.
fn usage_error(error: impl Into<anyhow::Error>) -> Exit {
    ExitError::usage(error).report()
}

pub(super) fn node_folder(config: &Config, node: &NodeId) -> PathBuf {
    actors::agent::node_folder(Path::new(&config.job.dump_folder), node)
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| path.display().to_string())
}

/// A folder that the configuration names and nobody can have.
pub(crate) fn uncreatable(folder: &Path, error: &std::io::Error) -> anyhow::Error {
    anyhow!("cannot create {}: {error}: choose another job.dump_folder", folder.display())
}
