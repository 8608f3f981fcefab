//! `elastic evict` and `elastic readmit`.

use clap::Args;
use job::NodeId;

use super::{Agents, RemoteArgs, Request, tell};
use crate::{cli::Target, exit::Exit};

#[derive(Args)]
pub(in crate::command) struct EvictArgs {
    /// Names of the nodes whose machines are gone.
    #[arg(required = true, value_name = "NODE", value_parser = |name: &str| NodeId::new(name))]
    nodes: Vec<NodeId>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(in crate::command) fn evict(EvictArgs { nodes, target, remote }: EvictArgs) -> Exit {
    tell(Agents::new(&target.dump_folder, &remote), &Request::Evict { nodes })
}

#[derive(Args)]
pub(in crate::command) struct ReadmitArgs {
    /// Name of the node.
    #[arg(value_parser = |name: &str| NodeId::new(name))]
    node: NodeId,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(in crate::command) fn readmit(ReadmitArgs { node, target, remote }: ReadmitArgs) -> Exit {
    tell(Agents::new(&target.dump_folder, &remote), &Request::Readmit { node })
}
