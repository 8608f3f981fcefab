//! `elastic run`: this node's agent, or with `--standalone` a whole group of
//! them on this machine.

mod batch;
mod closing;
pub(super) mod dataset;
mod ending;
mod epochs;
pub(super) mod examples;
pub(crate) mod explosion;
mod fresh;
mod frozen;
mod gpus;
pub(super) mod initial;
pub(crate) mod join_line;
mod logs;
mod metrics;
mod opening;
mod pace;
pub(super) mod preemption;
mod progress;
mod reader;
mod recovery;
mod relaunch;
mod restart;
pub(super) mod script;
mod signals;
mod silence;
#[cfg(test)]
mod start_tests;
mod summary;
mod tensorboard;
pub(crate) mod torchrun;
mod unfit;
mod watch;

use std::{
    net::{SocketAddr, ToSocketAddrs, UdpSocket},
    num::NonZero,
    path::{Path, PathBuf},
};

use actors::{
    agent::{Ended, Error as AgentError, Options, Outcome, Proposal, Script},
    control_group::{self, StoreError},
    unstable::announced,
};
use job::{NodeId, failure::FailureKind};
use transport::control::JoinToken;

pub(crate) use closing::{leave_result, leave_weights};
pub(crate) use fresh::start_anew;
pub(crate) use watch::time_to_finish;

use config::{
    Config, Resolved, Start,
    schema::{Device, Reduction, Scope, TensorTransport},
};

use super::{Status, fail, hold::Hold, preflight, usage};
use crate::{
    cli::RunArgs,
    console,
    exit::Exit,
    launch::{
        self, STANDALONE, STANDALONE_CUDA,
        allocation::{self, Allocation, Size},
        supervisor::{self, Report},
    },
};

/// Runs this node, or a group of nodes.
pub(super) fn run(args: RunArgs) -> Status {
    // Before the driver, the model and the data, which may take minutes.
    if std::env::var_os(STANDALONE).is_none()
        && args.config.as_deref().is_none_or(Path::is_file)
        && let Some(config) = without_script(&args)
        && let hold = Hold::new(&config.checkpoint_folder())
        && hold.is_set_promptly()
    {
        return hold.refuse().into();
    }
    let wants_cpu = || without_script(&args).is_some_and(|it| it.elastic.device == Device::Cpu);
    if std::env::var_os(STANDALONE).is_none()
        && let Err(why) = gpus::check_driver(wants_cpu)
    {
        return fail(Status::NodeUnfit, &why);
    }
    launch::inherit_flags();
    if let Err(error) = console::detach() {
        return fail(Exit::Failed, &format!("cannot start a thread: {error}")).into();
    }
    // Nobody waits for the launcher of a local group.
    let is_awaited = args.standalone.is_none();
    let folder = || Some(without_script(&args).filter(|_| is_awaited)?.checkpoint_folder());
    let mut resolved = match announced("loading the model or the script", folder, || args.load()) {
        Ok(resolved) => resolved,
        Err(error) => return fail(Exit::Usage, &error).into(),
    };
    if let Err(why) = super::worker::check_engine(&resolved.config) {
        return fail(Exit::Usage, &why).into();
    }
    if std::env::var_os(STANDALONE).is_none() {
        resolved.notes.extend(resolved.config.resolve_device());
        if resolved.config.training.enable_cpu_offload && !resolved.config.uses_gpus() {
            resolved.notes.push("training.enable_cpu_offload has no effect on the CPU".into());
        }
        resolved.notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    } else {
        let cuda = std::env::var_os(STANDALONE_CUDA).is_some();
        resolved.config.elastic.device = if cuda { Device::Cuda } else { Device::Cpu };
    }
    let checked = preflight::check(&resolved);
    if let Err(why) =
        checked.and_then(|()| preflight::check_group(&resolved.config, args.standalone))
    {
        return fail(Exit::Usage, &why).into();
    }
    if let Err(why) = resolved.config.check_health_command() {
        let exit = fail(Exit::Usage, &why);
        return if args.standalone.is_some() {
            exit.into()
        } else {
            unfit::exit(&resolved.config, exit)
        };
    }
    if let Some(Err(error)) = args.token.as_deref().map(str::parse::<JoinToken>) {
        return fail(Exit::Usage, &error).into();
    }
    let folder = resolved.config.checkpoint_folder();
    let derived = resolved.script_keys();
    let data = resolved.config.training.dataset_path.clone();
    let prepare = || {
        if args.standalone.is_none()
            && let Some(applied) = fresh::as_applied(&resolved)
        {
            resolved = applied;
            return Ok(());
        }
        dataset::prepare(&mut resolved, args.standalone)
    };
    let prepared = announced("preparing the data", || is_awaited.then_some(folder), prepare);
    if let Err((exit, why)) = prepared {
        let exit = fail(exit, &why);
        return if args.standalone.is_some() {
            exit.into()
        } else {
            unfit::exit(&resolved.config, exit)
        };
    }
    // `--fresh` would move a hold aside with its job.
    let hold = Hold::new(&resolved.config.checkpoint_folder());
    if args.fresh && hold.is_set().unwrap_or(false) {
        return hold.refuse().into();
    }
    match args.standalone {
        Some(nodes) => {
            // Before the previous job is moved aside.
            if args.fresh
                && let Err(why) = initial::preview(&resolved)
            {
                return fail(Exit::Usage, &why).into();
            }
            let overrides = [args.overrides, derived].concat();
            standalone(&RunArgs { overrides, ..args }, &resolved.config, nodes).into()
        }
        None => node(&args, &resolved, data),
    }
}

/// The configuration, as far as it is known without running a script.
fn without_script(args: &RunArgs) -> Option<Config> {
    // A pipe can be read only once.
    let is_toml = |path: &&Path| path.is_file() && path.extension() != Some("py".as_ref());
    Resolved::unchecked(args.config.as_deref().filter(is_toml), &args.keys())
}

fn standalone(args: &RunArgs, config: &Config, nodes: u32) -> Exit {
    let first = NodeId::new("n1").expect("a valid name");
    let gpus = match assign_gpus(args, config, &first, nodes, config.elastic.nproc_per_node) {
        Ok(gpus) => gpus,
        Err(exit) => return exit,
    };
    if let Err(why) = config.check_start(nodes, nodes) {
        return fail(Exit::Usage, &why);
    }
    match dataset::check(config) {
        Ok(()) => match initial::prefetch(config) {
            Ok(()) => launch::standalone(args, config, nodes, gpus),
            Err(why) => fail(Exit::Usage, &why),
        },
        Err(refusal) => cannot_train(args, config, &first, refusal),
    }
}

/// The GPUs of each node on this machine; none on the CPU.
fn assign_gpus(
    args: &RunArgs,
    config: &Config,
    node: &NodeId,
    nodes: u32,
    workers: u32,
) -> Result<Vec<String>, Exit> {
    if !config.uses_gpus() {
        return Ok(Vec::new());
    }
    let assigned = launch::gpus::assign(nodes, workers)
        .map_err(|why| cannot_train(args, config, node, (Exit::DoNotRequeue, why)))?;
    if std::env::var_os(STANDALONE).is_none() {
        let (gpus, used) = (crate::machine::gpu_count(), nodes * workers);
        let unused = match nodes {
            1 => usage::unused_gpus("this machine", gpus, used as usize),
            _ => (gpus > used as usize).then(|| {
                format!(
                    "the nodes use {used} of {gpus} GPUs: raise --standalone or --nproc-per-node"
                )
            }),
        };
        for note in unused.into_iter().chain(config.gpu_note(None)) {
            console::err(&format!("elastic: note: {note}"));
        }
        let is_networked = args.standalone.is_none() && config.elastic.max_nodes > 1;
        let rdma = is_networked.then(transport::collective::Gpu::rdma_warning).flatten();
        let shared =
            super::doctor::shared_memory(used).0.err().filter(|_| is_networked || used > 1);
        rdma.iter()
            .chain(&shared)
            .for_each(|why| console::err(&format!("elastic: warning: {why}")));
    }
    Ok(assigned)
}

/// Ends the run like a worker that cannot run: with a summary, and without a requeue.
fn cannot_train(args: &RunArgs, config: &Config, node: &NodeId, refusal: (Exit, String)) -> Exit {
    let (exit, why) = (fail(refusal.0, &refusal.1), refusal.1);
    let Some(path) = &args.summary else { return exit };
    match summary::write(path, node, &Err(why), config, std::time::Duration::ZERO) {
        Ok(()) => exit,
        Err(why) => fail(exit, &why),
    }
}

fn node(args: &RunArgs, resolved: &Resolved, data: String) -> Status {
    let config = &resolved.config;
    let (mut options, size) = match options(args, resolved) {
        Ok(found) => found,
        Err(why) => return fail(Exit::Usage, &why).into(),
    };
    if let Err(exit) = assign_gpus(args, config, &options.node, 1, options.slots) {
        return unfit::exit(config, exit);
    }
    if let Err(refusal) = dataset::check(config) {
        return unfit::exit(config, cannot_train(args, config, &options.node, refusal));
    }
    if args.fresh
        && let Err(why) = fresh::prepare_node(config, &options)
    {
        return fail(Exit::Usage, &why).into();
    }
    if std::env::var_os(STANDALONE).is_none() {
        supervisor::report(Report::StartedFresh);
    }
    let download = || initial::prefetch(config).and_then(|()| initial::replace_purged(config));
    let checkpoints = || Some(config.checkpoint_folder());
    if options.founds
        && let Err(why) = announced("downloading the weights", checkpoints, download)
    {
        return fail(Exit::Usage, &why).into();
    }
    let kept = kept_micro_batches(config);
    let batch = match kept {
        Some(_) => None,
        None => size.and_then(|size| Some((size.micro_batches(config)?, size))),
    };
    let allocated = batch.as_ref().map(|(micro_batches, _)| *micro_batches);
    options.proposal.micro_batches = config.micro_batches().or(kept).or(allocated);
    let folder = node_folder(config, &options.node);
    if let Err(why) = logs::start(&folder) {
        return unfit::exit(config, fail(Exit::Usage, &why));
    }
    usage::record_gpus(&folder, if config.uses_gpus() { crate::machine::gpu_count() } else { 0 });
    if args.token.is_some()
        && std::env::var_os(join_line::GENERATED_TOKEN).is_none()
        && let Err(why) = join_line::mark_given(&folder)
    {
        return fail(Exit::Usage, &why).into();
    }
    // On a small machine a second thread costs time that steps need: they wake each other.
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(if processors < 8 { 1 } else { 2 })
        .thread_name("agent")
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            return fail(Exit::Failed, &format!("cannot start the runtime: {error}")).into();
        }
    };
    let received = signals::Received::default();
    let watch = match watch::Watch::start(config, &options, &folder, &received) {
        Ok(watch) => watch,
        Err(why) => return fail(Exit::Usage, &why).into(),
    };
    let policy = restart::Restart {
        resolved: resolved.clone(),
        data,
        is_first: options.founds,
        reform: args.reform,
        batch,
        may_resume: !relaunch::was_admitted(&folder),
        hold: Hold::new(&options.checkpoint_folder),
    };
    let exit = runtime.block_on(serve(args, &policy, options, &watch, &received));
    runtime.block_on(watch.finish(received.interrupt(watch::FLUSH)));
    runtime.shutdown_background();
    appender::flush_all();
    exit
}

/// DATA-2: the batch of the checkpoint that a job without `training.global_batch_size` continues.
fn kept_micro_batches(config: &Config) -> Option<u32> {
    if config.micro_batches().is_some() {
        return None;
    }
    Start::read(config, false).micro_batches(config)
}

/// Lines for a person that may wait; further ones are dropped.
const NOTICES: usize = 1024;

/// How long the last of them may take to print.
const PRINT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

async fn serve(
    args: &RunArgs,
    policy: &restart::Restart,
    options: Options,
    watch: &watch::Watch,
    received: &signals::Received,
) -> Status {
    let config = &policy.resolved.config;
    let (notices, lines) = tokio::sync::mpsc::channel(NOTICES);
    let preemption = match preemption::Source::new(config) {
        Ok(source) => source,
        Err(why) => return fail(Exit::Usage, &why).into(),
    };
    let hold = &policy.hold;
    let wishes = match signals::wishes(preemption, hold, received) {
        Ok(wishes) => wishes,
        Err(error) => {
            return fail(Exit::Failed, &format!("cannot listen for signals: {error}")).into();
        }
    };
    let folder = node_folder(config, &options.node);
    let started = std::time::Instant::now();
    let node = options.node.clone();
    let door = progress::Door { folder: folder.clone(), command: join_line::command(args, config) };
    let (shown, speaker, runtime) =
        (policy.clone(), node.clone(), tokio::runtime::Handle::current());
    let (watching, told) = (watch.clone(), received.clone());
    let silence = silence::Silence::new(options.timeouts, &options.dump_folder, options.founds);
    // On a thread of its own: the terminal and TensorBoard's file may block.
    let printer = tokio::task::spawn_blocking(move || {
        runtime.block_on(progress::print(lines, &shown, &speaker, door, silence, &watching, &told))
    });
    let scraped = match scraped(config) {
        Ok(listener) => {
            listener.map(|listener| tokio::spawn(metrics::serve(listener, folder.clone())))
        }
        Err(why) => return fail(Exit::Usage, &why).into(),
    };
    let served =
        actors::unstable::serve(options, policy, wishes, notices, watch.take_commands()).await;
    let kind = served.as_ref().map_or(FailureKind::Other, |ending| ending.kind);
    let refused = served.as_ref().err().map(|error| match error {
        AgentError::Refused(_) if dataset::other_commit(&policy.resolved).is_some() => {
            Exit::Left.into()
        }
        error => unfit::exit_of(config, error),
    });
    let mut ended = served.map(|ending| ending.ended).map_err(|error| explain(&error, &folder));
    if let Some(scraped) = scraped {
        scraped.abort();
    }
    let _ = tokio::time::timeout(PRINT_TIMEOUT, printer).await;
    ended.iter().for_each(|ended| watch.on_end(ended));
    if let Ok(Ended { outcome: Outcome::Finished, state, .. }) = &mut ended {
        // A node that learned of the end from the ledger holds an outdated state.
        state.take_if(|state| !matches!(state.phase, job::state::Phase::Finished(_)));
    }
    if ending::stays_out(ended.as_ref().ok(), kind, received) {
        supervisor::report(Report::StaysOut);
    }
    let summarize = |path: &PathBuf| summary::write(path, &node, &ended, config, started.elapsed());
    // A missing summary spoils a success, but must not change whether the node is requeued.
    let success = match args.summary.as_ref().map(summarize) {
        Some(Err(why)) => fail(Exit::Failed, &why),
        _ => Exit::Finished,
    };
    let ended = match ended {
        Ok(ended) => ended,
        Err(_) if hold.was_seen() => return hold.refuse().into(),
        Err(why) => return fail(refused.unwrap_or(Exit::Usage.into()), &why),
    };
    ending::conclude(&ended, kind, &node, config, hold, received, success)
}

/// Where this node is to be scraped. Nodes of one launcher share their configuration,
/// and so the address: the one that founds has it.
fn scraped(config: &Config) -> Result<Option<tokio::net::TcpListener>, String> {
    let silent = std::env::var_os(STANDALONE).is_some() && std::env::var_os(FOUNDER).is_none();
    let Some(listen) = config.metrics.prometheus_listen.as_deref().filter(|_| !silent) else {
        return Ok(None);
    };
    let address = address(listen, "metrics.prometheus_listen")?;
    let cannot =
        |error| format!("metrics.prometheus_listen = {listen}: {error}: choose another port");
    let listener = std::net::TcpListener::bind(address).map_err(cannot)?;
    listener.set_nonblocking(true).map_err(cannot)?;
    tokio::net::TcpListener::from_std(listener).map_err(cannot).map(Some)
}

/// A store in use is a running job: say how to join it.
fn explain(error: &AgentError, folder: &Path) -> String {
    match (error, join_line::printable(folder)) {
        (AgentError::Group(control_group::Error::Store(StoreError::InUse { .. })), Some(line)) => {
            format!("{error}; the job is running, to add a node:\n  {}", line.trim())
        }
        _ => error.to_string(),
    }
}

pub(super) fn node_folder(config: &Config, node: &NodeId) -> PathBuf {
    Path::new(&config.job.dump_folder).join("nodes").join(node.as_str())
}

fn options(args: &RunArgs, resolved: &Resolved) -> Result<(Options, Option<Size>), String> {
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
        (None, Some(host)) => NodeId::new(host).map_err(|error| error.to_string())?,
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
    let own = slots.into_iter().zip(&join).find(|(_, at)| names_this_node(at, listen, advertise));
    if let Some((Some(slots), _)) = own
        && !resolved.origins.contains_key("elastic.nproc_per_node")
    {
        config.elastic.nproc_per_node = slots;
    }
    let founds = join
        .first()
        .is_none_or(|first| is_first.unwrap_or_else(|| names_this_node(first, listen, advertise)));
    // Of a group on this machine, its launcher looked.
    if founds && std::env::var_os(STANDALONE).is_none() {
        config.check_start(config.elastic.min_nodes, 1)?;
    }
    let worker = config.worker_program()?;
    if !worker.exists() {
        return Err(format!(
            "worker program {} does not exist: put it next to `elastic`, or set elastic.worker_bin",
            worker.display()
        ));
    }
    let timeouts = config.timeouts().map_err(|error| error.to_string())?;
    let console = config.is_script().then(script::share_console).transpose()?;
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
        worker_environment: worker_environment().into_iter().chain(console).collect(),
        timeouts,
        difference,
        adopt,
        initial: initial::initial,
    };
    Ok((options, size))
}

/// torchrun's default port has a neighbour.
const DEFAULT_PORT: u16 = 29400;

/// Several ranks on one machine: more threads than cores make each step slower.
fn worker_environment() -> Vec<(String, String)> {
    [("OMP_NUM_THREADS", "1"), ("OMP_WAIT_POLICY", "PASSIVE"), ("MKL_CBWR", "AUTO")]
        .into_iter()
        .filter(|(key, _)| std::env::var_os(key).is_none())
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn proposal(config: &Config) -> Result<Proposal, String> {
    Ok(Proposal {
        config: serde_json::to_string(config).map_err(|error| error.to_string())?,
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
        config::Key::find(&difference.key).is_some_and(|key| key.scope == Scope::Identity)
    });
    let lines: Vec<String> = identity.map(ToString::to_string).collect();
    let mut text = lines.join(", ");
    if mine.schedule_steps() != theirs.schedule_steps() && mine.lr_scheduler.total_steps.is_none() {
        text += " (lr_scheduler.total_steps is unset, so it follows training.steps)";
    }
    text
}

/// This node's own keys under the job's.
fn adopt(mine: &str, job: &str) -> String {
    let text = job.to_owned();
    let parsed = (serde_json::from_str::<Config>(mine), serde_json::from_str::<Config>(job));
    let (Ok(mine), Ok(job)) = parsed else { return text };
    serde_json::to_string(&mine.adopt(&job)).unwrap_or(text)
}

fn address(text: &str, flag: &str) -> Result<SocketAddr, String> {
    let mut found = text.to_socket_addrs().map_err(|error| {
        format!("{flag} {text}: {error}; expected HOST:PORT, such as host1:29400")
    })?;
    found.next().ok_or_else(|| format!("{flag} {text}: the host name does not resolve"))
}

/// Whether a text is HOST:PORT; the name may come to be known later.
fn named(text: &str, flag: &str) -> Result<(), String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) => Ok(()),
        _ => Err(format!("{flag} {text}: expected HOST:PORT, such as host1:29400")),
    }
}

/// Whether the first of `--join` is this node, which then founds. A name that nobody
/// knows yet may be its own: some clusters publish it only once the node answers.
fn names_this_node(first: &str, listen: SocketAddr, advertise: Option<SocketAddr>) -> bool {
    let found: Vec<SocketAddr> = first.to_socket_addrs().into_iter().flatten().collect();
    if found.is_empty() {
        let system = rustix::system::uname();
        let own = system.nodename().to_string_lossy();
        return first.rsplit_once(':').is_some_and(|(host, port)| {
            let label = host.split('.').next();
            port == listen.port().to_string() && label == own.split('.').next()
        });
    }
    found.into_iter().any(|first| is_this_node(first, listen, advertise))
}

/// Whether an address is this node's own.
fn is_this_node(address: SocketAddr, listen: SocketAddr, advertise: Option<SocketAddr>) -> bool {
    if advertise == Some(address) {
        return true;
    }
    // Several nodes of one machine may have the same port at different addresses.
    if !listen.ip().is_unspecified() && listen.port() != 0 {
        return address == listen;
    }
    let local = UdpSocket::bind(SocketAddr::new(address.ip(), 0)).is_ok();
    local
        && (address.port() == listen.port()
            || listen.port() == 0 && std::env::var_os(FOUNDER).is_some())
}

/// Set by the launcher for the node that founds.
pub(crate) const FOUNDER: &str = "ELASTIC_STANDALONE_FOUNDER";

fn host_name() -> Result<NodeId, String> {
    let system = rustix::system::uname();
    NodeId::new(system.nodename().to_string_lossy())
        .map_err(|error| format!("{error}: give this node a name with --node-id"))
}

fn absolute(path: &Path) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// A folder that the configuration names and nobody can have.
pub(crate) fn uncreatable(folder: &Path, error: &std::io::Error) -> String {
    format!("cannot create {}: {error}: choose another job.dump_folder", folder.display())
}
