//! Admin requests from other machines, such as a login node.
//!
//! A request travels in the join handshake, so it needs no port of its own, is encrypted, and both
//! sides prove that they know a valid token (SEC-1). The client does not become a member.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use dcp::Folder;
use job_types::{NodeId, StoreId};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};
use transport::control::{CLIENT_NAME, Control, JoinAsk, JoinError, JoinToken, Options};

use super::{Request, Response};
use crate::{
    agent::{
        admin,
        folder::{ledger, storage::SharedFolder},
    },
    observer::LogReader,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Head start of each address over the next one.
const STAGGER: Duration = Duration::from_millis(200);
const PAGE_BYTES: usize = 8 << 20;
const MAX_LOG_BYTES: usize = 1 << 30;
const MAX_ADDRESSES: usize = 16;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Query {
    Ping,
    Admin(Request),
    Events { offset: usize },
}

/// Answers a request whose sender has proven that it knows a token.
pub(crate) async fn answer(node_folder: PathBuf, ask: JoinAsk) {
    let _ = ask.reply.send(match serde_json::from_slice(&ask.request.opaque) {
        Ok(Query::Ping) => Ok(Vec::new()),
        // A token that expires must not create one that does not.
        Ok(Query::Admin(Request::Token(_))) => Err("tokens are managed on the job's nodes".into()),
        Ok(Query::Admin(request)) => {
            if request != Request::Status {
                tracing::info!(from = %ask.request.addr, ?request, "remote admin request");
            }
            let response = admin::request(&node_folder, &request).await.map_err(text);
            response.and_then(|response| serde_json::to_vec(&response).map_err(text))
        }
        Ok(Query::Events { offset }) => {
            let page = spawn_blocking(move || events(&node_folder, offset).map_err(text));
            page.await.map_err(text).flatten()
        }
        Err(error) => Err(format!("not a request: {error}")),
    });
}

/// Whole lines of the event log from byte `offset` on, until they fill one response.
fn events(node_folder: &Path, offset: usize) -> io::Result<Vec<u8>> {
    let (mut page, mut at) = (Vec::new(), 0);
    LogReader::new(node_folder.join("events.jsonl")).read(|line| {
        if at >= offset && page.len() < PAGE_BYTES {
            page.extend(line.bytes().chain([b'\n']));
        }
        at += line.len() + 1;
    })?;
    Ok(page)
}

/// The addresses that the job's nodes have recorded in the checkpoint folder, the leader's first.
#[must_use]
pub fn addresses(folder: &Folder) -> Vec<SocketAddr> {
    folder.peers_of(&client_name()).into_iter().take(MAX_ADDRESSES).collect()
}

/// Restricts a token to the latest era of a checkpoint folder's job: an old address may belong to
/// another job with the same token by now.
#[must_use]
pub fn pinned(token: JoinToken, folder: &Folder) -> JoinToken {
    ledger::pins(folder).pop().map(|pin| token.pinned(pin)).unwrap_or(token)
}

/// Sends requests to one agent.
#[derive(Clone, Debug)]
pub struct Client {
    address: SocketAddr,
    token: JoinToken,
}

impl Client {
    /// Picks the first of these agents that accepts the token. Fails if none does, and then reports
    /// an agent's refusal rather than an unreachable address.
    pub async fn connect(addresses: &[SocketAddr], token: &JoinToken) -> Result<Self, String> {
        let mut attempts = JoinSet::new();
        for (turn, &address) in (0..).zip(addresses.iter().take(MAX_ADDRESSES)) {
            let client = Self { address, token: token.clone() };
            attempts.spawn(async move {
                tokio::time::sleep(STAGGER * turn).await;
                client.send(&Query::Ping).await.map(|_| client)
            });
        }
        let mut errors = Vec::new();
        while let Some(attempt) = attempts.join_next().await {
            match attempt.map_err(text)? {
                Ok(client) => return Ok(client),
                Err(error) => errors.push(error),
            }
        }
        let best_error = errors.iter().min_by_key(|e| matches!(e, JoinError::Unreachable { .. }));
        Err(best_error.map_or_else(|| "no node has recorded its address".into(), text))
    }

    /// The client of another agent of the same job.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        Self { address, token: self.token.clone() }
    }

    pub async fn ask(&self, request: &Request) -> Result<Response, String> {
        let bytes = self.send(&Query::Admin(request.clone())).await.map_err(text)?;
        serde_json::from_slice(&bytes)
            .map_err(|_| format!("the agent at {} runs another version of elastic", self.address))
    }

    /// The agent's `events.jsonl`. Fails if the agent does not answer, or the log exceeds 1 GiB.
    pub async fn events(&self) -> Result<String, String> {
        let mut log = Vec::new();
        while log.len() < MAX_LOG_BYTES {
            let page = self.send(&Query::Events { offset: log.len() }).await.map_err(text)?;
            log.extend(&page);
            if page.len() < PAGE_BYTES {
                return Ok(String::from_utf8_lossy(&log).into_owned());
            }
        }
        Err(format!("the event log at {} is larger than 1 GiB: read it there", self.address))
    }

    /// Sends the query as the join request of a made-up node. The `welcome` carries the answer.
    async fn send(&self, query: &Query) -> Result<Vec<u8>, JoinError> {
        let addr = self.address;
        let local = match addr {
            _ if addr.ip().is_loopback() => addr.ip(),
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let (control, _events) = Control::bind(SocketAddr::new(local, 0), None, Options::default())
            .map_err(|error| JoinError::Unreachable { addr, reason: text(error) })?;
        let (store, body) = (StoreId(uuid::Uuid::new_v4()), serde_json::json!(query).to_string());
        let mut retries = 0..3;
        let answer = loop {
            let body = body.clone().into_bytes();
            match control.join(addr, &self.token, client_name(), store, body, TIMEOUT).await {
                Err(JoinError::Busy { .. }) if retries.next().is_some() => {
                    tokio::time::sleep(STAGGER).await;
                }
                answer => break answer,
            }
        };
        control.close(STAGGER).await;
        answer.map(|joined| joined.welcome)
    }
}

fn client_name() -> NodeId {
    NodeId::new(CLIENT_NAME).expect("a valid name")
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
