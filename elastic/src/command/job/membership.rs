//! `elastic evict` and `elastic readmit`.

use clap::{ArgMatches, Args, Command, FromArgMatches};
use job::NodeId;

use super::{Agents, RemoteArgs, Request, tell};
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

pub(in crate::command) fn evict_command() -> Command {
    EvictArgs::augment_args(Command::new("evict"))
        .about("Declare silent nodes dead, so that the job stops waiting for their state")
}

pub(in crate::command) fn evict(matches: &ArgMatches) -> Option<Exit> {
    let EvictArgs { nodes, target, remote } = EvictArgs::from_arg_matches(matches).ok()?;
    Some(tell(Agents::new(&target.dump_folder, &remote), &Request::Evict { nodes }))
}

#[derive(Args)]
struct ReadmitArgs {
    /// Name of the node.
    #[arg(value_parser = |name: &str| NodeId::new(name))]
    node: NodeId,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(in crate::command) fn readmit_command() -> Command {
    ReadmitArgs::augment_args(Command::new("readmit"))
        .about("Let a node that was excluded or quarantined train again")
}

pub(in crate::command) fn readmit(matches: &ArgMatches) -> Option<Exit> {
    let ReadmitArgs { node, target, remote } = ReadmitArgs::from_arg_matches(matches).ok()?;
    Some(tell(Agents::new(&target.dump_folder, &remote), &Request::Readmit { node }))
}
