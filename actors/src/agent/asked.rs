//! What people ask of the group through this node. Its leader is asked until it is a
//! fact, and people are answered only then: a leader that is cut off, or that another
//! one follows just now, takes things up and forgets them.

use std::time::Duration;

use bytes::Bytes;
use job::{
    Incarnation, NodeId,
    admission::TokenChange,
    codec,
    command::Command,
    message::AgentMessage,
    state::{JobState, Standing},
};
use ractor::ActorRef;
use tokio::sync::oneshot;
use transport::control::Lane;

use super::{
    admin::{LONGEST_ANSWER, Response},
    node_agent::{Message, State},
};
use crate::clock;

/// What is to become a fact.
#[derive(Clone, Debug)]
pub(super) enum Wanted {
    /// A process start leaves.
    Leave(NodeId, Incarnation),
    /// Other tokens open the gate.
    Tokens(TokenChange),
}

/// Something that a person waits for.
pub(super) struct Asked {
    wanted: Wanted,
    answer: String,
    reply: oneshot::Sender<Response>,
    until: Duration,
}

/// People that may wait at a time.
const MOST: usize = 16;

impl Wanted {
    fn is_fact(&self, job: &JobState) -> bool {
        match self {
            Self::Leave(node, incarnation) => !job.nodes.get(node).is_some_and(|node| {
                node.incarnation == *incarnation && node.standing == Standing::Active
            }),
            Self::Tokens(TokenChange::Add { id, .. }) => job.tokens.contains_key(id),
            Self::Tokens(TokenChange::Revoke { id }) => !job.tokens.contains_key(id),
        }
    }
}

impl State {
    /// Answers `answer` once the group has taken it up.
    pub(super) fn ask_group(
        &mut self,
        myself: &ActorRef<Message>,
        wanted: Wanted,
        answer: String,
        reply: oneshot::Sender<Response>,
    ) {
        if self.asked.len() >= MOST {
            // A person who went away needs no answer.
            return drop(
                reply.send(Response::Refused("too many requests are pending: try again".into())),
            );
        }
        self.take_up(myself, wanted.clone());
        let until = clock::now() + self.options.timeouts.reform.min(LONGEST_ANSWER);
        self.asked.push(Asked { wanted, answer, reply, until });
    }

    /// Proposes it, or asks the leader to. Twice does no harm.
    pub(super) fn take_up(&mut self, myself: &ActorRef<Message>, wanted: Wanted) {
        if self.leads() {
            let at = clock::timestamp();
            return self.propose(
                myself,
                match wanted {
                    Wanted::Leave(node, incarnation) => Command::Leave { node, incarnation, at },
                    Wanted::Tokens(change) => Command::ChangeTokens(change),
                },
            );
        }
        let leader = self.group.status().borrow().leader;
        let bytes = Bytes::from(codec::encode(&match wanted {
            Wanted::Leave(node, incarnation) => AgentMessage::Drain(node, incarnation),
            Wanted::Tokens(change) => AgentMessage::Tokens(change),
        }));
        for peer in self.linked.values() {
            if Some(peer.store.raft_id()) == leader {
                let _ = self.control.send(peer.store, Lane::Control, bytes.clone());
            }
        }
    }

    /// Asks again for what is no fact yet: leaders change.
    pub(super) fn ask_again(&mut self, myself: &ActorRef<Message>) {
        let wanted: Vec<Wanted> = self.asked.iter().map(|asked| asked.wanted.clone()).collect();
        wanted.into_iter().for_each(|wanted| self.take_up(myself, wanted));
    }

    /// Answers whoever waited for what is a fact now, or for too long.
    pub(super) fn answer_asked(&mut self) {
        let now = clock::now();
        for asked in std::mem::take(&mut self.asked) {
            let response = if asked.wanted.is_fact(self.job()) {
                Response::Accepted(asked.answer)
            } else if now > asked.until {
                Response::Refused("no leader with a quorum accepted the request: try again".into())
            } else {
                self.asked.push(asked);
                continue;
            };
            let _ = asked.reply.send(response);
        }
    }
}
