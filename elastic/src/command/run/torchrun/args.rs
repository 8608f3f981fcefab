//! torchrun's command line.

use std::{
    collections::BTreeMap,
    env,
    num::NonZero,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, builder::BoolishValueParser};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use transport::collective::{Gpu, Libraries};

use super::torch;

/// Time between the signal to stop and SIGKILL, as in torchrun.
const GRACE: Duration = Duration::from_secs(30);
const GRACE_VARIABLE: &str = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT";

/// These variables configure parts of torchrun's agent that elastic does not have.
const IGNORED_VARIABLES: [&str; 4] = [
    "TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT",
    "TORCHELASTIC_ENABLE_FILE_TIMER",
    "TORCHELASTIC_HEALTH_CHECK_PORT",
    "TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT",
];

/// Arguments of `elastic torchrun`.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[command(args_override_self = true, infer_long_args = true)]
pub(crate) struct TorchrunArgs {
    /// Number of nodes, or a range.
    #[arg(long, env = "PET_NNODES", value_name = "MIN:MAX", default_value = "1:1", value_parser = crate::cli::nodes)]
    pub(super) nnodes: (u32, u32),
    /// Processes on this node: a number, auto, cpu, gpu or xpu.
    #[arg(long, alias = "nproc_per_node", env = "PET_NPROC_PER_NODE", default_value = "1", value_parser = processes)]
    pub(super) nproc_per_node: u32,
    /// Restarts after the script fails. Membership changes do not count.
    #[arg(long, alias = "max_restarts", env = "PET_MAX_RESTARTS", default_value_t = 0)]
    pub(super) max_restarts: u32,
    /// Run a single node.
    #[arg(long, env = "PET_STANDALONE", value_parser = BoolishValueParser::new())]
    pub(super) standalone: bool,
    /// The node that creates the job, as HOST or HOST:PORT. It may be lost afterwards.
    #[arg(long, alias = "rdzv_endpoint", env = "PET_RDZV_ENDPOINT")]
    pub(super) rdzv_endpoint: Option<String>,
    /// Name of the job.
    #[arg(long, alias = "rdzv_id", env = "PET_RDZV_ID", default_value = "none")]
    pub(super) rdzv_id: String,
    /// With `static`, the endpoint is used like --master-addr and --master-port.
    #[arg(long, alias = "rdzv_backend", env = "PET_RDZV_BACKEND")]
    pub(super) rdzv_backend: Option<String>,
    /// Seconds to wait for more than MIN nodes, and for MIN: last_call_timeout=30,join_timeout=600.
    #[arg(long, alias = "rdzv_conf", env = "PET_RDZV_CONF")]
    pub(super) rdzv_conf: Option<String>,
    /// The node that creates the job, without --rdzv-endpoint.
    #[arg(long, alias = "master_addr", env = "PET_MASTER_ADDR", default_value = "127.0.0.1")]
    pub(super) master_addr: String,
    #[arg(
        long,
        alias = "master_port",
        env = "PET_MASTER_PORT",
        help = "The script's MASTER_PORT. Without it, a single node takes a free one [default: 29500]"
    )]
    pub(super) master_port: Option<u16>,
    /// Nodes are ranked in the order of this number.
    #[arg(long, alias = "node_rank", env = "PET_NODE_RANK", default_value_t = 0)]
    pub(super) node_rank: u32,
    /// Address at which other nodes reach this one.
    #[arg(long, alias = "local_addr", env = "PET_LOCAL_ADDR")]
    pub(super) local_addr: Option<String>,
    /// The script's ROLE_NAME.
    #[arg(long, env = "PET_ROLE", default_value = "default")]
    pub(super) role: String,
    /// Run a module, like `python -m`.
    #[arg(short, long, env = "PET_MODULE", value_parser = BoolishValueParser::new())]
    pub(super) module: bool,
    /// Run a program instead of a Python script.
    #[arg(long, alias = "no_python", env = "PET_NO_PYTHON", value_parser = BoolishValueParser::new())]
    pub(super) no_python: bool,
    /// Run the script with `runpy`, and record its exceptions. It overrides -m and --no-python.
    #[arg(long, alias = "run_path", env = "PET_RUN_PATH", value_parser = BoolishValueParser::new())]
    pub(super) run_path: bool,
    /// Folder for redirected output and error files.
    #[arg(long, alias = "log_dir", env = "PET_LOG_DIR")]
    pub(super) log_dir: Option<PathBuf>,
    /// Send output to files: 1 for stdout, 2 for stderr, 3 for both, or by local rank: 0:1,1:3.
    #[arg(short, long, env = "PET_REDIRECTS", default_value = "0")]
    pub(super) redirects: Streams,
    /// Like --redirects, but also print the output.
    #[arg(short, long, env = "PET_TEE", default_value = "0")]
    pub(super) tee: Streams,
    /// Prefix of the lines of --tee, with $role_name, $local_rank, $rank and $hostname.
    #[arg(long, alias = "log_line_prefix_template", env = "PET_LOG_LINE_PREFIX_TEMPLATE")]
    pub(super) log_line_prefix_template: Option<String>,
    /// Print the output of these local ranks only.
    #[arg(
        long,
        alias = "local_ranks_filter",
        env = "PET_LOCAL_RANKS_FILTER",
        default_value = "",
        hide_default_value = true
    )]
    pub(super) local_ranks_filter: Ranks,
    /// Copy the stdout lines of --tee that contain one of these texts to filtered_stdout.log.
    #[arg(long, alias = "duplicate_stdout_filters", env = "PET_DUPLICATE_STDOUT_FILTERS")]
    pub(super) duplicate_stdout_filters: Option<String>,
    /// The same for stderr.
    #[arg(long, alias = "duplicate_stderr_filters", env = "PET_DUPLICATE_STDERR_FILTERS")]
    pub(super) duplicate_stderr_filters: Option<String>,
    /// With `console`, print the start and end of each process as JSON.
    #[arg(long, alias = "event_log_handler", env = "PET_EVENT_LOG_HANDLER", value_parser = ["null", "console", "dynamic_rendezvous"])]
    pub(super) event_log_handler: Option<String>,
    /// Bind each process to CPUs near its GPU.
    #[arg(long, alias = "numa_binding", value_parser = ["node", "socket", "exclusive", "core-complex"])]
    pub(super) numa_binding: Option<String>,
    /// Give each process LOCAL_RANK=0 and one visible GPU.
    #[arg(long, alias = "virtual_local_rank", env = "PET_VIRTUAL_LOCAL_RANK", value_parser = BoolishValueParser::new())]
    pub(super) virtual_local_rank: bool,
    /// Signals that are passed to the script, after which this node leaves.
    #[arg(
        long,
        alias = "signals_to_handle",
        env = "PET_SIGNALS_TO_HANDLE",
        default_value = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    )]
    pub(super) signals_to_handle: String,
    /// Seconds from the signal to SIGKILL: by default TORCH_ELASTIC_SHUTDOWN_TIMEOUT, or 30.
    #[arg(long, alias = "shutdown_timeout", env = "PET_SHUTDOWN_TIMEOUT", value_parser = seconds)]
    shutdown_timeout: Option<Duration>,
    /// Print a shell completion script, like `elastic completions`.
    #[arg(long, alias = "print_completion", value_name = "SHELL")]
    #[serde(skip)]
    pub(super) print_completion: Option<clap_complete::Shell>,

    /// Folder for the job's state, which all nodes should share. The default is
    /// outputs/torchrun/RDZV_ID, or a temporary folder for a single node.
    #[arg(long, help_heading = "Additions")]
    pub(super) dump_folder: Option<PathBuf>,
    /// Join token. By default it is generated and shared through the output folder.
    #[arg(long, env = "ELASTIC_TOKEN", hide_env_values = true, help_heading = "Additions")]
    #[serde(skip)]
    pub(super) token: Option<String>,
    /// Port at which the nodes meet: by default that of --rdzv-endpoint, or --master-port minus 1111.
    #[arg(long, help_heading = "Additions", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) control_port: Option<u16>,
    /// Time allowed for replacing an unresponsive node. A killed one is noticed at once.
    #[arg(long, default_value_t = 2400, help_heading = "Additions")]
    pub(super) failure_budget_ms: u64,
    /// Joining nodes are idle until they add this many percent, or the script restarts anyway.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, help_heading = "Additions", value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub(super) min_growth: u32,
    /// Send the script SIGTERM when this machine gets a preemption notice: aws, gcp, azure or file:PATH.
    #[arg(long, value_name = "SOURCE", help_heading = "Additions")]
    pub(super) preemption_notice: Option<String>,
    /// URL of the instance metadata service, instead of the provider's standard address.
    #[arg(long, value_name = "URL", help_heading = "Additions")]
    pub(super) preemption_endpoint: Option<String>,

    #[arg(long, alias = "monitor_interval", env = "PET_MONITOR_INTERVAL", hide = true)]
    monitor_interval: Option<String>,
    #[arg(long, alias = "start_method", env = "PET_START_METHOD", hide = true)]
    start_method: Option<String>,
    #[arg(long, alias = "exit_barrier_timeout", env = "PET_EXIT_BARRIER_TIMEOUT", hide = true, value_parser = seconds)]
    exit_barrier_timeout: Option<Duration>,
    #[arg(long, alias = "logs_specs", hide = true)]
    logs_specs: Option<String>,

    /// The script and its arguments.
    #[arg(
        value_name = "SCRIPT",
        required_unless_present = "print_completion",
        trailing_var_arg = true
    )]
    pub(super) command: Vec<String>,
}

impl TorchrunArgs {
    /// Refuses invalid flags. Returns the flags and variables that have no effect.
    pub(super) fn check(&self) -> Result<Vec<&'static str>> {
        let (min, max) = self.nnodes;
        if let Some(name) = self.logs_specs.as_ref().filter(|name| *name != "default") {
            bail!("--logs-specs {name}: plugins are not supported: use --log-dir and --tee");
        }
        if min == 0 || min > max {
            bail!("--nnodes {min}:{max}: MIN must be at least 1 and at most MAX");
        }
        if self.standalone && min > 1 {
            bail!("--standalone runs one node, but --nnodes asks for {min}");
        }
        if self.module && self.no_python && !self.run_path {
            bail!("give either --module or --no-python");
        }
        let backend = self.rdzv_backend.as_deref();
        let flags = [
            ("--rdzv-backend", !matches!(backend, None | Some("c10d" | "static"))),
            ("--monitor-interval", self.monitor_interval.is_some()),
            ("--start-method", self.start_method.is_some()),
            ("--exit-barrier-timeout", self.exit_barrier_timeout.is_some()),
        ];
        let variables = IGNORED_VARIABLES.map(|name| (name, env::var_os(name).is_some()));
        let given = flags.into_iter().chain(variables).filter(|(_, given)| *given);
        Ok(given.map(|(name, _)| name).collect())
    }

    pub(super) fn grace(&self) -> Result<Duration> {
        match (self.shutdown_timeout, env::var(GRACE_VARIABLE)) {
            (Some(time), _) => Ok(time),
            (None, Ok(text)) => seconds(&text).with_context(|| format!("{GRACE_VARIABLE}={text}")),
            (None, Err(_)) => Ok(GRACE),
        }
    }

    pub(super) fn signals(&self) -> Result<Vec<Signal>> {
        let parse = |name: &str| {
            name.trim().parse().map_err(|_| anyhow!("--signals-to-handle: no signal {name:?}"))
        };
        self.signals_to_handle.split(',').map(parse).collect()
    }
}

/// Local ranks. An empty list stands for all.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ranks(Vec<u32>);

impl Ranks {
    pub(super) fn contains(&self, local_rank: u32) -> bool {
        self.0.is_empty() || self.0.contains(&local_rank)
    }
}

impl FromStr for Ranks {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let ranks = text.split_terminator(',').map(|rank| rank.trim().parse());
        ranks.collect::<Result<_, _>>().map(Self).map_err(|_| anyhow!("expected a list like 0,1,2"))
    }
}

/// A bit mask of stdout (1) and stderr (2) for each local rank.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Streams {
    All(u8),
    ByRank(BTreeMap<u32, u8>),
}

impl Streams {
    pub(super) fn contains(&self, local_rank: u32, stream: u8) -> bool {
        let mask = match self {
            Self::All(mask) => Some(mask),
            Self::ByRank(masks) => masks.get(&local_rank),
        };
        mask.is_some_and(|mask| mask & stream != 0)
    }
}

impl FromStr for Streams {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mask = |text: &str| text.parse::<u8>().ok().filter(|mask| *mask <= 3);
        let pair = |text: &str| {
            let (rank, streams) = text.split_once(':')?;
            Some((rank.parse::<u32>().ok()?, mask(streams)?))
        };
        let by_rank = || text.split(',').map(pair).collect::<Option<_>>().map(Self::ByRank);
        let streams = mask(text).map(Self::All).or_else(by_rank);
        streams.context("expected 0 to 3, or a list like 0:1,1:3")
    }
}

pub(super) fn seconds(text: &str) -> Result<Duration> {
    let number = text.parse().ok().filter(|number| (0.0..=1e9).contains(number));
    number.map(Duration::from_secs_f64).context("expected a number of seconds from 0 to 1e9")
}

fn processes(text: &str) -> Result<u32> {
    let nvidia = || Gpu::count(&Libraries::default()).ok().filter(|count| *count > 0);
    // Importing torch takes seconds, so it is asked only if AMD's or Intel's driver is there.
    let other = |module, driver| Path::new(driver).exists().then(|| torch::devices(module).ok())?;
    let gpus = || nvidia().or_else(|| other("cuda", "/dev/kfd"));
    let cpus = || std::thread::available_parallelism().map_or(1, NonZero::get) as u32;
    match (text, text.parse()) {
        ("auto", _) => Ok(gpus().or_else(|| other("xpu", "/dev/dri")).unwrap_or_else(cpus)),
        ("cpu", _) => Ok(cpus()),
        ("gpu", _) => gpus().context("this machine has no GPU"),
        ("xpu", _) => torch::devices("xpu"),
        (_, Ok(count @ 1..=1024)) => Ok(count),
        _ => bail!("expected 1 to 1024, auto, cpu, gpu or xpu"),
    }
}
