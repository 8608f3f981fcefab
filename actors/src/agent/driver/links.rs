//! Keeps the control links to other nodes up, and turns their events into the core's inputs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use job_types::{StoreId, codec};
use tokio::sync::mpsc;
use transport::control::{Control, LinkEvent};

use crate::{
    agent::{
        core::{AgentCore, io::Input, notice::Notice},
        options::discovery,
    },
    clock,
};

/// Bounds `other_releases`, the nodes of incompatible releases that the user has been warned of.
const MAX_REPORTED: usize = 1024;

pub(super) struct Links {
    linked: BTreeMap<StoreId, SocketAddr>,
    /// When each link was last used or needed. An entry outlasts its link, because the TCP
    /// connection that detects the peer's death does too, and must be closed.
    needed_at: BTreeMap<StoreId, Duration>,
    /// The hosts to dial while there is no link at all, as from `--join` or the discovery script.
    seeds: Vec<String>,
    /// Addresses from the checkpoint folder, or from the node that admitted this one.
    pub(super) hints: Vec<SocketAddr>,
    /// When each recently dialed address may be dialed again.
    dialed: BTreeMap<String, Duration>,
    next_discovery: Duration,
    other_releases: BTreeSet<SocketAddr>,
}

impl Links {
    pub(super) fn new(seeds: Vec<String>, hints: Vec<SocketAddr>) -> Self {
        Self {
            linked: BTreeMap::new(),
            needed_at: BTreeMap::new(),
            seeds,
            hints,
            dialed: BTreeMap::new(),
            next_discovery: clock::now() + discovery::PAUSE,
            other_releases: BTreeSet::new(),
        }
    }

    pub(super) fn on_event(
        &mut self,
        event: LinkEvent,
        notices: &mpsc::Sender<Notice>,
    ) -> Option<Input> {
        match event {
            LinkEvent::Up { peer } => {
                tracing::debug!(peer = %peer.node, "link up");
                self.other_releases.remove(&peer.addr);
                self.linked.insert(peer.store, peer.addr);
                self.needed_at.insert(peer.store, clock::now());
                return Some(Input::LinkUp(peer.store, peer.node));
            }
            LinkEvent::Down { peer, reason } => {
                tracing::debug!(peer = %peer.node, %reason, "link down");
                self.linked.remove(&peer.store);
                return Some(Input::LinkDown(peer.store));
            }
            LinkEvent::Reset { peer, boot } => return Some(Input::PeerDied(peer, boot)),
            LinkEvent::Frame { from, bytes, .. } => match codec::decode(&bytes) {
                Ok(message) => {
                    self.needed_at.insert(from, clock::now());
                    return Some(Input::Peer(from, message));
                }
                Err(error) => tracing::warn!(%error, "a peer's message is malformed"),
            },
            LinkEvent::Refused { addr, reason } => {
                tracing::warn!(%addr, reason, "a peer was turned away")
            }
            LinkEvent::OtherRelease { addr, reason } => {
                if self.other_releases.len() == MAX_REPORTED {
                    self.other_releases.clear();
                }
                if self.other_releases.insert(addr) {
                    let line = format!("cannot connect to the node at {addr}: {reason}");
                    let _ = notices.try_send(Notice::Warning(line));
                }
                return Some(Input::OtherRelease(reason));
            }
        }
        None
    }

    /// Closes the links between two Raft non-voters once the quorum has been back for `idle`. A
    /// peer that still lacks a quorum keeps sending, and so keeps its link.
    pub(super) fn close_unneeded(&mut self, agent: &AgentCore, control: &Control, idle: Duration) {
        let now = clock::now();
        let is_voter = |store: StoreId| agent.raft().voters.contains(&store.raft_id());
        let needs_all = !agent.has_quorum() || is_voter(agent.me().store);
        self.needed_at.retain(|store, needed_at| {
            if needs_all || is_voter(*store) {
                *needed_at = now;
                return self.linked.contains_key(store);
            }
            let is_idle = now >= *needed_at + idle;
            if is_idle {
                control.disconnect(*store, "neither node is a voter");
                control.unwatch(*store);
            }
            !is_idle
        });
    }

    /// Dials each missing link at most once in `pause`. Voters link to all nodes and the others
    /// only to voters, so links do not grow quadratically. Without a quorum all nodes link.
    pub(super) fn dial(&mut self, agent: &AgentCore, control: &Control, pause: Duration) {
        let (me, now) = (agent.me(), clock::now());
        let is_voter = |store: StoreId| agent.raft().voters.contains(&store.raft_id());
        let dials_all = agent.has_lost_quorum() || is_voter(me.store);
        let nodes = agent.job().live_nodes().map(|(_, node)| node);
        let members = nodes
            .filter(|node| node.store != me.store && !self.linked.contains_key(&node.store))
            .filter(|node| dials_all || is_voter(node.store))
            .map(|node| (node.address.to_string(), Some(node.store)));
        let linked: BTreeSet<&SocketAddr> = self.linked.values().collect();
        let seeds = self.seeds.iter().filter(|_| linked.is_empty()).cloned();
        // The hints may list all members during a mere election, which is no reason to dial them.
        let known = BTreeSet::from_iter(agent.job().live_nodes().map(|(_, node)| &node.address));
        let is_wanted = |hint: &&SocketAddr| {
            !linked.contains(hint) && (dials_all || linked.is_empty() || !known.contains(hint))
        };
        let hints = self.hints.iter().filter(is_wanted).map(SocketAddr::to_string);
        self.dialed.retain(|_, due| now < *due);
        for (name, store) in members.chain(seeds.chain(hints).map(|name| (name, None))) {
            if self.dialed.contains_key(&name) {
                continue;
            }
            self.dialed.insert(name.clone(), now + pause);
            let (control, own) = (control.clone(), me.address);
            tokio::spawn(async move {
                let addresses = discovery::resolve(&name).await;
                for address in addresses.into_iter().filter(|found| *found != own) {
                    match control.connect(address, store).await {
                        Ok(_) => return,
                        Err(error) => tracing::debug!(%address, %error, "no link"),
                    }
                }
            });
        }
    }

    /// Whether to run the discovery script now. [`Self::on_discovered`] must follow.
    pub(super) fn begin_discovery(&mut self) -> bool {
        let due = self.linked.is_empty() && clock::now() >= self.next_discovery;
        if due {
            self.next_discovery = Duration::MAX;
        }
        due
    }

    pub(super) fn on_discovered(&mut self, hosts: Result<Vec<String>, String>) {
        self.next_discovery = clock::now() + discovery::PAUSE;
        match hosts {
            Ok(hosts) => self.seeds = hosts,
            Err(why) => tracing::warn!(why, "no further nodes are known"),
        }
    }
}
