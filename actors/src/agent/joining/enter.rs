//! How a process start gets into a control group: by its store, by founding, or
//! by joining.

use std::{
    fs, io,
    net::SocketAddr,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dcp::folder::{Commit, Error as FolderError};
use job::{
    Era, StoreId, codec,
    message::Welcome,
    replicated::StateMachine,
    state::JobState,
    unstable::{Event, ReplicatedJob, recovery},
};
use tokio::sync::{broadcast, mpsc, watch};
use transport::control::{
    Authority, BindError, Control, Identity, JoinAsk, JoinToken, Lane, LinkEvents,
    Options as ControlOptions,
};

use super::{
    arrival::{Arrival, Route},
    founder_lock::{FounderLock, WAITING},
    home,
    join::Admission,
    policy::Policy,
};
use crate::{
    agent::{
        admin::{remote, tokens::Gatekeeper},
        core::notice::Notice,
        ending::{Error, Outcome},
        folder::{meeting, restart},
        options::{Options, discovery::resolve},
    },
    clock,
    control_group::{
        Applied, ControlGroup, Handle as Group, Options as GroupOptions, Outbound, Store,
    },
};

/// A process start that is a member of a control group.
pub(crate) struct Entered {
    pub(crate) store: StoreId,
    pub(crate) boot: u64,
    pub(crate) address: SocketAddr,
    pub(crate) control: Control,
    pub(crate) links: LinkEvents,
    pub(crate) group: Group<ReplicatedJob>,
    pub(crate) applied: broadcast::Receiver<Arc<Applied<Event>>>,
    pub(crate) folder: PathBuf,
    pub(crate) checkpoints: Arc<dcp::Folder>,
    /// Whom to dial before the group's own list is known.
    pub(crate) seeds: Vec<String>,
    /// Where the voters listen, as far as whoever let this node in knows.
    pub(crate) met: Vec<SocketAddr>,
    pub(crate) gate: Gatekeeper,
    /// Whether a leader answers. A Raft learner never notices that its leader is gone.
    pub(crate) is_led: watch::Sender<bool>,
    /// See [`Policy::may_resume`].
    pub(crate) may_resume: bool,
}

const ADDRESS: &str = "address";

/// Why a node enters.
pub(crate) enum Occasion {
    /// Its process has started.
    Start,
    /// It has made a store in a newer era. Its workers hold state, so it goes on with the folder that
    /// it has open, whether or not that works now.
    NewEra(Arc<dcp::Folder>),
    /// The job has failed and restarts by itself.
    Retry,
}

impl Occasion {
    pub(crate) fn is_new_era(&self) -> bool {
        matches!(self, Self::NewEra(_))
    }
}

/// Breaks if there is no job to take part in.
pub(crate) async fn enter(
    options: &Options,
    policy: &dyn Policy,
    occasion: &Occasion,
    notices: &mpsc::Sender<Notice>,
) -> Result<ControlFlow<Outcome, Entered>, Error> {
    let folder = options.node_folder();
    fs::create_dir_all(&folder).map_err(file("cannot create", &folder))?;
    let checkpoints = match occasion {
        Occasion::NewEra(checkpoints) => Arc::clone(checkpoints),
        Occasion::Start | Occasion::Retry => match open(options, notices)? {
            Some(checkpoints) => Arc::new(checkpoints),
            None => return Ok(ControlFlow::Break(Outcome::Left)),
        },
    };
    checkpoints.forget();
    let home = home::current(&folder);
    home::leave_older(&folder, &home);
    let mut store = Store::open(&home).map_err(|error| Error::Group(error.into()))?;
    let identity_path = home.join(home::IDENTITY);
    // A purge by age takes the identity, which is written once, and leaves the store. Without its
    // key the store cannot vote again, so the node enters as it does after losing its disk.
    if store.founding().is_some() && matches!(identity_path.try_exists(), Ok(false)) {
        let path = home.join(home::STORE);
        fs::remove_file(&path).map_err(file("cannot remove", &path))?;
        drop(store);
        store = Store::open(&home).map_err(|error| Error::Group(error.into()))?;
    }
    let known = match identity_path.exists() && store.founding().is_some() {
        true => Some(Identity::load(&identity_path).map_err(control)?),
        false => None,
    };
    if let Some(other) = known.as_ref().map(Identity::node)
        && *other != options.node
    {
        return Err(Error::Refused(format!(
            "{} is a copy of the folder of node {other} and contains its Raft store: remove it, \
             so that node {} can join with a new store",
            folder.display(),
            options.node
        )));
    }
    let is_member = known.is_some();
    // Before anybody can knock: a copy may take longer than they wait.
    let initial = if is_member { None } else { initial(options, &checkpoints, notices).await? };
    let (endpoint, links) = bind(options, &folder, !matches!(occasion, Occasion::Start)).await?;
    let bound = endpoint.local_addr().map_err(|error| Error::Control(error.to_string()))?;
    fs::write(folder.join(ADDRESS), bound.to_string())
        .map_err(file("cannot write", &folder.join(ADDRESS)))?;
    let address = match options.advertise {
        Some(address) => address,
        None => reachable(bound, &options.join).await,
    };

    let stored = (is_member && !occasion.is_new_era()).then(|| store.states::<JobState>());
    let stored = stored.transpose().map_err(|error| Error::Group(error.into()))?;
    // CKPT-1: the commit index is stored lazily, and a checkpoint is complete once it is logged.
    let stored = stored.map(|(mut known, all)| {
        recovery::set_marks(&mut known, recovery::marks(&all).to_vec());
        JobState { checkpoints: all.checkpoints, ..known }
    });
    let stored = stored.as_ref();
    let arrival = Arrival {
        options,
        policy,
        notices,
        endpoint: &endpoint,
        address,
        folder: &checkpoints,
        stored,
    };
    let route = match stored {
        Some(stored) => arrival.of_member(stored, &folder, &mut store).await?,
        None if is_member => Route::Stored,
        None => arrival.of_newcomer(store.id(), initial).await?,
    };
    let founded = matches!(route, Route::Founded(_));
    let (identity, founding, met) = match route {
        Route::Ended(outcome) => return Ok(ControlFlow::Break(outcome)),
        Route::Stored => (known, None, Vec::new()),
        Route::Joined(admission) | Route::Founded(admission) => {
            let Admission { identity, founding, voters } = admission;
            let state = JobState::restore(&founding.state).map_err(Error::Control)?;
            policy.check_entry().map_err(Error::Refused)?;
            check_configuration(options, policy, &state)?;
            identity.save(&store.dir().join(home::IDENTITY)).map_err(control)?;
            (Some(identity), Some(founding), voters)
        }
    };
    if let Some(identity) = identity {
        endpoint.set_identity(identity).map_err(control)?;
    }
    let id = store.id();
    let mut seeds = options.join.clone();
    seeds.extend(home::founder(store.dir()));

    let (outbound, outbox) = mpsc::channel(OUTBOUND);
    let timeouts = &options.timeouts;
    let group_options = GroupOptions {
        tick: timeouts.tick,
        election_ticks: timeouts.election_ticks.0 as usize,
        read_deadline: timeouts.lease,
        ..GroupOptions::default()
    };
    let (group, applied) = ControlGroup::start(group_options, store, founding, outbound)?;
    tokio::spawn(carry(outbox, endpoint.clone(), group.clone()));

    let state = Arc::clone(&group.state().borrow().state.0);
    check_configuration(options, policy, &state)?;
    let record_address = {
        let checkpoints = Arc::clone(&checkpoints);
        let node = options.node.clone();
        // A write that hangs must not keep the console open.
        let notices = notices.downgrade();
        move || {
            if let Err(error) = meeting::leave(&checkpoints, &node, address)
                && let Some(notices) = notices.upgrade()
            {
                let root = checkpoints.root().display();
                let line = format!("cannot record this node's address in {root}: {error}");
                let _ = notices.try_send(Notice::Warning(line));
            }
        }
    };
    // The pause between two eras includes no request.
    if occasion.is_new_era() {
        tokio::task::spawn_blocking(record_address);
    } else {
        record_address();
    }
    let authority = Authority::from_pem(&state.spec.authority).map_err(control)?;
    let token: JoinToken = state.spec.join_secret.parse().map_err(control)?;
    let pinned = token.pinned(authority.fingerprint()).to_string();
    let (asks, questions) = mpsc::channel(JOINERS);
    let mut gate = Gatekeeper::new(authority, asks);
    gate.keep(&endpoint, &state, clock::timestamp());
    let is_led = watch::Sender::new(true);
    tokio::spawn(welcome(questions, group.clone(), is_led.subscribe(), folder.clone()));

    let _ = notices.try_send(match founded || options.join.is_empty() && is_member {
        true => Notice::Founded { address, token: pinned, state },
        false => Notice::Joined { state },
    });
    Ok(ControlFlow::Continue(Entered {
        store: id,
        boot: endpoint.boot(),
        address,
        control: endpoint,
        links,
        group,
        applied,
        folder,
        checkpoints,
        seeds,
        met,
        gate,
        is_led,
        may_resume: policy.may_resume(),
    }))
}

/// Opens the node's ports. In an era that is begun again, others know the address
/// of the one before, whose sockets may still be closing.
async fn bind(
    options: &Options,
    folder: &Path,
    again: bool,
) -> Result<(Control, LinkEvents), Error> {
    let until = clock::now() + CLOSING;
    loop {
        let listen = listen_address(options, folder);
        let waits = again && clock::now() < until;
        if !(waits && listen.port() == 0) {
            let control_options =
                ControlOptions { advertise: options.advertise, ..ControlOptions::default() };
            match Control::bind(listen, None, control_options) {
                Err(BindError::Taken(_)) if waits => {}
                bound => return bound.map_err(control),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Sockets of an endpoint that was closed are gone long before this.
const CLOSING: Duration = Duration::from_secs(10);

/// Raft messages on their way to the links; beyond it Raft sends again.
const OUTBOUND: usize = 1024;
/// Joiners that may wait for an answer.
const JOINERS: usize = 16;

/// The port of the last start, if it is this node's own choice: the others know it.
fn listen_address(options: &Options, folder: &Path) -> SocketAddr {
    if options.listen.port() != 0 {
        return options.listen;
    }
    let last = fs::read_to_string(folder.join(ADDRESS)).ok();
    let last = last.and_then(|text| text.trim().parse::<SocketAddr>().ok());
    let free = |address: &SocketAddr| {
        std::net::UdpSocket::bind(address).is_ok() && std::net::TcpListener::bind(address).is_ok()
    };
    last.map(|last| SocketAddr::new(options.listen.ip(), last.port()))
        .filter(free)
        .unwrap_or(options.listen)
}

/// An address that others can dial, for a wildcard: that of the default route, or else of the
/// route to a peer. The compute nodes of a cluster often have no default route.
async fn reachable(bound: SocketAddr, peers: &[String]) -> SocketAddr {
    if !bound.ip().is_unspecified() {
        return bound;
    }
    // No packet is sent: connecting a datagram socket asks for a route.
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

/// Opens the checkpoint folder. `None` after an outage, which the user is told of.
fn open(options: &Options, notices: &mpsc::Sender<Notice>) -> Result<Option<dcp::Folder>, Error> {
    let checkpoints = match open_checkpoints(&options.checkpoint_folder) {
        Ok(checkpoints) => checkpoints,
        // An outage, so the same command may work later.
        Err(FolderError::Checkpoint(ref error @ dcp::Error::Io { ref source, .. }))
            if source.kind() == io::ErrorKind::TimedOut =>
        {
            let line = format!("{error}; check the endpoint and the credentials, or try again");
            let _ = notices.try_send(Notice::Warning(line));
            return Ok(None);
        }
        Err(
            FolderError::NotWritable { source, .. }
            | FolderError::Checkpoint(dcp::Error::Io { source, .. }),
        ) if dcp::storage::is_transient(&source) => {
            let path = options.checkpoint_folder.display();
            let line = format!("cannot use {path}: {source}; check the mount, or try again");
            let _ = notices.try_send(Notice::Warning(line));
            return Ok(None);
        }
        Err(error) => return Err(Error::Checkpoints(error.to_string())),
    };
    dcp::storage::outlast_outages();
    check_layout(&checkpoints)?;
    Ok(Some(checkpoints))
}

/// A job trains on while its folder is full or failing, so that must not keep a node out of it.
fn open_checkpoints(path: &Path) -> Result<dcp::Folder, FolderError> {
    let opened = dcp::Folder::open(path);
    if let Err(FolderError::NotWritable { source, .. }) = &opened
        && matches!(source.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EIO))
    {
        let folder = dcp::Folder::look(dcp::Dir::at(path)?);
        if restart::has_job(&folder) {
            tracing::warn!(%source, "the checkpoint folder cannot be written now");
            return Ok(folder);
        }
    }
    opened
}

/// A job in a bucket would overlook checkpoints that were copied from a file system.
fn check_layout(folder: &dcp::Folder) -> Result<(), Error> {
    if !folder.is_bucket() {
        return Ok(());
    }
    let names = folder.dir().list().map_err(|error| Error::Checkpoints(error.to_string()))?;
    let steps = names.iter().filter_map(|name| name.strip_prefix("step-")?.parse::<u64>().ok());
    let Some(step) = steps.max() else { return Ok(()) };
    Err(Error::Refused(format!(
        "{} holds checkpoints in the layout of a file system: choose an empty prefix as \
         checkpoint.folder, and add --checkpoint.initial_load_path {} \
         --checkpoint.no_initial_load_model_only",
        folder.root().display(),
        folder.step(step).display()
    )))
}

/// Stages what a new job starts from, if this node is the one that founds it.
async fn initial(
    options: &Options,
    folder: &dcp::Folder,
    notices: &mpsc::Sender<Notice>,
) -> Result<Option<(FounderLock, Option<Commit>)>, Error> {
    if !options.founds {
        return Ok(None);
    }
    let mut next_notice = clock::now() + options.timeouts.reform;
    let on_wait = || {
        if clock::now() >= next_notice {
            next_notice += Duration::from_secs(60);
            let _ = notices.try_send(Notice::Warning(WAITING.into()));
        }
    };
    let Some(lock) = FounderLock::acquire(folder, Era(0), &options.timeouts, on_wait).await? else {
        return Ok(None);
    };
    let failed = |error: FolderError| Error::Checkpoints(error.to_string());
    // `initial` adopts a lone `step-N`, which may be another program's, after stricter checks.
    if options.proposal.checkpoints
        && folder.unrecorded().map_err(failed)?.len() > usize::from(!folder.is_bucket())
    {
        folder.salvage().map_err(failed)?;
    }
    let commit = (options.initial)(&options.proposal.config, folder).map_err(Error::Refused)?;
    Ok(Some((lock, commit)))
}

/// Between two attempts to bind.
const RETRY: Duration = Duration::from_millis(200);

/// Answers joiners: any member can, the founding snapshot is the same everywhere.
async fn welcome(
    mut questions: mpsc::Receiver<JoinAsk>,
    group: Group<ReplicatedJob>,
    is_led: watch::Receiver<bool>,
    folder: PathBuf,
) {
    while let Some(ask) = questions.recv().await {
        // The gate limits how many are answered at a time.
        if !ask.request.opaque.is_empty() {
            tokio::spawn(remote::answer(folder.clone(), ask));
            continue;
        }
        let snapshot = group.state().borrow().clone();
        let job = &snapshot.state.0;
        let request = &ask.request;
        // Without a leader nobody finds out that the one before is gone, and its disk may be
        // one of those for which the group has to be formed again (LG-3).
        let led = *is_led.borrow() && group.status().borrow().leader.is_some();
        let taken = job
            .nodes
            .get(&request.node)
            .filter(|node| led && node.is_live() && node.store != request.store);
        let answer = match taken {
            Some(node) => Err(format!(
                "node id {} is in use by the node at {}: choose another with --node-id",
                request.node, node.address
            )),
            None => {
                tracing::info!(addr = %request.addr, peer = %request.node, "a node joins");
                let founding = codec::encode(group.founding());
                let voters = group.status().borrow().voters.clone();
                let votes = job.live_nodes().filter(|(_, n)| voters.contains(&n.store.raft_id()));
                let voters = votes.map(|(_, node)| node.address).collect();
                Ok(codec::encode(&Welcome { founding, voters }))
            }
        };
        let _ = ask.reply.send(answer);
    }
}

/// Carries Raft's messages to the links.
async fn carry(
    mut outbox: mpsc::Receiver<Outbound>,
    control: Control,
    group: Group<ReplicatedJob>,
) {
    while let Some(message) = outbox.recv().await {
        let peer = control.peers().into_iter().find(|peer| peer.store.raft_id() == message.to);
        let lane = if message.snapshot { Lane::Bulk } else { Lane::Raft };
        let sent = peer.is_some_and(|peer| control.send(peer.store, lane, message.bytes).is_ok());
        if message.snapshot {
            group.snapshot_sent(message.to, sent);
        } else if !sent {
            group.peer_unreachable(message.to);
        }
    }
}

/// One job, one configuration.
fn check_configuration(
    options: &Options,
    policy: &dyn Policy,
    state: &JobState,
) -> Result<(), Error> {
    if state.spec.config_digest == options.proposal.config_digest {
        return Ok(());
    }
    let difference = (options.difference)(&options.proposal.config, &state.spec.config);
    Err(Error::Refused(policy.mismatch(difference)))
}

pub(crate) fn control(error: impl std::fmt::Display) -> Error {
    Error::Control(error.to_string())
}

fn file<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |error| Error::File { what, path: path.display().to_string(), error }
}
