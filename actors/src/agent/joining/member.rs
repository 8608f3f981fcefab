//! Starts a node's member of the control group, and the tasks that connect it to the endpoint.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use job::{
    StoreId, codec,
    message::Welcome,
    timeouts::Timeouts,
    unstable::{Event, JobState, ReplicatedJob},
};
use tokio::sync::{broadcast, mpsc, watch};
use transport::control::{Authority, Control, JoinAsk, JoinToken, Lane};

use super::home::Home;
use crate::{
    agent::{
        admin::{remote, tokens::Gatekeeper},
        ending::Error,
    },
    clock,
    control_group::{Applied, ControlGroup, Handle as Group, Options, Outbound},
};

/// Raft messages on their way to the links; beyond it Raft sends again.
const OUTBOUND: usize = 1024;
/// Joiners that may wait for an answer.
const JOINERS: usize = 16;
/// The request of a joiner that has this node's address from a folder which may be a copy.
pub(super) const ONLY_IF_STRANDED: &[u8] = b"only if stranded";

/// A running member that admits other nodes.
pub(crate) struct Member {
    pub(crate) store: StoreId,
    pub(crate) group: Group<ReplicatedJob>,
    pub(crate) applied: broadcast::Receiver<Arc<Applied<Event>>>,
    pub(crate) gate: Gatekeeper,
    pub(crate) contact: watch::Sender<Contact>,
}

/// What the agent knows about its place in the job.
#[derive(Clone, Copy, Default)]
pub(crate) struct Contact {
    /// A Raft learner never notices by itself that its leader is gone.
    pub(crate) has_lost_quorum: bool,
    /// Neither it nor its group can write to the checkpoint folder.
    pub(crate) is_stranded: bool,
}

/// A running member that admits nobody yet.
pub(super) struct Started {
    store: StoreId,
    group: Group<ReplicatedJob>,
    applied: broadcast::Receiver<Arc<Applied<Event>>>,
}

pub(super) fn start(home: Home, control: &Control, timeouts: &Timeouts) -> Result<Started, Error> {
    let Home { store, identity, founding } = home;
    if let Some(identity) = identity {
        control.set_identity(identity).map_err(Error::control)?;
    }
    let id = store.id();
    let options = Options {
        tick: timeouts.tick,
        election_ticks: timeouts.election_ticks.0 as usize,
        read_deadline: timeouts.lease,
        ..Options::default()
    };
    let (outbound, outbox) = mpsc::channel(OUTBOUND);
    let (group, applied) = ControlGroup::start(options, store, founding, outbound)?;
    tokio::spawn(carry(outbox, control.clone(), group.clone()));
    Ok(Started { store: id, group, applied })
}

impl Started {
    /// The latest committed state.
    pub(super) fn job(&self) -> Arc<JobState> {
        Arc::clone(&self.group.state().borrow().state.0)
    }

    /// Begins to admit other nodes. Also returns the token with which they can join.
    pub(super) fn open_gate(
        self,
        control: &Control,
        job: &JobState,
        node_folder: PathBuf,
    ) -> Result<(Member, String), Error> {
        let Self { store, group, applied } = self;
        let authority = Authority::from_pem(&job.spec.authority).map_err(Error::control)?;
        let token: JoinToken = job.spec.join_secret.parse().map_err(Error::control)?;
        let token = token.pinned(authority.fingerprint()).to_string();
        let (asks, questions) = mpsc::channel(JOINERS);
        let mut gate = Gatekeeper::new(authority, asks);
        gate.keep(control, job, clock::timestamp());
        let contact = watch::Sender::new(Contact::default());
        tokio::spawn(welcome(questions, group.clone(), contact.subscribe(), node_folder));
        Ok((Member { store, group, applied, gate, contact }, token))
    }
}

/// Answers joiners: any member can, the founding snapshot is the same everywhere.
async fn welcome(
    mut questions: mpsc::Receiver<JoinAsk>,
    group: Group<ReplicatedJob>,
    contact: watch::Receiver<Contact>,
    folder: PathBuf,
) {
    while let Some(ask) = questions.recv().await {
        let contact = *contact.borrow();
        let only_if_stranded = ask.request.opaque == ONLY_IF_STRANDED;
        // The gate limits how many are answered at a time.
        if !ask.request.opaque.is_empty() && !only_if_stranded {
            tokio::spawn(remote::answer(folder.clone(), ask));
            continue;
        }
        let snapshot = group.state().borrow().clone();
        let job = &snapshot.state.0;
        let request = &ask.request;
        // Without a leader nobody finds out that the one before is gone, and its disk may be
        // one of those for which the group has to be formed again (LG-3).
        let led = !contact.has_lost_quorum && group.status().borrow().leader.is_some();
        let taken = job
            .nodes
            .get(&request.node)
            .filter(|node| led && node.is_live() && node.store != request.store);
        let answer = match taken {
            _ if only_if_stranded && !contact.is_stranded => {
                Err("this node does not write to that checkpoint folder".to_owned())
            }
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
    let mut stores = HashMap::new();
    while let Some(message) = outbox.recv().await {
        // Listing the links for each message would be quadratic in the nodes.
        if !stores.contains_key(&message.to) {
            stores = control.peers().iter().map(|it| (it.store.raft_id(), it.store)).collect();
        }
        let peer = stores.get(&message.to);
        let lane = if message.snapshot { Lane::Bulk } else { Lane::Raft };
        let sent = peer.is_some_and(|peer| control.send(*peer, lane, message.bytes).is_ok());
        if message.snapshot {
            group.snapshot_sent(message.to, sent);
        } else if !sent {
            group.peer_unreachable(message.to);
        }
    }
}
