//! The other nodes: links to them, beats to the leader, and what they say.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use job::{StoreId, codec, message::AgentMessage, report::NodeReport};
use ractor::ActorRef;
use transport::control::{Lane, LinkEvent};

use super::{
    Notice,
    asked::Wanted,
    discovery,
    duty::Done,
    enter,
    node_agent::{Message, State},
};
use crate::clock;

/// Nodes of other releases that a person was told about and that are not told again.
const MOST_TOLD: usize = 1024;

impl State {
    pub(super) fn link(&mut self, myself: &ActorRef<Message>, event: LinkEvent) {
        match event {
            LinkEvent::Up { peer } => {
                tracing::debug!(peer = %peer.node, "link up");
                self.group.peer_reachable(peer.store.raft_id());
                self.dead.retain(|(store, _)| *store != peer.store);
                self.other_releases.remove(&peer.addr);
                self.linked.insert(peer.store, peer);
                self.beat(myself);
            }
            LinkEvent::Down { peer, reason } => {
                tracing::debug!(peer = %peer.node, %reason, "link down");
                self.linked.remove(&peer.store);
                self.group.peer_unreachable(peer.store.raft_id());
                self.finish_ending();
            }
            LinkEvent::Reset { peer, boot } => self.reset(myself, peer, boot),
            LinkEvent::Refused { addr, reason } => {
                tracing::warn!(%addr, reason, "a peer was turned away");
            }
            LinkEvent::OtherRelease { addr, reason } => {
                if self.other_releases.len() == MOST_TOLD {
                    self.other_releases.clear();
                }
                if self.other_releases.insert(addr) {
                    self.notice(Notice::Warning(format!(
                        "cannot connect to the node at {addr}: {reason}"
                    )));
                }
            }
            LinkEvent::Frame { from, bytes, .. } => match codec::decode::<AgentMessage>(&bytes) {
                Ok(message) => self.peer_says(myself, from, message),
                Err(error) => tracing::warn!(%error, "a peer's message is malformed"),
            },
        }
    }

    /// LS-2: a process is certainly dead.
    pub(super) fn reset(&mut self, myself: &ActorRef<Message>, peer: StoreId, boot: u64) {
        let raft_id = peer.raft_id();
        let leader = self.group.status().borrow().leader;
        if leader == Some(raft_id) {
            self.group.leader_died(raft_id);
        }
        self.dead.insert((peer, boot));
        // A rack may go at once: one beat tells of all of it.
        self.beating = true;
        self.decide_soon(myself);
    }

    pub(super) fn peer_says(
        &mut self,
        myself: &ActorRef<Message>,
        from: StoreId,
        message: AgentMessage,
    ) {
        match message {
            AgentMessage::Beat { sent_micros, report } => {
                if report.store == from {
                    self.hear_beat(myself, Some(from), sent_micros, report);
                }
            }
            AgentMessage::Answer { sent_micros, pulse } => {
                pulse.into_iter().for_each(|pulse| self.witness.told(pulse));
                self.renew_lease(sent_micros);
            }
            AgentMessage::Orphan { reaches } => {
                if let Some(peer) = self.linked.get(&from) {
                    self.witness.orphan(peer.node.clone(), reaches, clock::now());
                }
            }
            // Whoever asks goes on asking: of the next leader, when this one is none.
            AgentMessage::Drain(node, incarnation) if self.leads() => {
                self.take_up(myself, Wanted::Leave(node, incarnation));
            }
            AgentMessage::Tokens(change) if self.leads() => {
                self.take_up(myself, Wanted::Tokens(change));
            }
            AgentMessage::Drain(..) | AgentMessage::Tokens(_) => {}
            AgentMessage::Fenced { boot, cause, refused } => {
                if boot == self.boot {
                    self.gone(myself, cause, refused);
                }
            }
        }
    }

    /// LS-1: the lease runs from the send time of the answered beat.
    pub(super) fn renew_lease(&mut self, sent_micros: u64) {
        if self.is_overtaken() {
            return;
        }
        let length = u64::try_from(self.options.timeouts.lease.as_micros()).unwrap_or(u64::MAX);
        self.lease_until = self.lease_until.max(sent_micros.saturating_add(length));
        self.slots.lease(self.lease_until);
    }

    /// Dials known nodes without a link, one try per beat limit. Voters are linked to
    /// everybody, which is all that a node with a quorum needs: links of all to all would
    /// grow with the square of the nodes. Without a quorum everybody looks for everybody.
    pub(super) fn dial(&mut self) {
        let now = clock::now();
        let pause = self.options.timeouts.beat * 2;
        let voters = self.group.status().borrow().voters.clone();
        let votes = |store: StoreId| voters.contains(&store.raft_id());
        let alone = self.witness.unheard_for(self.answered(), now) > self.options.timeouts.lease;
        let everybody = alone || votes(self.store);
        let mut wanted: Vec<(String, Option<StoreId>)> = self
            .job()
            .live_nodes()
            .filter(|(_, node)| node.store != self.store && !self.linked.contains_key(&node.store))
            .filter(|(_, node)| everybody || votes(node.store))
            .map(|(_, node)| (node.address.to_string(), Some(node.store)))
            .collect();
        if self.linked.is_empty() {
            wanted.extend(self.seeds.iter().map(|name| (name.clone(), None)));
        }
        let linked: BTreeSet<SocketAddr> = self.linked.values().map(|peer| peer.addr).collect();
        let met = self.met.iter().filter(|address| !linked.contains(address));
        wanted.extend(met.map(|address| (address.to_string(), None)));
        for (name, store) in wanted {
            let due = self.dialled.get(&name).copied().unwrap_or_default();
            if now >= due {
                self.dialled.insert(name.clone(), now + pause);
                let (control, own) = (self.control.clone(), self.address);
                tokio::spawn(async move {
                    let found = enter::resolve(&name).await;
                    for address in found.into_iter().filter(|address| *address != own) {
                        match control.connect(address, store).await {
                            Ok(_) => return,
                            Err(error) => tracing::debug!(%address, %error, "no link"),
                        }
                    }
                });
            }
        }
        self.dialled.retain(|_, due| now < *due + Duration::from_secs(60));
    }

    /// Asks the discovery script again while nobody is reached.
    pub(super) fn discover(&mut self, myself: &ActorRef<Message>) {
        let now = clock::now();
        let Some(script) = self.options.discovery.clone() else { return };
        if self.linked.is_empty() && now >= self.next_ask {
            // Until it has answered it is not asked again.
            self.next_ask = Duration::MAX;
            self.offload(myself, move || Done::Discovered(script.addresses()));
        }
    }

    pub(super) fn discovered(&mut self, hosts: Result<Vec<String>, String>) {
        self.next_ask = clock::now() + discovery::PAUSE;
        match hosts {
            Ok(hosts) => self.seeds = hosts,
            Err(why) => tracing::warn!(why, "no further nodes are known"),
        }
    }

    pub(super) fn report(&mut self) -> NodeReport {
        let job = Arc::clone(&self.job);
        NodeReport {
            node: self.options.node.clone(),
            store: self.store,
            boot: self.boot,
            incarnation: self.incarnation(),
            address: self.address,
            slots: self.options.slots,
            pid: std::process::id(),
            leaving: self.leaving,
            stop_job: self.stop_job,
            recorded: self.recorder.newest(),
            shared: self.witness.shared(),
            dead_peers: job.state.still_live(&mut self.dead),
            workers: self.slots.reports(),
        }
    }

    /// Tells the leader how things are; everybody, while none is known.
    pub(super) fn beat(&mut self, myself: &ActorRef<Message>) {
        let sent_micros = clock::now_micros();
        let report = self.report();
        if self.leads() {
            self.hear_beat(myself, None, sent_micros, report);
            return;
        }
        let leader = self.group.status().borrow().leader;
        let bytes = Bytes::from(codec::encode(&AgentMessage::Beat { sent_micros, report }));
        for peer in self.linked.values() {
            if leader.is_none_or(|leader| peer.store.raft_id() == leader) {
                // A full lane means that older beats are still on their way.
                let _ = self.control.send(peer.store, Lane::Control, bytes.clone());
            }
        }
    }
}
