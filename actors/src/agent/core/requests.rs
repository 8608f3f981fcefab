//! Forwards users' requests to the leader. A request is repeated until it is committed or times
//! out, because a leader that is being replaced may accept a request and lose it.

use std::time::Duration;

use job::{
    admission::TokenChange,
    state::{JobState, Standing},
    vocabulary::AgentMessage,
};
use job_types::{Incarnation, NodeId};

use super::{Context, io::Effect};

const MAX_PENDING: usize = 16;
const LONGEST_ANSWER: Duration = Duration::from_secs(4);

#[derive(Clone, Debug)]
pub enum Request {
    Drain(NodeId, Incarnation),
    /// Ends a node's exclusion or quarantine.
    Readmit(NodeId),
    Tokens(TokenChange),
}

#[derive(Debug, Default)]
pub(super) struct Requests(Vec<Pending>);

#[derive(Debug)]
struct Pending {
    id: u64,
    request: Request,
    deadline: Duration,
}

impl Request {
    fn is_committed(&self, job: &JobState) -> bool {
        match self {
            Self::Readmit(node) => !job.is_barred(node),
            Self::Drain(node, incarnation) => !job.nodes.get(node).is_some_and(|node| {
                node.incarnation == *incarnation && node.standing == Standing::Active
            }),
            Self::Tokens(TokenChange::Add { id, .. }) => job.tokens.contains_key(id),
            Self::Tokens(TokenChange::Revoke { id }) => !job.tokens.contains_key(id),
        }
    }

    fn send(&self, cx: &mut Context) {
        cx.send_to_leader(match self.clone() {
            Self::Drain(node, incarnation) => AgentMessage::Drain(node, incarnation),
            Self::Readmit(node) => AgentMessage::Readmit(node),
            Self::Tokens(change) => AgentMessage::Tokens(change),
        });
    }
}

impl Requests {
    pub(super) fn submit(&mut self, cx: &mut Context, id: u64, request: Request) {
        if self.0.len() >= MAX_PENDING {
            return cx.emit(Effect::Reply(id, Err("too many requests are pending: try again")));
        }
        request.send(cx);
        let deadline = cx.now() + cx.timeouts.reform.min(LONGEST_ANSWER);
        self.0.push(Pending { id, request, deadline });
    }

    pub(super) fn retry(&mut self, cx: &mut Context) {
        self.answer(cx);
        self.0.iter().for_each(|pending| pending.request.send(cx));
    }

    pub(super) fn answer(&mut self, cx: &mut Context) {
        self.0.retain(|Pending { id, request, deadline }| {
            let result = match request.is_committed(&cx.job) {
                true => Ok(()),
                false if cx.now() <= *deadline => return true,
                false => Err("no leader with a quorum accepted the request: try again"),
            };
            cx.emit(Effect::Reply(*id, result));
            false
        });
    }
}
