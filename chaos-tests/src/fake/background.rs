//! A backend that is slow to start, so that it is created in the background (GN-6).

use std::{
    path::PathBuf,
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant},
};

use actors::worker::Connector;
use transport::collective::{Communicator, Error};

/// Environment variable with a path. While that file exists, no attempt ends. A file with the
/// extension N appears beside it once N ranks have reached it.
pub const CONNECT_GATE: &str = "ELASTIC_FAKE_CONNECT_GATE";
/// Environment variable that makes attempts fail on this node alone, when the others are done.
pub const CONNECT_FAILS: &str = "ELASTIC_FAKE_CONNECT_FAILS";

pub(super) fn connector() -> Option<Connector> {
    let gate = PathBuf::from(std::env::var_os(CONNECT_GATE)?);
    Some(Arc::new(move |mut host, _| {
        let deadline = Instant::now() + Duration::from_secs(600);
        let mut is_held = || {
            let votes = host.all_gather_bytes(&[gate.exists().into()], 1, deadline)?;
            let _ = std::fs::write(gate.with_extension(votes.len().to_string()), "");
            Ok::<_, Error>(votes.contains(&vec![1]))
        };
        // An attempt that has lost a rank is held too. If it ended before the next plan arrived,
        // the ranks might stop, and wait for an attempt that is held.
        while is_held().or_else(|error| if gate.exists() { Ok(true) } else { Err(error) })? {
            sleep(Duration::from_millis(20));
        }
        match std::env::var_os(CONNECT_FAILS) {
            Some(_) => Err(Error::Refused { what: format!("{CONNECT_FAILS} is set") }),
            None => Ok(Box::new(host)),
        }
    }))
}
