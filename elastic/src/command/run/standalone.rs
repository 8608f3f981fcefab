//! `elastic run --standalone`: the last checks before a group is launched on this machine.

use config::Config;
use job::NodeId;

use super::{dataset, gpus, initial, unfit, usage_error};
use crate::{cli::RunArgs, command::ExitError, exit::Exit, launch};

/// Runs a group of `nodes` to its end. An error is the exit of a group that did not start.
pub(super) fn run(args: &RunArgs, config: &Config, nodes: u32) -> Result<Exit, Exit> {
    let first = NodeId::new("n1").expect("a valid name");
    let gpus = gpus::assign(args, config, &first, nodes, config.elastic.nproc_per_node)?;
    config.check_start(nodes, nodes).map_err(usage_error)?;
    dataset::check(config).map_err(|refusal| unfit::cannot_train(args, config, &first, refusal))?;
    initial::prefetch(config).map_err(usage_error)?;
    launch::standalone(args, config, nodes, gpus).map_err(ExitError::report)
}
