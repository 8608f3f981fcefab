//! `elastic run`: this node's agent, or with `--standalone` a whole group of
//! them on this machine.
//!
//! [`run`] has the order. [`setup`] loads and checks the configuration, and prepares the data. Then
//! [`standalone`] launches a group, or [`node`] sets up this node, and [`serve`] runs its agent.

mod addresses;
mod args;
mod batch;
mod closing;
pub(super) mod dataset;
pub(super) mod disk;
mod ending;
mod epochs;
mod examples;
mod explosion;
mod fitted;
mod fresh;
mod frozen;
mod gpus;
pub(super) mod initial;
pub(crate) mod join_line;
pub(super) mod lengths;
mod logs;
mod metrics;
mod node;
mod opening;
mod options;
mod pace;
pub(super) mod preemption;
pub(super) mod preview;
mod progress;
mod reader;
pub(super) mod recovery;
mod relaunch;
mod restart;
mod schedule;
pub(super) mod script;
mod serve;
mod setup;
mod signals;
mod silence;
mod standalone;
#[cfg(test)]
mod start_tests;
mod summary;
mod tensorboard;
pub(crate) mod torchrun;
mod unfit;
pub(super) mod validation;
mod watch;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use common::{console, exit::Exit};
use config::Config;
use job_types::NodeId;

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
