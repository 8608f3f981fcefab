//! What torchrun's rendezvous flags mean here: where nodes meet, and how long they wait.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use super::{TorchrunArgs, args::seconds};

const MASTER_PORT: u16 = 29500;
const LAST_CALL: Duration = Duration::from_secs(30);

/// A static rendezvous leaves its port to the script, and the agents meet this far below it. Jobs
/// on one machine tend to have neighbouring ports, or ports a round number apart.
const CONTROL_OFFSET: u16 = 1111;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rendezvous {
    /// The host and control port of the node that creates the job; `None` for a single node.
    pub(super) endpoint: Option<(String, u16)>,
    /// `MASTER_ADDR` and `MASTER_PORT`, if the command line fixes them.
    pub(super) store: Option<(String, u16)>,
    /// How long the first start waits for more than the minimum of nodes.
    pub(super) last_call: Duration,
    /// How long a node waits for that minimum.
    pub(super) join: Option<Duration>,
    /// Keys of `--rdzv-conf` that have no effect.
    pub(super) ignored: Vec<String>,
}

impl Rendezvous {
    pub(super) fn new(args: &TorchrunArgs) -> Result<Self> {
        let named = args.rdzv_endpoint.as_deref().filter(|text| !text.is_empty());
        let backend = args.rdzv_backend.as_deref();
        let is_static = named.is_none() || backend == Some("static");
        let address = || match named {
            Some(text) => parse_endpoint(text),
            None => Ok((args.master_addr.clone(), args.master_port.unwrap_or(MASTER_PORT))),
        };
        let (_, max_nodes) = args.nnodes;
        let (endpoint, store) = if args.standalone {
            (None, None)
        } else if max_nodes == 1 {
            let is_fixed = is_static && (named.is_some() || args.master_port.is_some());
            (None, address().ok().filter(|(_, port)| is_fixed && *port != 0))
        } else {
            let (host, port) = address()?;
            let control = match (is_static, port) {
                (_, 0) => bail!("--master-port 0: several nodes need a fixed port"),
                (false, _) => port,
                (true, _) if port >= 1024 + CONTROL_OFFSET => port - CONTROL_OFFSET,
                (true, _) => port + CONTROL_OFFSET,
            };
            let control = args.control_port.unwrap_or(control);
            let store = (is_static && control != port).then(|| (host.clone(), port));
            (Some((host, control)), store)
        };
        let mut found = Self { endpoint, store, last_call: LAST_CALL, join: None, ignored: vec![] };
        let pairs = args.rdzv_conf.as_deref().unwrap_or_default().split(',');
        for pair in pairs.filter(|pair| !pair.trim().is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let time = || seconds(value.trim()).with_context(|| format!("--rdzv-conf {pair}"));
            match key.trim() {
                "last_call_timeout" => found.last_call = time()?,
                "join_timeout" => found.join = Some(time()?),
                "timeout" if is_static => found.join = Some(time()?),
                key => found.ignored.push(key.into()),
            }
        }
        if found.endpoint.is_none() {
            found.last_call = Duration::ZERO;
        }
        Ok(found)
    }
}

fn parse_endpoint(text: &str) -> Result<(String, u16)> {
    let parts = text.rsplit_once(':').filter(|_| !text.ends_with(']'));
    let (host, port) = parts.unwrap_or((text, "29400"));
    match port.parse() {
        Ok(port @ 1..) => Ok((host.into(), port)),
        _ => bail!("--rdzv-endpoint {text}: expected a port from 1 to 65535"),
    }
}
