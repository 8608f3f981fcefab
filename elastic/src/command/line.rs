//! The commands that are newer than the released types of [`crate::cli`], or have gained flags.

use std::path::PathBuf;

use clap::Subcommand;
use job::NodeId;

use super::{
    checkpoint::AddedCommand,
    extended::Extended,
    finetune::PRETRAIN_FLAGS,
    init::StarterArgs,
    job::events::DetailArgs,
    plan::Plan,
    remote::{FolderArgs, RemoteArgs},
    run::{Run, torchrun::accelerate},
    stop::StopFlags,
};
use crate::cli::{self, BenchCommand, CkptCommand, DataCommand, Target, WorkerArgs};

/// A parsed command line.
pub(super) type Line = Extended<Command, cli::Command>;

#[derive(Subcommand)]
pub(super) enum Command {
    Run(Box<Run>),
    Plan(Box<Plan>),
    Init {
        /// Where to write it.
        #[arg(default_value = ".")]
        folder: PathBuf,
        #[command(flatten)]
        starter: Box<StarterArgs>,
    },
    Status {
        #[command(flatten)]
        args: cli::StatusArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        /// Whether the user has named the dump folder.
        #[arg(skip)]
        has_folder: bool,
    },
    Events {
        #[command(flatten)]
        args: cli::EventsArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        #[command(flatten, next_help_heading = None)]
        details: DetailArgs,
        /// Whether the user has named the dump folder.
        #[arg(skip)]
        has_folder: bool,
    },
    Dashboard {
        #[command(flatten)]
        args: cli::DashboardArgs,
        #[command(flatten)]
        folder: FolderArgs,
    },
    Report {
        #[command(flatten)]
        args: cli::ReportArgs,
        #[command(flatten)]
        folder: FolderArgs,
    },
    Drain {
        #[command(flatten)]
        args: cli::DrainArgs,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    Stop {
        #[command(flatten)]
        args: cli::StopArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        #[command(flatten)]
        flags: StopFlags,
    },
    /// Let nodes start again after `elastic stop --hold`.
    Resume {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        folder: FolderArgs,
    },
    /// Declare silent nodes dead, so that the job stops waiting for their state.
    Evict {
        /// Names of the nodes whose machines are gone.
        #[arg(required = true, value_name = "NODE", value_parser = |name: &str| NodeId::new(name))]
        nodes: Vec<NodeId>,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Let a node that was excluded or quarantined train again.
    Readmit {
        /// Name of the node.
        #[arg(value_parser = |name: &str| NodeId::new(name))]
        node: NodeId,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Pretrain a model, with LitGPT's model names and flags.
    #[command(override_usage = "elastic pretrain MODEL --data PATH [FLAGS]")]
    #[command(after_help = PRETRAIN_FLAGS)]
    Pretrain {
        /// A model's name in LitGPT; `list` prints them.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "MODEL")]
        arguments: Vec<String>,
    },
    /// Run an `accelerate launch` line, and restart it on each membership change.
    #[command(override_usage = accelerate::USAGE)]
    Accelerate {
        /// Accelerate's flags follow this word. Flags of `elastic torchrun`, such as --nnodes 2:8,
        /// go before it.
        #[arg(required = true, num_args = 1, value_name = "launch", value_parser = ["launch"])]
        arguments: Vec<String>,
    },
    #[command(subcommand)]
    Ckpt(Extended<AddedCommand, CkptCommand>),
    #[command(subcommand)]
    Data(Extended<Data, DataCommand>),
    #[command(subcommand)]
    Bench(Extended<Bench, BenchCommand>),
}

#[derive(Subcommand)]
pub(super) enum Data {
    #[command(hide = true)]
    Examples(prepare::script::ScriptArgs),
}

#[derive(Subcommand)]
pub(super) enum Bench {
    Recovery {
        #[command(flatten)]
        args: Box<cli::RecoveryArgs>,
        #[command(flatten)]
        silent: bench::SilentArgs,
    },
    /// Measure what each phase of a large job costs one rank (runs elastic-worker).
    Scale(WorkerArgs),
}
