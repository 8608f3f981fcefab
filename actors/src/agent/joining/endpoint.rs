//! Opens a node's control ports, and finds the address at which others reach them.

use std::{fs, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use job_types::NodeId;
use tokio::sync::mpsc;
use transport::control::{BindError, Control, LinkEvents, Options as ControlOptions};

use crate::{
    agent::{
        core::notice::Notice,
        ending::Error,
        folder::meeting,
        options::{Options, discovery::resolve},
    },
    clock,
};

const ADDRESS_FILE: &str = "address";
/// How long to wait for the previous endpoint's sockets to close. They need far less.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Endpoint {
    pub(crate) control: Control,
    pub(crate) events: LinkEvents,
    /// What other nodes dial.
    pub(crate) address: SocketAddr,
}

impl Endpoint {
    pub(super) async fn open(options: &Options, is_reopening: bool) -> Result<Self, Error> {
        let node_folder = options.node_folder();
        let (control, events) = bind(options, &node_folder, is_reopening).await?;
        let bound = control.local_addr().map_err(Error::control)?;
        let path = node_folder.join(ADDRESS_FILE);
        fs::write(&path, bound.to_string()).map_err(Error::file("cannot write", &path))?;
        let address = match options.advertise {
            Some(address) => address,
            None => reachable(bound, &options.join).await,
        };
        Ok(Self { control, events, address })
    }

    /// Writes the address to the checkpoint folder. The caller sets `in_background` between two
    /// eras, so that training does not wait for the storage.
    pub(super) fn record_address(
        &self,
        node: &NodeId,
        checkpoints: &Arc<dcp::Folder>,
        notices: &mpsc::Sender<Notice>,
        in_background: bool,
    ) {
        let address = self.address;
        let node = node.clone();
        let checkpoints = Arc::clone(checkpoints);
        // A write that hangs must not keep the console open.
        let notices = notices.downgrade();
        let write = move || {
            if let Err(error) = meeting::leave(&checkpoints, &node, address)
                && let Some(notices) = notices.upgrade()
            {
                let root = checkpoints.root().display();
                let line = format!("cannot record this node's address in {root}: {error}");
                let _ = notices.try_send(Notice::Warning(line));
            }
        };
        if in_background {
            tokio::task::spawn_blocking(write);
        } else {
            write();
        }
    }
}

/// Opens the node's ports. When this process reopens them, the other nodes still know the previous
/// port, so this waits for the previous sockets to close before it takes another port.
async fn bind(
    options: &Options,
    folder: &Path,
    is_reopening: bool,
) -> Result<(Control, LinkEvents), Error> {
    let until = clock::now() + CLOSE_TIMEOUT;
    loop {
        let listen = listen_address(options, folder);
        let waits = is_reopening && clock::now() < until;
        let awaits_previous_port = waits && listen.port() == 0;
        if !awaits_previous_port {
            let control_options =
                ControlOptions { advertise: options.advertise, ..ControlOptions::default() };
            match Control::bind(listen, None, control_options) {
                Err(BindError::Taken(_)) if waits => {}
                bound => return bound.map_err(Error::control),
            }
        }
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

/// The configured address. Port 0 becomes the last start's port if that is free: others know it.
fn listen_address(options: &Options, folder: &Path) -> SocketAddr {
    if options.listen.port() != 0 {
        return options.listen;
    }
    let last = fs::read_to_string(folder.join(ADDRESS_FILE)).ok();
    let last = last.and_then(|text| text.trim().parse::<SocketAddr>().ok());
    let is_free = |address: &SocketAddr| {
        std::net::UdpSocket::bind(address).is_ok() && std::net::TcpListener::bind(address).is_ok()
    };
    last.map(|last| SocketAddr::new(options.listen.ip(), last.port()))
        .filter(is_free)
        .unwrap_or(options.listen)
}

/// Replaces a wildcard IP with one that others can dial: the source address of the default route,
/// or else of the route to a peer. The compute nodes of a cluster often have no default route.
async fn reachable(bound: SocketAddr, peers: &[String]) -> SocketAddr {
    if !bound.ip().is_unspecified() {
        return bound;
    }
    // Connecting a UDP socket sends nothing. The reserved address below selects the default route.
    let route = |to: SocketAddr| {
        let socket = std::net::UdpSocket::bind((bound.ip(), 0)).ok()?;
        socket.connect(to).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical()).filter(|ip| !ip.is_loopback())
    };
    for name in std::iter::once("198.51.100.1:9").chain(peers.iter().map(String::as_str)) {
        if let Some(ip) = resolve(name).await.into_iter().find_map(route) {
            return SocketAddr::new(ip, bound.port());
        }
    }
    (std::net::Ipv4Addr::LOCALHOST, bound.port()).into()
}
