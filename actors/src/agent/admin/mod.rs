//! The socket on which a node's agent answers `elastic status`, `events`, `drain`,
//! `evict`, `readmit` and `stop`: one JSON request a line, one JSON answer.

pub mod remote;
pub(crate) mod tokens;
pub(crate) mod voice;

use std::{
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use job::{plan::Timestamp, state::JobState};
use job_types::{NodeId, health::NodeHealth};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::oneshot,
    time::timeout,
};

/// What a person asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub enum Request {
    Status,
    Drain { node: NodeId },
    Stop,
    Token(TokenRequest),
    Readmit { node: NodeId },
    Evict { nodes: Vec<NodeId> },
}

/// What a person asks about join tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenRequest {
    /// One more, valid for so many seconds or for ever.
    Create {
        /// Its life.
        ttl_s: Option<u64>,
    },
    /// Those that there are.
    List,
    /// One opens the gate no more.
    Revoke {
        /// Its id.
        id: String,
    },
}

/// A join token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenLine {
    /// Its id.
    pub id: String,
    /// When it was made.
    pub made: Timestamp,
    /// When it expires; none never does.
    pub expires: Option<Timestamp>,
    /// Whether it opens the gate now.
    pub valid: bool,
}

/// The answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// How things are.
    Status(Box<Status>),
    /// The join tokens.
    Tokens(Vec<TokenLine>),
    /// It will be done.
    Accepted(String),
    /// It will not be done.
    Refused(String),
}

/// The job as one node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The answering node.
    pub node: NodeId,
    /// The agent's process ID.
    pub pid: u32,
    /// The node that leads, if one is known.
    pub leader: Option<NodeId>,
    /// Voters of the control group by node, as far as known.
    pub voters: Vec<String>,
    /// Microseconds until this node's lease ends; negative when it has.
    pub lease_micros: i64,
    /// What the leading node waits for.
    pub waiting: Option<String>,
    /// The newest step of each worker of this node.
    pub workers: Vec<WorkerStatus>,
    /// The replicated state, without its secrets.
    pub job: JobState,
    /// What this node's workers know about redundancy and slow ranks.
    #[serde(default)]
    pub health: NodeHealth,
}

/// A worker of the answering node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// Device slot.
    pub slot: u32,
    /// Its process.
    pub pid: u32,
    /// Its rank in the newest plan.
    pub rank: Option<u32>,
    /// Its state.
    pub state: job::report::WorkerState,
    /// Newest step.
    pub step: Option<u64>,
    /// Loss of that step.
    pub loss: Option<f32>,
    /// Tokens of that step, of all ranks, over its wall time.
    pub tokens_per_s: Option<f64>,
}

/// Why an agent could not be asked.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// Nobody answers.
    #[error("no agent answers in {folder}: {error}")]
    Unreachable {
        /// The node's folder.
        folder: String,
        /// Why.
        error: io::Error,
    },
    /// The answer is none.
    #[error("the agent in {0} sent an unexpected response")]
    Malformed(String),
}

const SOCKET: &str = "admin.sock";
const LONGEST_REQUEST: u64 = 4096;
const PATIENCE: Duration = Duration::from_secs(5);
const CONNECTIONS: usize = 16;

/// A path to the socket that fits into the 108 bytes that the kernel allows,
/// however deep the folder is.
fn socket(folder: &Path) -> io::Result<(std::fs::File, PathBuf)> {
    let folder = std::fs::File::open(folder)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()));
    Ok((folder, path))
}

/// Answers until dropped. `ask` passes a request on; false when nobody is there.
pub(crate) async fn serve(
    folder: PathBuf,
    ask: impl Fn(Request, oneshot::Sender<Response>) -> bool + Clone + Send + Sync + 'static,
) {
    let _ = std::fs::remove_file(folder.join(SOCKET));
    let bound = socket(&folder).and_then(|(folder, path)| Ok((folder, UnixListener::bind(path)?)));
    let (_folder, listener) = match bound {
        Ok(bound) => bound,
        Err(error) => {
            tracing::warn!(%error, "`elastic status` will not work: the admin socket cannot be bound");
            return;
        }
    };
    let places = std::sync::Arc::new(tokio::sync::Semaphore::new(CONNECTIONS));
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(place) = std::sync::Arc::clone(&places).try_acquire_owned() else { continue };
        let ask = ask.clone();
        tokio::spawn(async move {
            let _ = timeout(PATIENCE, answer(stream, ask)).await;
            drop(place);
        });
    }
}

async fn answer(
    stream: UnixStream,
    ask: impl Fn(Request, oneshot::Sender<Response>) -> bool,
) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    BufReader::new(read.take(LONGEST_REQUEST)).read_line(&mut line).await?;
    let response = match serde_json::from_str(&line) {
        Ok(request) => {
            let (reply, response) = oneshot::channel();
            match ask(request, reply) {
                true => response
                    .await
                    .unwrap_or_else(|_| Response::Refused("the agent is shutting down".into())),
                false => Response::Refused("the agent is shutting down".into()),
            }
        }
        Err(error) => Response::Refused(format!("not a request: {error}")),
    };
    let mut bytes = serde_json::to_vec(&response).map_err(io::Error::other)?;
    bytes.push(b'\n');
    write.write_all(&bytes).await
}

/// Asks the agent of the node whose folder this is.
///
/// # Errors
/// [`AdminError`].
pub async fn request(folder: &Path, request: &Request) -> Result<Response, AdminError> {
    let unreachable =
        |error| AdminError::Unreachable { folder: folder.display().to_string(), error };
    let asked = timeout(PATIENCE, async {
        let (_folder, path) = socket(folder)?;
        let mut stream = UnixStream::connect(path).await?;
        let mut bytes = serde_json::to_vec(request).map_err(io::Error::other)?;
        bytes.push(b'\n');
        stream.write_all(&bytes).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok(answer)
    });
    let answer = match asked.await {
        Ok(answer) => answer.map_err(unreachable)?,
        Err(_) => return Err(unreachable(io::Error::from(io::ErrorKind::TimedOut))),
    };
    serde_json::from_slice(&answer).map_err(|_| AdminError::Malformed(folder.display().to_string()))
}

/// [`request`], for a thread without a runtime.
///
/// # Errors
/// [`AdminError`].
pub fn request_blocking(folder: &Path, what: &Request) -> Result<Response, AdminError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let unreachable =
        |error| AdminError::Unreachable { folder: folder.display().to_string(), error };
    runtime.map_err(unreachable)?.block_on(request(folder, what))
}
