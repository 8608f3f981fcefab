//! Derives an agent's name, folder, addresses and token from torchrun's flags.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write},
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
};

use actors::agent::Options;
use job::NodeId;
use tempfile::{NamedTempFile, TempDir};

use super::{TorchrunArgs, args::Streams, supervisor};
use crate::{
    cli::RunArgs,
    command::run::{host_name, options, script},
    console,
};

pub(super) struct Node {
    pub(super) options: Options,
    pub(super) folder: PathBuf,
    _name_lock: File,
    _temporary: Option<TempDir>,
}

impl Node {
    pub(super) fn new(mut args: TorchrunArgs) -> Result<Self, String> {
        let endpoint = args.endpoint()?;
        let job_name = args.rdzv_id.replace(['/', '.'], "_");
        let default = Path::new("outputs/torchrun").join(&job_name);
        let temporary = (endpoint.is_none() && args.dump_folder.is_none()).then(TempDir::new);
        let temporary = temporary.transpose().map_err(|error| format!("TMPDIR: {error}"))?;
        let lasting = args.dump_folder.clone().unwrap_or(default);
        let dump = temporary.as_ref().map_or(lasting.as_path(), TempDir::path);
        let unusable =
            |error: io::Error| format!("cannot use {}: {error}: set --dump-folder", dump.display());
        let host = host_name()?;
        let (index, name, lock) = claim_name(dump, &host).map_err(unusable)?;
        let token = args.token.clone().map_or_else(|| shared_token(dump), Ok).map_err(unusable)?;

        let (first, port) = endpoint.clone().unwrap_or(("127.0.0.1".into(), 0));
        let first = if first == "localhost" { "127.0.0.1".into() } else { first };
        let loopback = first.trim_matches(['[', ']']).parse().ok().filter(IpAddr::is_loopback);
        args.local_addr = args.local_addr.or(loopback.map(|ip| ip.to_string()));
        let ip = match &args.local_addr {
            Some(name) => resolve(name).ok_or(format!("--local-addr {name} does not resolve"))?,
            None if first.starts_with('[') => IpAddr::from([0_u16; 8]),
            None => IpAddr::from([0_u8; 4]),
        };
        args.local_addr.get_or_insert_with(|| host.to_string());

        let overrides = [
            format!("--elastic.worker_bin={}", common::process::THIS_PROGRAM),
            format!("--elastic.failure_budget_ms={}", args.failure_budget_ms),
            format!("--training.steps={}", supervisor::LAST_STEP),
            // A micro-batch for every possible node, or the planner would leave some out.
            "--training.global_batch_size=65536".into(),
            "--training.local_batch_size=1".into(),
            "--training.seq_len=1".into(),
            "--checkpoint.enable=false".into(),
            "--elastic.device=cpu".into(),
        ];
        let run = RunArgs {
            dump_folder: Some(dump.display().to_string()),
            nodes: Some(args.nnodes),
            join: vec![format!("{first}:{port}")],
            listen: Some(SocketAddr::new(ip, if index == 0 { port } else { 0 }).to_string()),
            node_id: Some(NodeId::new(&name).map_err(|error| error.to_string())?),
            token: Some(token),
            overrides: overrides.into(),
            ..RunArgs::default()
        };
        let mut options = options(&run, &run.load().map_err(|error| error.to_string())?)?;
        if endpoint.is_none() {
            (options.founds, options.join) = (true, Vec::new());
        }
        let folder = options.dump_folder.join("nodes").join(&name);
        let redirects = !matches!((&args.redirects, &args.tee), (Streams::All(0), Streams::All(0)));
        let logs = args.log_dir.take().or(redirects.then(|| lasting.join("logs")));
        let unique = format!("{job_name}_{:.8}", uuid::Uuid::new_v4().to_string());
        let logs = args.log_dir.insert(logs.unwrap_or_else(|| folder.clone()).join(unique));
        if redirects {
            console::err(&format!("elastic: logs are in {}", logs.display()));
        }
        let json = serde_json::to_string(&args).map_err(|error| error.to_string())?;
        options.worker_environment =
            vec![script::share_console()?, (supervisor::ARGUMENTS.into(), json)];
        Ok(Self { options, folder, _name_lock: lock, _temporary: temporary })
    }
}

fn resolve(host: &str) -> Option<IpAddr> {
    Some((host, 0).to_socket_addrs().ok()?.next()?.ip())
}

/// Nodes on one machine are HOST, HOST-1, and so on.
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

/// The first node to arrive creates the token, readable by its user only.
fn shared_token(dump: &Path) -> io::Result<String> {
    let (path, mut draft) = (dump.join("token"), NamedTempFile::new_in(dump)?);
    write!(draft, "E1.{}", uuid::Uuid::new_v4().simple())?;
    draft.as_file().sync_all()?;
    match draft.persist_noclobber(&path) {
        Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
        _ => fs::read_to_string(path),
    }
}
