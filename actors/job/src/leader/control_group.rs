//! Makes the voters and learners of the Raft group follow the job's live nodes (CG).

use std::collections::BTreeSet;

use job_types::NodeId;

use super::Leader;
use crate::{
    state::{JobState, Node, Standing},
    voters,
};

/// The members of the control group, as its leader knows them.
#[derive(Clone, Copy, Debug)]
pub struct Members<'a> {
    /// The Raft IDs of the members with a vote.
    pub voters: &'a [u64],
    /// The Raft IDs of the members without a vote.
    pub learners: &'a [u64],
    /// The leader's Raft ID.
    pub leader: u64,
}

impl Leader {
    /// The next change that brings Raft's members in line with the job's, unless one is under way.
    pub fn change(
        &mut self,
        state: &JobState,
        members: Members<'_>,
    ) -> Option<(voters::Change, voters::Reason)> {
        self.view.voters = Some(members.voters.iter().copied().collect());
        if self.changing {
            return None;
        }
        let alive: BTreeSet<u64> = state.live_nodes().map(|(_, n)| n.store.raft_id()).collect();
        let all = members.voters.iter().chain(members.learners).copied();
        let gone: Vec<u64> = all.filter(|id| !alive.contains(id)).collect();
        let (live, leaving) = self.candidates(state, members.voters);
        let view = voters::View {
            voters: members.voters,
            learners: members.learners,
            live: &live,
            leaving: &leaving,
            gone: &gone,
            leader: members.leader,
        };
        let change = voters::next_change(&view).or_else(|| voters::rebalance(&view))?;
        self.changing = true;
        Some(change)
    }

    /// Reports that the membership change has succeeded or failed.
    pub fn change_ended(&mut self) {
        self.changing = false;
    }

    /// The Raft members that may vote, and those that are to give their vote up. A leader completes
    /// the checkpoints, so a node that leaves is still better than one that cannot write (STORE-2).
    fn candidates(&self, state: &JobState, voters: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let keeps_leavers = !state.non_writers().is_empty() && state.all_writers_leave();
        // Recovery from quorum loss is safe only while every voter has the job's folder.
        let needs_folder = state.spec.checkpoints && state.reforming.automatic;
        let may_vote = |name: &NodeId, node: &Node| {
            let is_voter = voters.contains(&node.store.raft_id());
            if needs_folder && !is_voter && self.view.is_unproven_writer(name) {
                return false;
            }
            state.is_writer(name) && (node.standing == Standing::Active || keeps_leavers)
        };
        let others = self.answering(state, voters, |name, node| !may_vote(name, node));
        (self.answering(state, voters, may_vote), others)
    }

    /// The Raft IDs of the `chosen` nodes that send heartbeats, best suited to vote first. Failure
    /// domains take turns. Within one, current voters come first, then the leader, then by name.
    fn answering(
        &self,
        state: &JobState,
        voters: &[u64],
        chosen: impl Fn(&NodeId, &Node) -> bool,
    ) -> Vec<u64> {
        let mut live: Vec<(bool, &NodeId, u64)> = state
            .live_nodes()
            .filter(|(name, node)| chosen(name, node))
            .filter(|(name, node)| {
                self.view.heard.get(*name).is_some_and(|heard| heard.is_from(node))
            })
            .map(|(name, node)| (*name != self.view.me, name, node.store.raft_id()))
            .collect();
        live.sort();
        let domain = |name| self.view.heartbeat(name)?.domain.as_deref();
        voters::spread(voters, live.into_iter().map(|(_, name, id)| (id, domain(name))).collect())
    }
}
