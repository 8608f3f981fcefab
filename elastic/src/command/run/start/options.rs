//! The agent's options, from the command line, the configuration and the launcher's allocation.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use actors::agent::{Options, Proposal, Script};
use anyhow::{Result, ensure};
use common::{console, error::describe};
use job_types::NodeId;
use settings::{
    Config, Scope,
    schema::{Reduction, TensorTransport},
};
use startup::Resolved;

use super::initial;
use crate::{
    cli::RunArgs,
    command::run::{
        absolute,
        machine::addresses::{DEFAULT_PORT, address, host_name, named, names_this_node},
        node_folder, script,
    },
    launch::{
        allocation::{self, Allocation, Size},
        role,
    },
};

/// Gives a worker the script's arguments, which the job's configuration lacks.
const ARGUMENTS: &str = "ELASTIC_SCRIPT_ARGUMENTS";

pub(crate) fn options(args: &RunArgs, resolved: &Resolved) -> Result<(Options, Option<Size>)> {
    let mut config = resolved.config.clone();
    let listen = match &args.listen {
        Some(text) => address(text, "--listen")?,
        None => SocketAddr::from(([0, 0, 0, 0], DEFAULT_PORT)),
    };
    let advertise =
        args.advertise.as_deref().map(|text| address(text, "--advertise")).transpose()?;
    args.join.iter().try_for_each(|text| named(text, "--join"))?;
    let discovery = args.host_discovery_script.clone();
    let discovery = discovery.map(|path| Script { path, port: DEFAULT_PORT });
    let port = if listen.port() == 0 { DEFAULT_PORT } else { listen.port() };
    let allocation = Allocation::read(args, discovery.as_ref(), resolved, port)?;
    let node = match (&args.node_id, &allocation.name) {
        (Some(node), _) => node.clone(),
        (None, Some(host)) => NodeId::new(host)?,
        (None, None) => host_name()?,
    };
    let is_member = !args.fresh && allocation::is_member(&node_folder(&config, &node));
    let Allocation { size, peers: join, is_first, address: own_ip, slots, notes, .. } =
        allocation.checked(is_member)?;
    notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    let advertise = match own_ip {
        Some(ip) if listen.ip().is_unspecified() && listen.port() != 0 => {
            advertise.or(Some(SocketAddr::new(ip, listen.port())))
        }
        _ => advertise,
    };
    // A discovery script may give each host a number of workers (`slots`).
    let own = slots.into_iter().zip(&join).find(|(_, at)| names_this_node(at, listen, advertise));
    if let Some((Some(slots), _)) = own
        && !resolved.origins.contains_key("elastic.nproc_per_node")
    {
        config.elastic.nproc_per_node = slots;
    }
    let founds = join
        .first()
        .is_none_or(|first| is_first.unwrap_or_else(|| names_this_node(first, listen, advertise)));
    if founds && role().checks_start() {
        let nodes_here = 1;
        startup::machine::check_start(&config, config.elastic.min_nodes, nodes_here)?;
    }
    let worker = worker_program(&config)?;
    let timeouts = config.timeouts()?;
    let mut for_script = if config.is_script() { script::share_console()? } else { Vec::new() };
    for_script
        .extend(config.is_script().then(|| (ARGUMENTS.into(), config.job.script_args.clone())));
    let options = Options {
        node,
        dump_folder: absolute(Path::new(&config.job.dump_folder))?,
        checkpoint_folder: match config.checkpoint_folder() {
            url if dcp::storage::is_url(&url) => url,
            path => absolute(&path)?,
        },
        listen,
        advertise,
        tensor_port: args.tensor_port.unwrap_or(0),
        shares_memory: config.elastic.tensor_transport == TensorTransport::Auto,
        join,
        discovery,
        token: args.token.clone(),
        founds,
        reforms: args.reform,
        slots: config.elastic.nproc_per_node,
        proposal: proposal(&config)?,
        worker,
        worker_environment: worker_environment().into_iter().chain(for_script).collect(),
        timeouts,
        difference,
        adopt,
        initial: |config, folder| initial::initial(config, folder).map_err(describe),
    };
    Ok((options, size))
}

fn worker_program(config: &Config) -> Result<PathBuf> {
    let worker = startup::machine::worker_program(config)?;
    ensure!(
        worker.exists(),
        "worker program {} does not exist: put it next to `elastic`, or set elastic.worker_bin",
        worker.display()
    );
    Ok(worker)
}

/// Defaults to one thread for each worker: ranks share a machine, and excess threads slow a step.
fn worker_environment() -> Vec<(String, String)> {
    [("OMP_NUM_THREADS", "1"), ("OMP_WAIT_POLICY", "PASSIVE"), ("MKL_CBWR", "AUTO")]
        .into_iter()
        .filter(|(key, _)| std::env::var_os(key).is_none())
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

/// The configuration that is replicated and stored. It lacks the user's command lines, which may
/// hold secrets, and which each node has for itself.
fn shared(config: &Config) -> Config {
    let mut shared = config.clone();
    shared.checkpoint.command = config.checkpoint.command.as_ref().map(|_| "***".into());
    if !config.is_trainer_script() {
        shared.job.script_args.clear();
    }
    shared
}

pub(crate) fn proposal(config: &Config) -> Result<Proposal> {
    Ok(Proposal {
        config: serde_json::to_string(&shared(config))?,
        config_digest: config.digest(),
        seed: config.training.seed,
        min_nodes: config.elastic.min_nodes,
        max_nodes: config.elastic.max_nodes,
        micro_batches: config.micro_batches(),
        total_steps: config.last_step(),
        sharding: config.sharding(),
        parallel: config.parallel(),
        max_failures: config.elastic.max_failures,
        max_preemptions: config.elastic.max_preemptions,
        exact: matches!(config.elastic.reduction, Reduction::Ordered),
        checkpoints: config.checkpoint.enable,
        keep_latest_k: config.checkpoint.keep_latest_k,
        encrypt_tensors: config.elastic.encrypt_tensors,
    })
}

/// The keys in which a job differs from this node's configuration.
fn difference(mine: &str, theirs: &str) -> String {
    let parsed = (serde_json::from_str::<Config>(mine), serde_json::from_str::<Config>(theirs));
    let (Ok(mine), Ok(theirs)) = parsed else {
        return "its configuration was written by an incompatible version".into();
    };
    let differences = mine.difference(&theirs);
    let identity = differences.iter().filter(|difference| {
        settings::Key::find(&difference.key).is_some_and(|key| key.scope == Scope::Identity)
    });
    let lines: Vec<String> = identity.map(ToString::to_string).collect();
    let mut text = lines.join(", ");
    if mine.schedule_steps() != theirs.schedule_steps() && mine.lr_scheduler.total_steps.is_none() {
        text += " (lr_scheduler.total_steps is unset, so it follows training.steps)";
    }
    text
}

/// Merges this node's node-scope keys into the job's configuration. All three are JSON.
fn adopt(mine: &str, job: &str) -> String {
    let text = job.to_owned();
    let parsed = (serde_json::from_str::<Config>(mine), serde_json::from_str::<Config>(job));
    let (Ok(mine), Ok(job)) = parsed else { return text };
    serde_json::to_string(&mine.adopt(&job)).unwrap_or(text)
}
