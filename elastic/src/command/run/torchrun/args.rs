//! torchrun's command line.

use std::{collections::BTreeMap, num::NonZero, path::PathBuf, str::FromStr};

use clap::{Args, builder::BoolishValueParser};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use transport::collective::{Gpu, Libraries};

/// Arguments of `elastic torchrun`.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[command(args_override_self = true, infer_long_args = true)]
pub struct TorchrunArgs {
    /// Number of nodes, or a range.
    #[arg(long, env = "PET_NNODES", value_name = "MIN:MAX", default_value = "1:1", value_parser = crate::cli::nodes)]
    pub(super) nnodes: (u32, u32),
    /// Processes on this node: a number, auto, cpu or gpu.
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
    /// The node that creates the job, without --rdzv-endpoint.
    #[arg(long, alias = "master_addr", env = "PET_MASTER_ADDR", default_value = "127.0.0.1")]
    pub(super) master_addr: String,
    /// Its port. The script gets a new MASTER_PORT on each start.
    #[arg(long, alias = "master_port", env = "PET_MASTER_PORT", default_value_t = 29500)]
    pub(super) master_port: u16,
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
    /// Folder for redirected output and error files.
    #[arg(long, alias = "log_dir", env = "PET_LOG_DIR")]
    pub(super) log_dir: Option<PathBuf>,
    /// Send output to files: 1 for stdout, 2 for stderr, 3 for both, or by local rank: 0:1,1:3.
    #[arg(short, long, env = "PET_REDIRECTS", default_value = "0")]
    pub(super) redirects: Streams,
    /// Like --redirects, but also print the output.
    #[arg(short, long, env = "PET_TEE", default_value = "0")]
    pub(super) tee: Streams,
    /// Print the output of these local ranks only.
    #[arg(
        long,
        alias = "local_ranks_filter",
        env = "PET_LOCAL_RANKS_FILTER",
        value_delimiter = ','
    )]
    pub(super) local_ranks_filter: Vec<u32>,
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

    /// Folder for the job's state, which all nodes should share. The default is
    /// outputs/torchrun/RDZV_ID, or a temporary folder for a single node.
    #[arg(long, help_heading = "Additions")]
    pub(super) dump_folder: Option<PathBuf>,
    /// Join token. By default it is generated and shared through the dump folder.
    #[arg(long, env = "ELASTIC_TOKEN", hide_env_values = true, help_heading = "Additions")]
    #[serde(skip)]
    pub(super) token: Option<String>,
    /// Time allowed for replacing an unresponsive node. A killed one is noticed at once.
    #[arg(long, default_value_t = 2400, help_heading = "Additions")]
    pub(super) failure_budget_ms: u64,

    #[arg(long, alias = "rdzv_backend", env = "PET_RDZV_BACKEND", hide = true)]
    rdzv_backend: Option<String>,
    #[arg(long, alias = "rdzv_conf", env = "PET_RDZV_CONF", hide = true)]
    rdzv_conf: Option<String>,
    #[arg(long, alias = "monitor_interval", env = "PET_MONITOR_INTERVAL", hide = true)]
    monitor_interval: Option<String>,
    #[arg(long, alias = "start_method", env = "PET_START_METHOD", hide = true)]
    start_method: Option<String>,
    #[arg(long, alias = "run_path", env = "PET_RUN_PATH", hide = true, value_parser = BoolishValueParser::new())]
    run_path: bool,
    #[arg(long, alias = "logs_specs", hide = true)]
    logs_specs: Option<String>,
    #[arg(long, alias = "event_log_handler", env = "PET_EVENT_LOG_HANDLER", hide = true)]
    event_log_handler: Option<String>,
    #[arg(long, alias = "numa_binding", hide = true)]
    numa_binding: Option<String>,
    #[arg(
        long,
        alias = "duplicate_stdout_filters",
        env = "PET_DUPLICATE_STDOUT_FILTERS",
        hide = true
    )]
    duplicate_stdout_filters: Option<String>,
    #[arg(
        long,
        alias = "duplicate_stderr_filters",
        env = "PET_DUPLICATE_STDERR_FILTERS",
        hide = true
    )]
    duplicate_stderr_filters: Option<String>,

    /// The script and its arguments.
    #[arg(value_name = "SCRIPT", required = true, trailing_var_arg = true)]
    pub(super) command: Vec<String>,
}

impl TorchrunArgs {
    /// Returns the flags that have no effect.
    pub(super) fn check(&self) -> Result<Vec<&'static str>, String> {
        let given = |flags: &[(&'static str, bool)]| -> Vec<&'static str> {
            flags.iter().filter(|(_, given)| *given).map(|(flag, _)| *flag).collect()
        };
        let refused = given(&[
            ("--run-path", self.run_path),
            ("--logs-specs", self.logs_specs.is_some()),
            ("--event-log-handler", self.event_log_handler.is_some()),
            ("--numa-binding", self.numa_binding.is_some()),
            ("--duplicate-stdout-filters", self.duplicate_stdout_filters.is_some()),
            ("--duplicate-stderr-filters", self.duplicate_stderr_filters.is_some()),
        ]);
        let (min, max) = self.nnodes;
        if !refused.is_empty() {
            Err(format!("`elastic torchrun` does not support {}", refused.join(", ")))
        } else if min == 0 || min > max {
            Err(format!("--nnodes {min}:{max}: MIN must be at least 1 and at most MAX"))
        } else if self.standalone && min > 1 {
            Err(format!("--standalone runs one node, but --nnodes asks for {min}"))
        } else if self.module && self.no_python {
            Err("give either --module or --no-python".into())
        } else {
            Ok(given(&[
                ("--rdzv-backend", self.rdzv_backend.is_some()),
                ("--rdzv-conf", self.rdzv_conf.is_some()),
                ("--monitor-interval", self.monitor_interval.is_some()),
                ("--start-method", self.start_method.is_some()),
            ]))
        }
    }

    pub(super) fn signals(&self) -> Result<Vec<Signal>, String> {
        let parse = |name: &str| {
            name.trim().parse().map_err(|_| format!("--signals-to-handle: no signal {name:?}"))
        };
        self.signals_to_handle.split(',').map(parse).collect()
    }

    /// The host and port of the node that creates the job; `None` for a single node.
    pub(super) fn endpoint(&self) -> Result<Option<(String, u16)>, String> {
        if self.standalone || self.nnodes.1 == 1 {
            return Ok(None);
        }
        let Some(text) = self.rdzv_endpoint.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(Some((self.master_addr.clone(), self.master_port)));
        };
        let parts = text.rsplit_once(':').filter(|_| !text.ends_with(']'));
        let (host, port) = parts.unwrap_or((text, "29400"));
        match port.parse() {
            Ok(port @ 1..) => Ok(Some((host.into(), port))),
            _ => Err(format!("--rdzv-endpoint {text}: expected a port from 1 to 65535")),
        }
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
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mask = |text: &str| text.parse::<u8>().ok().filter(|mask| *mask <= 3);
        let pair = |text: &str| {
            let (rank, streams) = text.split_once(':')?;
            Some((rank.parse::<u32>().ok()?, mask(streams)?))
        };
        let by_rank = || text.split(',').map(pair).collect::<Option<_>>().map(Self::ByRank);
        mask(text).map(Self::All).or_else(by_rank).ok_or("expected 0 to 3, or a list like 0:1,1:3")
    }
}

fn processes(text: &str) -> Result<u32, &'static str> {
    let gpus = || Gpu::count(&Libraries::default()).ok().filter(|count| *count > 0);
    let cpus = || std::thread::available_parallelism().map_or(1, NonZero::get) as u32;
    match (text, text.parse()) {
        ("auto", _) => Ok(gpus().unwrap_or_else(cpus)),
        ("cpu", _) => Ok(cpus()),
        ("gpu", _) => gpus().ok_or("this machine has no GPU"),
        (_, Ok(count @ 1..=1024)) => Ok(count),
        _ => Err("expected 1 to 1024, auto, cpu or gpu"),
    }
}
