//! Finds a job that runs on other machines, for the commands that ask it or read its record.

use std::{
    fs,
    io::ErrorKind,
    net::{SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
    time::Duration,
};

use actors::agent::{
    Request, Response, Status,
    remote::{self, Client},
    restart,
};
use anyhow::{Context, Result, ensure};
use clap::Args;
use dcp::{Dir, Folder};
use settings::Config;
use tokio::runtime::{Builder, Runtime};
use transport::control::{JoinToken, probe};

/// The commands that take a job's folders.
const COMMANDS: [&str; 7] = ["status", "events", "drain", "stop", "dashboard", "report", "resume"];

// clap would take a doc comment here for the description of the command.
#[derive(Clone, Default, Args)]
#[command(next_help_heading = "From another machine")]
pub(super) struct RemoteArgs {
    /// The job's checkpoint folder or URL, which holds its status file and its nodes' addresses. By
    /// default, `checkpoint` in the output folder.
    #[arg(long, alias = "checkpoint.folder", value_name = "DIR|URL")]
    checkpoint_folder: Option<PathBuf>,
    /// Addresses of some of the job's nodes, instead of its checkpoint folder.
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    #[arg(conflicts_with = "checkpoint_folder")]
    join: Vec<String>,
    /// A join token of the job. By default, the file `token` in the output folder.
    #[arg(long, value_name = "TOKEN", env = "ELASTIC_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

// For the commands that need no node.
#[derive(Default, Args)]
#[command(next_help_heading = "From another machine")]
pub(super) struct FolderArgs {
    /// The job's checkpoint folder or URL, which holds its status file. By default, `checkpoint` in
    /// the output folder.
    #[arg(long, alias = "checkpoint.folder", value_name = "DIR|URL")]
    checkpoint_folder: Option<PathBuf>,
}

impl From<FolderArgs> for RemoteArgs {
    fn from(FolderArgs { checkpoint_folder }: FolderArgs) -> Self {
        Self { checkpoint_folder, ..Self::default() }
    }
}

/// Why no node of another machine answers.
pub(super) enum Absence {
    /// The job has ended, or its storage heartbeat no longer changes.
    NotRunning,
    /// All of the job's addresses refuse connections.
    PortsClosed,
    /// The job is running, but the request cannot reach it.
    Unreachable(anyhow::Error),
    /// The nodes that were asked have failed to answer, and may have died.
    NoAnswer(anyhow::Error),
    /// The job's state cannot be determined.
    Error(anyhow::Error),
}

impl RemoteArgs {
    /// The flags that an argument stands for, if it is a job's TOML file or one of its folders.
    pub(super) fn for_argument(word: &str) -> Result<Option<Vec<String>>, settings::ConfigError> {
        let path = Path::new(word);
        if word.starts_with('-') {
            return Ok(None);
        }
        if word.ends_with(".toml") {
            return Self::for_file(path).map(Some);
        }
        let has_checkpoints = path.join("ledger").is_dir() && !path.join("nodes").is_dir();
        if dcp::storage::is_url(path) || has_checkpoints {
            return Ok(Some(vec![format!("--checkpoint-folder={word}")]));
        }
        Ok(path.is_dir().then(|| vec![format!("--dump-folder={word}")]))
    }

    /// The flags that name the job of a TOML file.
    fn for_file(file: &Path) -> Result<Vec<String>, settings::ConfigError> {
        let job = startup::Resolved::unchecked_file(file)?;
        let mut flags = vec![format!("--dump-folder={}", job.job.dump_folder)];
        if job.checkpoint.folder != Config::default().checkpoint.folder {
            flags.push(format!("--checkpoint-folder={}", job.checkpoint_folder().display()));
        }
        Ok(flags)
    }

    pub(super) fn belong_to(command: &str) -> bool {
        COMMANDS.contains(&command)
    }

    /// The error message for an unexpected `argument` that looks like a folder.
    pub(super) fn advice(argument: &str) -> Option<String> {
        (!argument.starts_with('-') && argument.contains('/')).then(|| {
            format!(
                "unexpected argument {}: name the job with --checkpoint-folder or --dump-folder",
                appender::hide_passwords(argument)
            )
        })
    }

    /// Whether the user means a job that need not be the one in the dump folder.
    pub(super) fn names_job(&self) -> bool {
        self.checkpoint_folder.is_some() || !self.join.is_empty()
    }

    pub(super) fn names_folder(&self) -> bool {
        self.checkpoint_folder.is_some()
    }

    /// The checkpoint folder that the flags name, or else the dump folder's.
    pub(super) fn folder(&self, dump: &Path) -> Result<Folder> {
        let path = self.checkpoint_folder.clone().unwrap_or_else(|| dump.join("checkpoint"));
        Ok(Folder::look(Dir::at(&path)?))
    }

    pub(super) fn connect(&self, dump: &Path) -> Result<Remote, Absence> {
        let runtime = runtime().map_err(Absence::Error)?;
        let client = runtime.block_on(self.client(dump))?;
        Ok(Remote { runtime, client })
    }

    async fn client(&self, dump: &Path) -> Result<Client, Absence> {
        if !self.join.is_empty() {
            let addresses = self.join_addresses().map_err(Absence::Error)?;
            let token = self.token(dump).map_err(Absence::Error)?;
            let client = Client::connect(&addresses, &token).await;
            return client.map_err(anyhow::Error::msg).map_err(Absence::NoAnswer);
        }
        let folder = self.folder(dump).map_err(Absence::Error)?;
        if self.names_job() {
            // The reads below hide their errors, and each would wait out a bucket's retries.
            folder.history().map_err(|error| Absence::Error(error.into()))?;
        }
        let addresses = remote::addresses(&folder);
        if addresses.iter().all(is_closed) {
            return Err(Absence::PortsClosed);
        }
        // A copied folder lists the original job's nodes, so require a heartbeat in this one.
        if !folder.is_bucket() && !has_heartbeat(&folder).await {
            return Err(Absence::NotRunning);
        }
        // `pinned` ties the token to this job, because another one may have the addresses by now.
        let client = match self.token(dump) {
            Ok(token) => Client::connect(&addresses, &remote::pinned(token, &folder))
                .await
                .map_err(anyhow::Error::msg),
            Err(error) => Err(error),
        };
        if client.is_err() && !has_heartbeat(&folder).await {
            return Err(Absence::NotRunning);
        }
        client.map_err(Absence::Unreachable)
    }

    fn join_addresses(&self) -> Result<Vec<SocketAddr>> {
        let (mut addresses, mut failure) = (Vec::new(), String::new());
        for name in &self.join {
            match name.to_socket_addrs() {
                Ok(found) => addresses.extend(found),
                Err(error) => failure = format!("--join {name}: {error}; expected HOST:PORT"),
            }
        }
        ensure!(!addresses.is_empty(), failure);
        Ok(addresses)
    }

    fn token(&self, dump: &Path) -> Result<JoinToken> {
        let text = self.token.clone().or_else(|| fs::read_to_string(dump.join("token")).ok());
        let missing = "a request to its nodes needs the join token: pass --token or set \
                       ELASTIC_TOKEN";
        Ok(text.context(missing)?.parse()?)
    }
}

/// Whether it is certain that no agent listens there, which saves waiting for a heartbeat.
fn is_closed(address: &SocketAddr) -> bool {
    let connected = probe(address, Duration::from_secs(1));
    connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Whether all of the job's nodes were on this machine, where no firewall closes their ports.
pub(super) fn is_local(folder: &Folder) -> bool {
    let addresses = remote::addresses(folder);
    let is_own = |address: &SocketAddr| std::net::UdpSocket::bind((address.ip(), 0)).is_ok();
    !addresses.is_empty() && addresses.iter().all(is_own)
}

pub(super) fn runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("cannot start the runtime")
}

/// Waits for a sign of life in the job's checkpoint folder, for a few seconds at most.
pub(super) fn is_running(folder: &Folder) -> bool {
    runtime().is_ok_and(|runtime| runtime.block_on(has_heartbeat(folder)))
}

async fn has_heartbeat(folder: &Folder) -> bool {
    let config =
        restart::recorded_config(folder).and_then(|json| serde_json::from_value(json).ok());
    let config: Config = config.unwrap_or_default();
    match config.timeouts() {
        Ok(timeouts) => restart::is_running(folder, &timeouts).await,
        Err(_) => false,
    }
}

/// An agent on another machine.
pub(super) struct Remote {
    runtime: Runtime,
    client: Client,
}

impl Remote {
    pub(super) fn ask(&self, request: &Request) -> Result<Response> {
        self.runtime.block_on(self.client.ask(request)).map_err(anyhow::Error::msg)
    }

    pub(super) fn events(&self) -> Result<String> {
        self.runtime.block_on(self.client.events()).map_err(anyhow::Error::msg)
    }

    /// Fetches the status of the leader, which knows what the job waits for, and of rank 0's node,
    /// which knows the step. It skips the node that gave `first`.
    pub(super) fn others(&self, first: &Status) -> Vec<Status> {
        let rank_0 = first.job.plan.as_ref().and_then(|plan| plan.members.first());
        let wanted = [first.leader.as_ref(), rank_0.map(|member| &member.worker.node)];
        let nodes = first.job.live_nodes();
        let nodes = nodes.filter(|(name, _)| **name != first.node && wanted.contains(&Some(name)));
        let ask = |address| self.runtime.block_on(self.client.at(address).ask(&Request::Status));
        let answers = nodes.filter_map(|(_, node)| match ask(node.address) {
            Ok(Response::Status(status)) => Some(*status),
            _ => None,
        });
        answers.collect()
    }
}
