//! `elastic evict`.

use clap::{ArgMatches, Args, Command, FromArgMatches};
use job::NodeId;

use super::remote::RemoteArgs;
use crate::{cli::Target, exit::Exit};

#[derive(Args)]
struct EvictArgs {
    /// Names of the nodes whose machines are gone.
    #[arg(required = true, value_name = "NODE", value_parser = |name: &str| NodeId::new(name))]
    nodes: Vec<NodeId>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(super) fn command() -> Command {
    EvictArgs::augment_args(Command::new("evict"))
        .about("Declare silent nodes dead, so that the job stops waiting for their state")
}

pub(super) fn run(matches: &ArgMatches) -> Option<Exit> {
    let EvictArgs { nodes, target, remote } = EvictArgs::from_arg_matches(matches).ok()?;
    Some(super::job::evict(nodes, &target.dump_folder, &remote))
}
