//! Commands about who belongs to the job: nodes, the digests that they must have, and join tokens.

use job_types::{Incarnation, NodeId};

use super::{Phase, Standing, hex};
use crate::{
    admission::{MOST_TOKENS, TokenChange},
    failure::FailureKind,
    plan::Timestamp,
    reforming::Reforming,
    report::Digests,
    state::{Arithmetic, JobState, Node},
    vocabulary::Event,
};

impl JobState {
    pub(super) fn admit(
        &mut self,
        node: NodeId,
        mut new: Node,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let mut events = Vec::new();
        if let Some(known) = self.nodes.get(&node) {
            if known.boot == new.boot {
                return self.reinstate(node, at).map(|event| vec![event]);
            }
            new.removal = known.removal;
            new.preempted = known.preempted;
            if known.is_live() && self.phase != Phase::Stopped {
                events.push(Event::NodeEvicted {
                    node: node.clone(),
                    incarnation: known.incarnation,
                    cause: "its agent restarted".into(),
                    at,
                });
            }
        }
        let Node { incarnation, address, .. } = new;
        self.incarnations = incarnation.0;
        self.nodes.insert(node.clone(), new);
        self.non_writers.remove(&node);
        self.record_arrival(incarnation);
        self.forget_departed();
        events.push(Event::NodeAdmitted { node, incarnation, address, at });
        Some(events)
    }

    pub(super) fn evict(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        kind: FailureKind,
        cause: String,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let record = self.live_incarnation(&node, incarnation)?;
        let was_leaving = record.standing == Standing::Leaving;
        record.fence(Standing::Gone(cause.clone()), kind);
        if was_leaving && self.may_return(&node) {
            self.remember_leaver(incarnation);
        }
        let event = match self.removal(&node) {
            Some(FailureKind::JobStopped) => Event::NodeLeaving { node, incarnation, at },
            _ => Event::NodeEvicted { node, incarnation, cause, at },
        };
        Some(vec![event])
    }

    pub(super) fn refuse(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        kind: FailureKind,
        cause: String,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        self.live_incarnation(&node, incarnation)?.fence(Standing::Refused(cause.clone()), kind);
        Some(vec![Event::NodeRefused { node, incarnation, cause, at }])
    }

    /// Keeps a node whose results differ from the others', and records that they do.
    pub(super) fn tolerate(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let differing = Arithmetic::differing(&self.spec);
        let record = self.live_incarnation(&node, incarnation)?;
        if record.arithmetic != Arithmetic::Matches {
            return None;
        }
        record.arithmetic = differing;
        Some(vec![Event::NodeTolerated { node, incarnation, cause, at }])
    }

    pub(super) fn hold_back(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        stays: u32,
        pause_micros: u64,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let record = self.live_incarnation(&node, incarnation)?;
        if record.held_back {
            return None;
        }
        record.held_back = true;
        Some(vec![Event::NodeHeldBack { node, incarnation, stays, pause_micros, at }])
    }

    pub(super) fn leave(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        let record = self.live_incarnation(&node, incarnation)?;
        if record.standing == Standing::Leaving {
            return None;
        }
        record.standing = Standing::Leaving;
        self.preemptions_in_a_row += 1;
        Some(vec![Event::NodeLeaving { node, incarnation, at }])
    }

    pub(super) fn record_digests(&mut self, digests: Digests, at: Timestamp) -> Option<Vec<Event>> {
        let replaces =
            |old: Digests| old != digests && old.dataset == digests.dataset && self.is_restarted();
        if !self.digests.is_none_or(replaces) {
            return None;
        }
        self.digests = Some(digests);
        let dataset = hex(&digests.dataset);
        let arithmetic = hex(&digests.arithmetic);
        Some(vec![Event::DigestsRecorded { dataset, arithmetic, at }])
    }

    pub(super) fn set_reforming(&mut self, reforming: Reforming) -> Option<Vec<Event>> {
        if self.reforming == reforming {
            return None;
        }
        self.reforming = reforming.clone();
        Some(vec![Event::ReformingSet(reforming)])
    }

    pub(super) fn change_tokens(&mut self, change: TokenChange) -> Option<Vec<Event>> {
        match change {
            TokenChange::Add { id, token } => {
                if self.tokens.len() >= MOST_TOKENS || self.tokens.contains_key(&id) {
                    return None;
                }
                let expires = token.expires;
                self.tokens.insert(id.clone(), token);
                Some(vec![Event::TokenAdded { id, expires }])
            }
            TokenChange::Revoke { id } => {
                self.tokens.remove(&id)?;
                Some(vec![Event::TokenRevoked { id }])
            }
        }
    }

    /// The record of this incarnation, unless it was evicted, refused or replaced.
    pub(crate) fn live_incarnation(
        &mut self,
        name: &NodeId,
        incarnation: Incarnation,
    ) -> Option<&mut Node> {
        self.nodes.get_mut(name).filter(|node| node.incarnation == incarnation && node.is_live())
    }
}
