//! The arguments of the commands, which `command::line` lists.

mod chaos;
mod finetune;
pub(crate) mod torchrun;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use common::exit::EXIT_CODES;
use job_types::NodeId;

use bench::{BenchDataArgs, CheckpointArgs, CollectivesArgs, ControlArgs, RecoveryArgs};
pub(crate) use chaos::{ChaosArgs, DashboardArgs, ReportArgs};
pub(crate) use finetune::FinetuneArgs;
use prepare::PrepareArgs;
use settings::ConfigError;
use startup::{Context, Resolved, machine, reference};

/// Arguments of `elastic plan`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PlanArgs {
    /// TOML configuration file, Python script, or a model to fine-tune with LoRA. Without one,
    /// every setting has its default. For a torchtitan 0.2.2 file, use --job.config_file FILE instead.
    #[arg(value_name = "CONFIG")]
    pub config: Option<PathBuf>,
    /// Number of nodes, or a range to compare in a table. Without it, the job's elastic.min_nodes
    /// counts.
    #[arg(long, value_name = "N|MIN:MAX", default_value_t = 1, allow_negative_numbers = true)]
    #[arg(value_parser = crate::command::smallest_size)]
    pub nodes: u32,
    /// Number of ranks per node. Without it, the job's elastic.nproc_per_node counts, or the
    /// machine's GPUs.
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub gpus_per_node: u32,
    /// Keys of the configuration, as arguments.
    #[arg(skip)]
    pub overrides: Vec<String>,
    /// Step time. Setting it adds a goodput estimate.
    #[arg(long, value_name = "SECONDS")]
    pub step_seconds: Option<f64>,
    /// Expected failures per node and hour.
    #[arg(long, value_name = "RATE", default_value_t = 0.001)]
    pub failures_per_node_hour: f64,
    /// Time from a failure to the next step; by default elastic.failure_budget_ms.
    #[arg(long, value_name = "SECONDS")]
    pub recovery_seconds: Option<f64>,
    /// Time that saving a checkpoint blocks training.
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0)]
    pub save_seconds: f64,
    /// Draw the pipeline's schedule as SVG instead.
    #[arg(long)]
    pub svg: bool,
}

/// Arguments of `elastic run`.
#[derive(Clone, Debug, Default, Args)]
#[command(
    after_help = "Every setting is also a flag: --training.steps 100, \
         --optimizer.lr=3e-3, --checkpoint.no_enable. `elastic run --help` lists them, and all other flags.",
    after_long_help = run_help(),
)]
pub(crate) struct RunArgs {
    /// TOML configuration file, or a Python script that calls elastic.fit (its arguments follow
    /// `--`). Without one, every setting has its default. For a torchtitan 0.2.2 file,
    /// use --job.config_file FILE instead.
    #[arg(value_name = "CONFIG")]
    pub config: Option<PathBuf>,

    /// Output folder for logs, metrics, node state and checkpoints (job.dump_folder).
    #[arg(long, value_name = "FOLDER")]
    pub dump_folder: Option<String>,

    /// Minimum number of nodes. With fewer, the job waits (elastic.min_nodes).
    #[arg(long, value_name = "N", help_heading = "Membership")]
    pub min_nodes: Option<u32>,

    /// Maximum number of training nodes. Others are idle spares (elastic.max_nodes).
    #[arg(long, value_name = "N", help_heading = "Membership")]
    pub max_nodes: Option<u32>,

    /// This node's zone or rack. Peer copies go to another one (elastic.failure_domain). Clouds
    /// bill traffic between zones: see `elastic plan --zones`.
    #[arg(long, value_name = "NAME", help_heading = "Membership")]
    pub failure_domain: Option<String>,

    /// Set --min-nodes and --max-nodes, like torchrun's --nnodes. One number sets both.
    #[arg(
        long,
        value_name = "MIN:MAX",
        value_parser = nodes,
        conflicts_with_all = ["min_nodes", "max_nodes"],
        help_heading = "Membership"
    )]
    pub nodes: Option<(u32, u32)>,

    /// Number of worker processes on this node (elastic.nproc_per_node); by default one for each
    /// visible GPU. `gpu` also refuses a machine without one.
    #[arg(long, value_name = "K", value_parser = workers, help_heading = "Membership")]
    pub nproc_per_node: Option<u32>,

    /// Fail the job after this many failures without a committed step between them
    /// (elastic.max_failures).
    #[arg(long, value_name = "N", help_heading = "Membership")]
    pub max_failures: Option<u32>,

    /// Fail the job after this many preemptions or drains without a committed step between them
    /// (elastic.max_preemptions).
    #[arg(long, value_name = "N", help_heading = "Membership")]
    pub max_preemptions: Option<u32>,

    /// Run N nodes on this machine and restart those that die. On GPUs, each node gets its own
    /// share of CUDA_VISIBLE_DEVICES.
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=256),
        conflicts_with_all = ["join", "listen", "advertise", "node_id"],
        help_heading = "Network"
    )]
    pub standalone: Option<u32>,

    /// Addresses of the job's nodes; the first one creates the job. Without this flag, this node
    /// creates the job, or takes the addresses from Slurm, Kubeflow or SkyPilot.
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        env = "ELASTIC_JOIN",
        help_heading = "Network"
    )]
    pub join: Vec<String>,

    /// Program that prints one node per line: HOST, HOST:SLOTS or HOST:PORT. The first node
    /// creates the job. The program runs again while no node is reachable. SLOTS is the node's
    /// default for --nproc-per-node.
    #[arg(
        long,
        value_name = "PATH",
        conflicts_with_all = ["join", "standalone"],
        env = "ELASTIC_HOST_DISCOVERY_SCRIPT",
        help_heading = "Network"
    )]
    pub host_discovery_script: Option<PathBuf>,

    /// Join token, the secret that admits a node. If omitted, the first node generates and prints
    /// one.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "ELASTIC_TOKEN",
        hide_env_values = true,
        help_heading = "Network"
    )]
    pub token: Option<String>,

    /// Address for control connections; 0.0.0.0:29400 by default.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Network")]
    pub listen: Option<String>,

    /// Address at which other nodes reach this one, if it differs from --listen.
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    pub advertise: Option<String>,

    /// Port for the first worker's CPU collectives; further workers use the following ports. Free
    /// ports are chosen by default.
    #[arg(long, value_name = "PORT", conflicts_with = "standalone", help_heading = "Network")]
    pub tensor_port: Option<u16>,

    /// Name of this node, which must be stable across restarts; the host name by default.
    #[arg(
        long,
        value_name = "ID",
        value_parser = |name: &str| NodeId::new(name),
        env = "ELASTIC_NODE_ID",
        help_heading = "Network"
    )]
    pub node_id: Option<NodeId>,

    /// Write a JSON summary here when the run ends.
    #[arg(long, value_name = "FILE")]
    pub summary: Option<PathBuf>,

    /// Start a new job and move the existing checkpoints and logs aside; safe to give to every
    /// node. Without this flag, an existing job resumes.
    #[arg(long)]
    pub fresh: bool,

    /// Resume the job of checkpoint.folder although it ran with another output folder.
    #[arg(long, conflicts_with = "fresh")]
    pub reform: bool,

    /// Print every setting with its value, range, default and origin, then exit.
    #[arg(long)]
    pub print_config: bool,

    /// Folder or URL for checkpoints (checkpoint.folder). A relative path starts in the current
    /// folder, as for `elastic status`.
    #[arg(long, value_name = "DIR|URL")]
    pub checkpoint_folder: Option<String>,

    /// Print a short job file, with only the settings that were given, then exit.
    #[arg(long, conflicts_with_all = ["print_config", "print_examples"])]
    pub print_job: bool,

    /// Print N fine-tuning examples (5 without N) with their loss mask, and counts of dropped and
    /// truncated records, then exit.
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "5")]
    #[arg(conflicts_with = "print_config")]
    pub print_examples: Option<usize>,

    /// Start this node again if it crashes or exits with 1, 75 or 76, up to 20 times a day. A node
    /// that was drained, preempted or sent a signal stays out. --fresh takes effect once.
    #[arg(long)]
    pub restart: bool,

    /// Arguments `--section.key value`, taken out before the others are parsed.
    #[arg(skip)]
    pub overrides: Vec<String>,
}

/// Arguments of `elastic status`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "The job's folder or TOML file can replace the flags: `elastic status job.toml`."
)]
pub(crate) struct StatusArgs {
    /// The job.
    #[command(flatten)]
    pub target: Target,
    /// Refresh the status twice a second.
    #[arg(long)]
    pub watch: bool,
    /// Print a JSON object (one per line with --watch). The fields job, step, mesh, nodes and
    /// workers summarize the job; status and agents hold its internal state.
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `elastic events`.
#[derive(Clone, Debug, Args)]
pub(crate) struct EventsArgs {
    /// The job.
    #[command(flatten)]
    pub target: Target,
    /// Print one JSON object per event and line.
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `elastic drain`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DrainArgs {
    /// Name of the node to remove.
    #[arg(value_parser = |name: &str| NodeId::new(name))]
    pub node: NodeId,
    /// The job.
    #[command(flatten)]
    pub target: Target,
}

/// Arguments of `elastic stop`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StopArgs {
    /// The job.
    #[command(flatten)]
    pub target: Target,
}

/// Which job a command means.
#[derive(Clone, Debug, Args)]
pub(crate) struct Target {
    /// The output folder (job.dump_folder) of one of the job's nodes on this machine.
    #[arg(long, value_name = "DIR", default_value = "./outputs", env = "ELASTIC_DUMP_FOLDER")]
    #[arg(aliases = ["out_dir", "out-dir", "job.dump_folder"])]
    pub dump_folder: PathBuf,
}

/// Configuration files.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print an Accelerate or LitGPT file or a torchtitan 0.4.0 recipe as TOML, and list what was
    /// not carried over.
    #[command(after_help = "Example:\n  elastic config import default_config.yaml > job.toml")]
    Import {
        /// The YAML file, or a recipe to evaluate as MODULE:FUNCTION or FILE.py:FUNCTION.
        file: PathBuf,
    },
}

/// Join tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print it.
    Create {
        /// Lifetime of the token, such as 30m or 12h. By default it never expires.
        #[arg(long, value_name = "TIME", value_parser = seconds)]
        ttl: Option<u64>,
        /// The job.
        #[command(flatten)]
        target: Target,
    },
    /// List the join tokens, without their secrets.
    List {
        /// The job.
        #[command(flatten)]
        target: Target,
    },
    /// Revoke a join token. Nodes that joined with it stay in the job.
    Revoke {
        /// Token id, as shown by `elastic token list`.
        id: String,
        /// The job.
        #[command(flatten)]
        target: Target,
    },
}

/// Datasets.
#[derive(Subcommand)]
pub(crate) enum DataCommand {
    /// Tokenize text into training and validation files.
    #[command(after_help = "Examples:\n  elastic data prepare books/*.txt --out data\n  elastic \
         data prepare c4/ --tokenizer Llama-3.1-8B --out data\n\nFormats are detected by content: \
         Parquet, Arrow, JSON Lines, JSON arrays, CSV, text and token files, also under gzip, zstd \
         or xz. To override that, put text:, json:, csv:, uint16: or uint32: before a path. The \
         validation set takes the files of a folder that are named like val, dev or test; without \
         any, evenly spaced records and the end of each text or token file. The output is \
         deterministic, and the same command resumes after an interruption.\n\nTo see fine-tuning \
         examples, add --print-examples to `elastic finetune` or `elastic run`.")]
    Prepare(PrepareArgs),
    #[command(hide = true)]
    Examples(prepare::script::ScriptArgs),
}

/// Benchmarks.
#[derive(Subcommand)]
pub(crate) enum BenchCommand {
    /// Kill workers and nodes on this machine and measure the recovery time.
    #[command(after_help = "Example:\n  elastic bench recovery --dataset data --rounds \
         5\n\nEvery setting is also a flag, as with `elastic run`.")]
    Recovery {
        #[command(flatten)]
        args: Box<RecoveryArgs>,
        #[command(flatten)]
        silent: bench::SilentArgs,
    },
    /// Compare the time of a training step with PyTorch (runs elastic-worker).
    Step(WorkerArgs),
    /// Time the start of a job and the state transfer to a joining rank (runs elastic-worker).
    State(WorkerArgs),
    /// Compare a LoRA step and an MoE step with transformers and peft (runs elastic-worker).
    Finetune(WorkerArgs),
    /// Compare a rank's memory with the estimate of `elastic plan` (runs elastic-worker).
    Memory(WorkerArgs),
    /// Measure the CPU overhead of fault tolerance (runs elastic-worker).
    Overhead(WorkerArgs),
    /// Measure peer copies, integrity checks and rebalancing (runs elastic-worker).
    Resilience(WorkerArgs),
    /// Compare checkpoint saving, loading and resharding with PyTorch and raw disk I/O.
    #[command(
        after_help = "Example:\n  elastic bench checkpoint --python .venv/bin/python --dir /dev/shm\n\n\
            Every figure is the median of the rounds; PyTorch, elastic and the raw copies take turns."
    )]
    Checkpoint(CheckpointArgs),
    /// Measure all-reduce and other collectives on this machine, in the format of nccl-tests.
    #[command(after_help = "Example:\n  elastic bench collectives -b 8 -e 128M -n 2,4 \
            --python .venv/bin/python --json rows.json")]
    Collectives(CollectivesArgs),
    /// Simulate losing one node, a rack of 64, or a third of up to 16,384 nodes, and report the
    /// control plane's latency, traffic and CPU time.
    #[command(after_help = "Example:\n  elastic bench control --nodes 64,1024 --json rows.json")]
    Control(ControlArgs),
    /// Compare the speed of `elastic data prepare` with Python's tokenizers, and measure its memory.
    #[command(
        after_help = "Example:\n  elastic bench data books/*.txt --tokenizer gpt2 --python .venv/bin/python"
    )]
    Data(BenchDataArgs),
    /// Measure what each phase of a large job costs one rank (runs elastic-worker).
    Scale(WorkerArgs),
}

/// Arguments that go to elastic-worker as they are.
#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct WorkerArgs {
    /// See `elastic-worker generate --help` and `elastic-worker bench --help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    pub arguments: Vec<String>,
}

impl RunArgs {
    /// The configuration: the file, then the flags of membership and the arguments `--section.key`.
    pub(crate) fn load(&self) -> Result<Resolved, ConfigError> {
        self.load_with(|_| ())
    }

    /// See [`Resolved::load_with`].
    pub(crate) fn load_with(
        &self,
        on_script_failure: impl FnMut(&settings::Config),
    ) -> Result<Resolved, ConfigError> {
        let context = Context {
            fresh: self.fresh,
            trains: !self.print_config,
            is_dry_run: self.print_config,
            hardware: self.hardware(),
            ..Context::default()
        };
        Resolved::load_with(self.config.as_deref(), &self.keys(), context, on_script_failure)
    }

    pub(crate) fn hardware(&self) -> startup::Hardware {
        startup::Hardware::Here { nodes: self.standalone.unwrap_or(1) }
    }

    /// All that is said about keys of the configuration, as `--section.key`.
    #[must_use]
    pub(crate) fn keys(&self) -> Vec<String> {
        let (min, max) = self.nodes.unzip();
        let text = |number: Option<u32>| number.map(|number| number.to_string());
        let flags = [
            ("job.dump_folder", self.dump_folder.clone()),
            ("elastic.failure_domain", self.failure_domain.clone()),
            ("elastic.min_nodes", text(self.min_nodes.or(min))),
            ("elastic.max_nodes", text(self.max_nodes.or(max))),
            ("elastic.nproc_per_node", text(self.nproc_per_node)),
            ("elastic.max_failures", text(self.max_failures)),
            ("elastic.max_preemptions", text(self.max_preemptions)),
        ];
        let flags =
            flags.into_iter().filter_map(|(key, value)| Some(format!("--{key}={}", value?)));
        flags.chain(self.overrides.iter().cloned()).collect()
    }
}

fn run_help() -> String {
    format!(
        "Examples:\n  \
        elastic run job.toml --standalone 4                     run four nodes on this machine\n  \
        elastic run job.toml --nodes 2:8                        create a job\n  \
        elastic run job.toml --join host1:29400 --token T       join it from another node\n  \
        elastic run job.toml --training.steps 100 --print-config\n\n\
        Logs are in OUTPUT_FOLDER/nodes/NAME; ELASTIC_LOG=debug writes more, \
        ELASTIC_LOG_FORMAT=json writes JSON.\n\n{}\n{EXIT_CODES}",
        reference()
    )
}

fn workers(text: &str) -> Result<u32, String> {
    match text {
        "gpu" | "auto" => Ok(machine::gpu_count().max(1) as u32),
        _ => text.parse().map_err(|_| format!("{text:?} is neither a number nor `gpu`")),
    }
}

pub(crate) fn nodes(text: &str) -> Result<(u32, u32), String> {
    let number = |text: &str| text.parse::<u32>().map_err(|_| format!("{text:?} is not a number"));
    let (min, max) = text.split_once(':').unwrap_or((text, text));
    Ok((number(min)?, number(max)?))
}

fn seconds(text: &str) -> Result<u64, String> {
    let units = [("s", 1), ("m", 60), ("h", 3600), ("d", 86_400)];
    let unit = units.iter().find_map(|(unit, size)| Some((text.strip_suffix(unit)?, size)));
    let (number, size) = unit.unwrap_or((text, &1));
    match number.parse::<u64>().ok().and_then(|number| number.checked_mul(*size)) {
        Some(seconds) if seconds > 0 => Ok(seconds),
        _ => Err("must be a positive time in s, m, h or d, such as 12h".into()),
    }
}

/// A rate, size or factor of hardware.
pub(crate) fn quantity(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number| (0.001..=1e6).contains(number));
    number.ok_or_else(|| "must be a number from 0.001 to 1000000".into())
}

/// The name of a zone or a machine type.
pub(crate) fn cloud_name(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-'));
    is_valid
        .then(|| text.into())
        .ok_or_else(|| "expected one name of lowercase letters, digits, . and -".into())
}
