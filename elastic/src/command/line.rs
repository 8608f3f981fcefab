//! Every command of `elastic`. [`crate::cli`] has most of their arguments.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use common::exit::EXIT_CODES;
use job_types::NodeId;

use super::{
    checkpoint::CkptCommand,
    doctor::DoctorArgs,
    finetune::PRETRAIN_FLAGS,
    init::StarterArgs,
    job::events::DetailArgs,
    plan::Plan,
    remote::{FolderArgs, RemoteArgs},
    run::torchrun::{TorchrunArgs, accelerate},
    stop::StopFlags,
};
use crate::cli::{
    BenchCommand, ChaosArgs, ConfigCommand, DashboardArgs, DataCommand, DrainArgs, EventsArgs,
    FinetuneArgs, ReportArgs, RunArgs, StatusArgs, StopArgs, Target, TokenCommand, WorkerArgs,
};

const START_HERE: &str = "\
Start here:
  elastic init demo --finetune    writes a fine-tune, and prints the command that runs it
  elastic init demo               writes a pretraining job and a Python script

`elastic COMMAND --help` describes a command.";

/// Fault-tolerant, elastic training and fine-tuning.
#[derive(Parser)]
#[command(
    name = "elastic",
    version = crate::version::text(),
    long_about = "Fault-tolerant, elastic training and fine-tuning.\n\nRun the same command on every node. \
         When a node dies, hangs, is preempted or joins, training continues with the same global \
         batch. By default the result is bit-identical to that of an uninterrupted run.",
    after_help = START_HERE,
    after_long_help = format!("{START_HERE}\n\n{EXIT_CODES}"),
    subcommand_required = true,
    arg_required_else_help = true,
    max_term_width = 100
)]
pub(super) struct Cli {
    #[command(subcommand)]
    pub(super) command: Command,
}

/// What to do.
#[derive(Subcommand)]
pub(super) enum Command {
    /// Train as one node of a job, or run several nodes on this machine.
    Run(Box<RunArgs>),
    /// Run an unchanged torchrun script, and restart it on each membership change.
    Torchrun(Box<TorchrunArgs>),
    /// Write a small starter job, or the files of a spot fleet.
    Init {
        /// Where to write it.
        #[arg(default_value = ".")]
        folder: PathBuf,
        #[command(flatten)]
        starter: Box<StarterArgs>,
    },
    /// Check this machine's GPUs, libraries, ports and storage, or test a whole cluster.
    Doctor(DoctorArgs),
    /// Fine-tune a Hugging Face model on instructions or chats, with LoRA by default.
    #[command(aliases = ["finetune_lora", "finetune-lora"])]
    Finetune(FinetuneArgs),
    /// Fine-tune all weights, like `elastic finetune --lora_r 0`.
    #[command(alias = "finetune_full")]
    FinetuneFull(FinetuneArgs),
    /// Show the nodes, step and lost time of a running job.
    Status {
        #[command(flatten)]
        args: StatusArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        /// Whether the user has named the dump folder.
        #[arg(skip)]
        has_folder: bool,
    },
    /// Show the job's history of failures and membership changes.
    Events {
        #[command(flatten)]
        args: EventsArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        #[command(flatten, next_help_heading = None)]
        details: DetailArgs,
        /// Whether the user has named the dump folder.
        #[arg(skip)]
        has_folder: bool,
    },
    /// Serve a live, read-only web page of a job.
    Dashboard {
        #[command(flatten)]
        args: DashboardArgs,
        #[command(flatten)]
        folder: FolderArgs,
    },
    /// Write the dashboard as one HTML file.
    Report {
        #[command(flatten)]
        args: ReportArgs,
        #[command(flatten)]
        folder: FolderArgs,
    },
    /// Remove a node at the next step boundary, without losing a step.
    Drain {
        #[command(flatten)]
        args: DrainArgs,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Save a checkpoint and stop the job.
    Stop {
        #[command(flatten)]
        args: StopArgs,
        #[command(flatten)]
        remote: RemoteArgs,
        #[command(flatten)]
        flags: StopFlags,
    },
    /// Estimate whether a job fits, and how long it takes.
    Plan(Box<Plan>),
    /// Inject faults into a job on this machine, check its results and measure its goodput.
    Chaos(Box<ChaosArgs>),
    /// Create, list and revoke join tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Export, inspect and convert checkpoints.
    #[command(subcommand)]
    Ckpt(CkptCommand),
    /// Convert the configuration files of other tools.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Prepare datasets.
    #[command(subcommand)]
    Data(DataCommand),
    /// Generate text from a checkpoint, an export or an adapter.
    Generate(WorkerArgs),
    /// Benchmark recovery, training steps, checkpoints and collectives.
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Print a shell completion script for commands, flags and settings.
    #[command(after_help = "Example:\n  source <(elastic completions bash)")]
    Completions {
        /// The shell to print the script for.
        shell: clap_complete::Shell,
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
}
