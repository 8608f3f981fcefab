//! Derives an agent's name, folder, addresses and token from torchrun's flags. The `endpoint` is
//! where agents meet, so a single node has none. The `store` is the script's `MASTER_ADDR`.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf},
};

use actors::agent::Options;
use anyhow::{Context, Result, anyhow};
use common::console;
use job_types::NodeId;
use tempfile::{NamedTempFile, TempDir};
use uuid::Uuid;

use super::{
    TorchrunArgs,
    args::Streams,
    rendezvous::Rendezvous,
    supervisor::{self, Launch},
    torch,
};
use crate::{
    cli::RunArgs,
    command::run::{
        absolute,
        machine::{addresses::host_name, preemption},
        script,
        start::options::options,
    },
};

/// Why a node is refused by a job with another identity.
const OTHER_JOB: &str = "a job with another --rdzv-id or port runs at this endpoint or \
                         in this --dump-folder: give each job its own";

pub(super) struct Node {
    pub(super) options: Options,
    pub(super) folder: PathBuf,
    pub(super) preemption: Option<preemption::Source>,
    _name_lock: File,
    _temporary: Option<TempDir>,
}

impl Node {
    pub(super) fn new(mut args: TorchrunArgs, rendezvous: &Rendezvous) -> Result<Self> {
        let endpoint = &rendezvous.endpoint;
        let default = Path::new("outputs/torchrun").join(file_name(&args.rdzv_id));
        let temporary = (endpoint.is_none() && args.dump_folder.is_none()).then(TempDir::new);
        let temporary = temporary.transpose().context("TMPDIR")?;
        let lasting = args.dump_folder.clone().unwrap_or(default);
        let home = temporary.as_ref().map_or(lasting.as_path(), TempDir::path);
        let unusable =
            |error: io::Error| anyhow!("cannot use {}: {error}: set --dump-folder", home.display());
        let host = host_name()?;
        fs::create_dir_all(home).map_err(unusable)?;
        let dump = match endpoint.as_ref().filter(|_| args.dump_folder.is_none()) {
            Some(endpoint) => folder_of(endpoint, home, &host).map_err(unusable)?,
            None => home.to_owned(),
        };
        let (index, name, lock) = claim_name(&dump, &host).map_err(unusable)?;
        let generated = || write_once(home, "token", &format!("E1.{}", Uuid::new_v4().simple()));
        let token = args.token.clone().map_or_else(generated, Ok).map_err(unusable)?;

        // The `first` host creates the job. Only a host's first node (`index` 0) takes the port.
        let (first, port) = endpoint.clone().unwrap_or(("127.0.0.1".into(), 0));
        let first = if first == "localhost" { "127.0.0.1".into() } else { first };
        // The other nodes reach the master's host by the name that they were given.
        let master = rendezvous.store.as_ref().map(|(host, _)| host.trim_matches(['[', ']']));
        let master = master.filter(|host| args.local_addr.is_none() && is_local(host));
        let loopback = first.trim_matches(['[', ']']).parse().ok().filter(IpAddr::is_loopback);
        args.local_addr = args.local_addr.or(loopback.map(|ip| ip.to_string()));
        let ip = match &args.local_addr {
            Some(name) => {
                resolve(name).with_context(|| format!("--local-addr {name} does not resolve"))?
            }
            None if first.starts_with('[') => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            None => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        };
        let address = master.map(str::to_owned).or(args.local_addr.clone());
        // The seed is part of a job's identity, so this makes it refuse another job's nodes.
        let identity = crc32c::crc32c(format!("{}:{port}", args.rdzv_id).as_bytes());

        // The agent needs a training job, so these keys describe one that only supervises.
        let mut overrides = vec![
            format!("--elastic.worker_bin={}", common::process::THIS_PROGRAM),
            format!("--elastic.failure_budget_ms={}", args.failure_budget_ms),
            format!("--training.steps={}", supervisor::LAST_STEP),
            format!("--training.seed={identity}"),
            // A micro-batch for every possible node, or the planner would leave some out.
            "--training.global_batch_size=65536".into(),
            "--training.local_batch_size=1".into(),
            "--training.seq_len=1".into(),
            "--checkpoint.enable=false".into(),
            "--elastic.device=cpu".into(),
            format!("--elastic.min_growth={}", args.min_growth),
        ];
        let notice_keys = [
            ("elastic.preemption_notice", "--preemption-notice", &args.preemption_notice),
            ("elastic.preemption_endpoint", "--preemption-endpoint", &args.preemption_endpoint),
        ];
        console::set_flags(notice_keys.map(|(key, flag, _)| (key.into(), flag.into())).into());
        for (key, _, value) in notice_keys {
            overrides.extend(value.as_ref().map(|value| format!("--{key}={value}")));
        }
        let run = RunArgs {
            dump_folder: Some(dump.display().to_string()),
            nodes: Some(args.nnodes),
            join: vec![format!("{first}:{port}")],
            listen: Some(SocketAddr::new(ip, if index == 0 { port } else { 0 }).to_string()),
            node_id: Some(NodeId::new(&name)?),
            token: Some(token),
            overrides,
            ..RunArgs::default()
        };
        let resolved = run.load()?;
        let preemption = preemption::Source::new(&resolved.config)?;
        let (mut options, _) = options(&run, &resolved)?;
        if endpoint.is_none() {
            options.founds = true;
            options.join.clear();
        }
        options.difference = |_, _| OTHER_JOB.into();
        if let Some(join) = rendezvous.join {
            // A node gives up after six join timeouts, which must outlast the user's limit.
            options.timeouts.join = options.timeouts.join.max(join / 5);
        }
        if endpoint.is_none() && rendezvous.store.is_none() && args.rdzv_id == "none" {
            args.rdzv_id = Uuid::new_v4().to_string();
        }
        let folder = options.dump_folder.join("nodes").join(&name);
        let redirects = !matches!((&args.redirects, &args.tee), (Streams::All(0), Streams::All(0)));
        let logs = args.log_dir.take().or(redirects.then(|| lasting.join("logs")));
        let logs = Some(logs.unwrap_or_else(|| folder.clone()))
            .filter(|logs| logs != Path::new("/dev/null"));
        let unique = format!("{}_{:.8}", file_name(&args.rdzv_id), Uuid::new_v4().to_string());
        // The script may change its folder before it writes its error file.
        args.log_dir = logs.map(|logs| absolute(&logs.join(unique))).transpose()?;
        if let Some(logs) = args.log_dir.as_ref().filter(|_| redirects) {
            console::err(&format!("elastic: logs are in {}", logs.display()));
        }
        let cpus =
            args.numa_binding.as_ref().map(|mode| torch::numa_cpus(mode, args.nproc_per_node));
        let launch = Launch {
            address: address.unwrap_or_else(|| host.to_string()),
            cpus: cpus.transpose()?.unwrap_or_default(),
            grace: args.grace()?,
            rendezvous: rendezvous.clone(),
            args,
        };
        let json = serde_json::to_string(&launch)?;
        options.worker_environment =
            [script::share_console()?, vec![(supervisor::ARGUMENTS.into(), json)]].concat();
        Ok(Self { options, folder, preemption, _name_lock: lock, _temporary: temporary })
    }
}

fn file_name(text: &str) -> String {
    text.replace(['/', '.'], "_")
}

/// As in torchrun, a job is its id and its endpoint. The first endpoint that is used with an id
/// gets the id's folder, and each other one a folder within it.
fn folder_of((first, port): &(String, u16), home: &Path, host: &NodeId) -> io::Result<PathBuf> {
    let first = first.trim_matches(['[', ']']);
    let is_this_host = first == "localhost"
        || first.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    let first = if is_this_host { host.as_str() } else { first };
    let name = file_name(&format!("{first}-{port}")).to_lowercase();
    let is_first = write_once(home, "endpoint", &name)? == name;
    Ok(if is_first { home.to_owned() } else { home.join(name) })
}

fn is_local(host: &str) -> bool {
    resolve(host).is_some_and(|ip| !ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok())
}

fn resolve(host: &str) -> Option<IpAddr> {
    Some((host, 0).to_socket_addrs().ok()?.next()?.ip())
}

/// Locks the first free name of HOST, HOST-1, and so on. Returns its index, the name and the lock.
fn claim_name(dump: &Path, host: &NodeId) -> io::Result<(u32, String, File)> {
    fs::create_dir_all(dump)?;
    let mut index = 0;
    loop {
        let name = if index == 0 { host.to_string() } else { format!("{host}-{index}") };
        let file = File::create(dump.join(format!("{name}.lock")))?;
        match file.try_lock() {
            Ok(()) => return Ok((index, name, file)),
            Err(TryLockError::WouldBlock) => index += 1,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Writes `text` to a private file, unless another node was first. Returns the file's content.
fn write_once(folder: &Path, name: &str, text: &str) -> io::Result<String> {
    let (path, mut draft) = (folder.join(name), NamedTempFile::new_in(folder)?);
    draft.write_all(text.as_bytes())?;
    draft.as_file().sync_all()?;
    match draft.persist_noclobber(&path) {
        Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
        _ => fs::read_to_string(path),
    }
}
