//! What the first state of an era takes from the last one of the era before.

use super::suspicion::Excused;
use crate::{
    Generation, Incarnation,
    era::{empty_plan, former},
    failure::FailureKind,
    reforming::LOST_QUORUM,
    unstable::{JobState, Node},
};

impl JobState {
    /// Continues the official history of `old` in this, the first state of the next era, so that
    /// state in the survivors' memory can be restored (HEAL-1).
    ///
    /// `old` is one node's view, and may lack the last seals. If the ledger has a checkpoint
    /// that came after that view, memory may not descend from the checkpoints, and is not used.
    pub fn inherit_history(&mut self, old: &Self) {
        // SDC-1: a quarantine outlasts the era.
        for (name, node) in old.nodes.iter().filter(|(name, _)| old.is_quarantined(name)) {
            let incarnation = Incarnation(0);
            let removal = Some((incarnation, FailureKind::Quarantined));
            self.nodes.insert(
                name.clone(),
                Node { incarnation, removal, preempted: None, ..node.clone() },
            );
        }
        self.origin.clone_from(&old.origin);
        self.layout_changes.clone_from(&old.layout_changes);
        self.rise = old.rise;
        self.excused = old.excused.map(|excused| Excused { generation: Generation(0), ..excused });
        self.continue_history(old.history(), LOST_QUORUM, old.incidents.until());
        let Some(last) = old.chain.last().map(|link| (link.era, link.generation)) else { return };
        let is_behind = self.checkpoints.values().any(|saved| (saved.era, saved.generation) > last);
        if is_behind {
            return;
        }
        self.chain.clone_from(&old.chain);
        self.sealed_to_save = old.sealed_to_save;
        let survivors =
            old.sealed_members.iter().filter(|worker| old.is_going() && old.may_be_alive(worker));
        self.sealed_members = survivors.map(former).collect();
        let left_out =
            old.left_out.iter().filter(|worker| old.is_going() && old.may_be_alive(worker));
        self.left_out = left_out.map(former).collect();
        if self.holders().next().is_some() {
            self.plan = Some(empty_plan(self.era, self.founded));
        }
    }
}
