//! Starts this node's Raft member, and the tasks that send its messages and answer join requests.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use job::{
    state::JobState,
    vocabulary::{Event, ReplicatedJob, Welcome},
};
use job_types::{StoreId, codec};
use settings::timeouts::Timeouts;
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

/// Raft sends a message again if it does not fit into this queue.
const OUTBOUND_QUEUE: usize = 1024;
const MAX_WAITING_JOINERS: usize = 16;
/// Sent by a joiner that sees no heartbeat in its checkpoint folder, which may thus be a copy. It
/// is admitted only if [`Contact::is_stranded`] explains the silence.
pub(super) const ONLY_IF_STRANDED: &[u8] = b"only if stranded";

/// A running member that admits other nodes.
pub(crate) struct Member {
    pub(crate) store: StoreId,
    pub(crate) group: Group<ReplicatedJob>,
    pub(crate) applied: broadcast::Receiver<Arc<Applied<Event>>>,
    pub(crate) gate: Gatekeeper,
    pub(crate) contact: watch::Sender<Contact>,
}

/// What the agent tells the task that answers join requests.
#[derive(Clone, Copy, Default)]
pub(crate) struct Contact {
    /// Raft cannot tell this: a learner never notices by itself that its leader is gone.
    pub(crate) has_lost_quorum: bool,
    /// Neither this node nor its group can write a heartbeat to the checkpoint folder.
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
    let (fewest_ticks, _most) = timeouts.election_ticks;
    let options = Options {
        tick: timeouts.tick,
        election_ticks: fewest_ticks as usize,
        read_deadline: timeouts.lease,
        ..Options::default()
    };
    let (outbound, outbox) = mpsc::channel(OUTBOUND_QUEUE);
    let (group, applied) = ControlGroup::start(options, store, founding, outbound)?;
    tokio::spawn(send_raft_messages(outbox, control.clone(), group.clone()));
    Ok(Started { store: id, group, applied })
}

impl Started {
    /// The latest committed state.
    pub(super) fn job(&self) -> Arc<JobState> {
        Arc::clone(&self.group.state().borrow().state.0)
    }

    /// Begins to admit nodes that have one of the job's valid tokens. Also returns the first token.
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
        let (asks, requests) = mpsc::channel(MAX_WAITING_JOINERS);
        let mut gate = Gatekeeper::new(authority, asks);
        gate.keep(control, job, clock::timestamp());
        let contact = watch::Sender::new(Contact::default());
        tokio::spawn(answer_joiners(requests, group.clone(), contact.subscribe(), node_folder));
        Ok((Member { store, group, applied, gate, contact }, token))
    }
}

/// Any member can admit a joiner, because all members have the era's first snapshot.
async fn answer_joiners(
    mut requests: mpsc::Receiver<JoinAsk>,
    group: Group<ReplicatedJob>,
    contact: watch::Receiver<Contact>,
    folder: PathBuf,
) {
    while let Some(ask) = requests.recv().await {
        let contact = *contact.borrow();
        let only_if_stranded = ask.request.opaque == ONLY_IF_STRANDED;
        // Any other payload is a remote admin request. The gate limits how many run at a time.
        if !ask.request.opaque.is_empty() && !only_if_stranded {
            tokio::spawn(remote::answer(folder.clone(), ask));
            continue;
        }
        let snapshot = group.state().borrow().clone();
        let job = &snapshot.state.0;
        let request = &ask.request;
        // A name is only refused while there is a leader. Without one, nobody evicts the name's
        // dead owner, and the job may need the replacement to recover its quorum (LG-3).
        let has_leader = !contact.has_lost_quorum && group.status().borrow().leader.is_some();
        let taken = job
            .nodes
            .get(&request.node)
            .filter(|node| has_leader && node.is_live() && node.store != request.store);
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
                let voting = job.live_nodes().filter(|(_, n)| voters.contains(&n.store.raft_id()));
                let voters = voting.map(|(_, node)| node.address).collect();
                Ok(codec::encode(&Welcome { founding, voters }))
            }
        };
        let _ = ask.reply.send(answer);
    }
}

async fn send_raft_messages(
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
