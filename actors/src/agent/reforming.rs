//! Going on without a quorum (LG-3). A node that no quorum has answered, and that
//! sees no pulse, for longer than all leases says so to the nodes that it
//! reaches; enough of them begin a new era in the ledger. Whoever finds an era
//! above its own there stops at once and enters it.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use job::{
    Era, NodeId, codec,
    message::{AgentMessage, Welcome},
    reforming::{Begun, Pulse},
    replicated::StateMachine,
    state::JobState,
    witness::{Alone, Sight},
};
use ractor::ActorRef;
use transport::control::{Authority, Control, Identity, JoinToken, Lane};

use super::{
    Notice, Options, Outcome,
    duty::Done,
    enter, home,
    ledger::{self, Contest},
    meeting,
    node_agent::{Message, State},
    pulse, tokens,
};
use crate::{
    clock,
    control_group::{Founding, Store},
};

/// What a look at the checkpoint folder found.
pub(super) struct Look {
    pulse: Option<Pulse>,
    sight: Result<Sight, String>,
    met: Vec<SocketAddr>,
}

/// How an attempt to move into a later era ended.
pub(super) enum Moved {
    /// This node has a store in it.
    In,
    /// Not now; the text says why.
    Not(String),
}

impl State {
    /// Whether another era is the newest: see [`Witness::is_overtaken`].
    ///
    /// [`Witness::is_overtaken`]: job::witness::Witness::is_overtaken
    pub(super) fn is_overtaken(&self) -> bool {
        self.witness.is_overtaken()
    }

    /// The part of a tick that concerns other eras.
    pub(super) fn watch_ledger(&mut self, myself: &ActorRef<Message>) {
        let now = clock::now();
        let timeouts = self.options.timeouts;
        if let Some(from) = self.witness.look(&timeouts, now) {
            let folder = Arc::clone(&self.checkpoints);
            let me = self.options.node.clone();
            let alone = self.witness.alone_for(self.answered(), now) > timeouts.lease;
            self.offload(myself, move || {
                let sight = ledger::look(&folder, from);
                let met = if alone { meeting::read(&folder, &me) } else { Vec::new() };
                Done::Looked(Look { pulse: pulse::read(&folder), sight, met })
            });
        }
        self.orphaned(myself);
        self.enter_newer(myself);
    }

    pub(super) fn looked(&mut self, myself: &ActorRef<Message>, look: Look) {
        self.met = look.met;
        let sight = match look.sight {
            Ok(sight) => Some(Sight { pulse: look.pulse, ..sight }),
            Err(why) => {
                self.notice(Notice::Warning(why));
                None
            }
        };
        let (own, timeouts) = (self.job().era, self.options.timeouts);
        if let Some(begun) = self.witness.looked(own, sight, &timeouts, clock::now()) {
            let line = format!(
                "the job has moved on to era {}: this node is leaving the previous era",
                begun.era
            );
            self.notice(Notice::Warning(line));
            for worker in self.slots.workers() {
                worker.handle.kill();
            }
        }
        self.enter_newer(myself);
    }

    /// A leader shows in the folder that it has a quorum; to be called when a
    /// round of one has just passed.
    pub(super) fn beat_pulse(&mut self, myself: &ActorRef<Message>) {
        let due = self.witness.pulse(&self.options.timeouts, clock::now());
        let Some(count) = due else { return };
        let pulse = Pulse { era: self.job().era, boot: self.boot, count };
        let folder = Arc::clone(&self.checkpoints);
        self.offload(myself, move || {
            Done::Pulsed(pulse::write(&folder, pulse).map(|()| pulse).map_err(|error| {
                format!(
                    "cannot write to the ledger (commit log) of {}: {error}",
                    folder.root().display()
                )
            }))
        });
    }

    pub(super) fn pulsed(&mut self, pulse: Result<Pulse, String>) {
        match pulse {
            Ok(pulse) => self.witness.pulsed(pulse),
            Err(why) => tracing::warn!(why, "no pulse"),
        }
    }

    /// When the newest beat was sent that a quorum answered.
    pub(super) fn answered(&self) -> Duration {
        Duration::from_micros(self.lease_until).saturating_sub(self.options.timeouts.lease)
    }

    /// Who is to leave and has nobody to hand anything over to leaves all the same: its
    /// time may be short. And who comes back when the others have finished has nobody
    /// to hear it from but the ledger.
    pub(super) fn end_unheard(&mut self, myself: &ActorRef<Message>) {
        let unheard = self.witness.unheard_for(self.answered(), clock::now());
        if unheard <= self.options.timeouts.reform {
            return;
        }
        let (line, outcome) = match (self.witness.is_finished(), self.leaving) {
            (true, _) => ("the ledger says that the job is finished", Outcome::Finished),
            (_, true) => (
                "no quorum is reachable: this node is leaving without handing over its state",
                Outcome::Left,
            ),
            _ => return,
        };
        self.notice(Notice::Warning(line.into()));
        self.end(myself, outcome);
    }

    /// Tells others that no quorum answers, and begins an era when enough of them
    /// say the same.
    fn orphaned(&mut self, myself: &ActorRef<Message>) {
        let now = clock::now();
        // A process that stood still within this tick learns at the next one for how long.
        if self.leaving || self.options.timeouts.is_late(self.next_tick, now) {
            return;
        }
        let (job, answered) = (Arc::clone(&self.job), self.answered());
        let Options { node, timeouts, .. } = &self.options;
        let alone = self.witness.alone(node, &job.state, timeouts, answered, now);
        let Some(Alone { reaches, begins }) = alone else { return };
        let bytes = Bytes::from(codec::encode(&AgentMessage::Orphan { reaches }));
        for peer in self.linked.values() {
            let _ = self.control.send(peer.store, Lane::Control, bytes.clone());
        }
        if let Some((era, members)) = begins {
            self.begin_era(myself, era, members);
        }
    }

    fn begin_era(&mut self, myself: &ActorRef<Message>, era: Era, members: BTreeSet<NodeId>) {
        let names: Vec<&str> = members.iter().map(NodeId::as_str).collect();
        let line = format!("quorum lost: starting era {era} with {}", names.join(", "));
        self.notice(Notice::Warning(line));
        let state = self.job().clone();
        let (node, address) = (self.options.node.clone(), self.address.to_string());
        let home = home::of_era(&self.node_folder(), era);
        let (folder, seen) = (Arc::clone(&self.checkpoints), self.witness.last_seen());
        self.offload(myself, move || {
            let newest = pulse::read(&folder).filter(|pulse| pulse.era.0 + 1 >= era.0);
            if newest != seen {
                let why =
                    "a leader with a quorum has just written a heartbeat to the checkpoint folder";
                return Done::Moved(Moved::Not(why.into()));
            }
            let members = members.iter().map(NodeId::to_string).collect();
            let begun = begin(&folder, era, &state, (node, address, members), home);
            Done::Moved(match begun {
                Ok(Some(())) => Moved::In,
                Ok(None) => Moved::Not("another node started the new era first".into()),
                Err(why) => Moved::Not(why),
            })
        });
    }

    /// Asks to be let into a newer era: its founder, which may be gone by now, and
    /// whoever else left word in the folder.
    fn enter_newer(&mut self, myself: &ActorRef<Message>) {
        if self.leaving || self.is_ending() {
            return;
        }
        let Some(begun) = self.witness.enter(clock::now()) else { return };
        let home = home::of_era(&self.node_folder(), begun.era);
        let mut tokens = tokens::secrets(self.job());
        tokens.extend(self.options.token.clone());
        let ask = Ask {
            begun,
            met: self.met.clone(),
            home,
            tokens,
            node: self.options.node.clone(),
            digest: self.options.proposal.config_digest,
            limit: self.options.timeouts.connect,
        };
        let (control, mailbox) = (self.control.clone(), myself.clone());
        tokio::spawn(async move {
            let moved = match ask.enter(&control).await {
                Ok(()) => Moved::In,
                Err(why) => Moved::Not(why),
            };
            let _ = mailbox.send_message(Message::Done(Done::Moved(moved)));
        });
    }

    pub(super) fn moved(&mut self, moved: Moved) {
        self.witness.moved(&self.options.timeouts, clock::now());
        match moved {
            Moved::In => self.leave_era(),
            Moved::Not(why) => tracing::warn!(why, "this node is in no newer era yet"),
        }
    }

    fn node_folder(&self) -> PathBuf {
        enter::node_folder(&self.options)
    }
}

/// Claims an era and makes this node's store in it. None when another node has
/// claimed it.
fn begin(
    folder: &dcp::Folder,
    era: Era,
    old: &JobState,
    (node, address, nodes): (NodeId, String, Vec<String>),
    home: PathBuf,
) -> Result<Option<()>, String> {
    let authority = Authority::generate(old.spec.job).map_err(|error| error.to_string())?;
    let ca_pin = authority.fingerprint().to_string();
    let founder = ledger::Founder { nodes, address, ca_pin };
    let Contest::Won { checkpoints } = ledger::reform(folder, era, &founder)? else {
        return Ok(None);
    };
    let state = ledger::succeed(old, era, authority.to_pem(), checkpoints, clock::timestamp());
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let mut store = Store::open(&home).map_err(|error| text(&error))?;
    let identity = Identity::found(&authority, node, store.id()).map_err(|error| text(&error))?;
    let (founder, snapshot) = (store.id().raft_id(), StateMachine::snapshot(&state));
    store
        .found(Founding { job: state.spec.job, founder, state: snapshot })
        .map_err(|error| text(&error))?;
    identity.save(&home.join(home::IDENTITY)).map_err(|error| text(&error))?;
    Ok(Some(()))
}

/// One round of asking to be let into a newer era.
struct Ask {
    begun: Begun,
    met: Vec<SocketAddr>,
    home: PathBuf,
    tokens: Vec<String>,
    node: NodeId,
    digest: [u8; 32],
    limit: Duration,
}

impl Ask {
    async fn enter(&self, control: &Control) -> Result<(), String> {
        fn text(error: impl std::fmt::Display) -> String {
            error.to_string()
        }
        let Begun { address, ca_pin, era } = &self.begun;
        let mut addresses = enter::resolve(address).await;
        addresses.extend(&self.met);
        let mut store = Store::open(&self.home).map_err(text)?;
        let mut last =
            format!("the bootstrap node of era {era} has the invalid address {address:?}");
        let of = |address| self.tokens.iter().map(move |token| (address, token.clone()));
        let tries: Vec<(SocketAddr, String)> = addresses.into_iter().flat_map(of).collect();
        for (address, token) in tries {
            let mut token: JoinToken = token.parse().map_err(text)?;
            if let Ok(pin) = ca_pin.parse() {
                token = token.pinned(pin);
            }
            let (node, id) = (self.node.clone(), store.id());
            let joined = control.join(address, &token, node, id, Vec::new(), self.limit).await;
            let joined = match joined {
                Ok(joined) => joined,
                Err(error) => {
                    last = error.to_string();
                    continue;
                }
            };
            let welcome: Welcome = codec::decode(&joined.welcome).map_err(text)?;
            let founding: Founding = codec::decode(&welcome.founding).map_err(text)?;
            let state = JobState::restore(&founding.state)?;
            if state.spec.config_digest != self.digest || state.era != *era {
                return Err(format!("the node at {address} belongs to another job or era"));
            }
            store.found(founding).map_err(text)?;
            home::note_founder(&self.home, &self.begun.address).map_err(text)?;
            return joined.identity.save(&self.home.join(home::IDENTITY)).map_err(text);
        }
        Err(last)
    }
}
