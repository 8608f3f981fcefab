//! Tracks the checkpoints that the leader's agent assembles, verifies and discards for the planner.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Generation, NodeId, Step};

use super::{Leader, heartbeats::index_key};
use crate::{
    planner::{Effect, uploads},
    report::ShardSaved,
    state::JobState,
    vocabulary::SaveKey,
};

impl Leader {
    /// Drops the effects that the agent has already been given: the planner keeps repeating them.
    pub(super) fn retain_new(&mut self, effects: &mut Vec<Effect>) {
        // Only saves that are still reported as failed need to be remembered.
        let discarded_before = std::mem::take(&mut self.discarded);
        effects.retain(|effect| match effect {
            Effect::Assemble { step, era, generation, .. } => {
                self.assembled.insert((*step, *era, *generation))
            }
            Effect::Verify(step) => self.view.verifying.insert(*step),
            Effect::Discard { era, generation, step } => {
                let save = (*step, *era, *generation);
                self.discarded.insert(save) && !discarded_before.contains(&save)
            }
        });
    }

    /// Gives the shards of an [`Effect::Assemble`] the indexes of their files, from heartbeats.
    pub fn attach_indexes(&self, shards: &mut [ShardSaved]) {
        let indexes: BTreeMap<_, _> =
            self.view.heard.values().flat_map(|heard| &heard.indexes).collect();
        for shard in shards {
            shard.index = indexes.get(&index_key(shard)).copied().cloned().unwrap_or_default();
        }
    }

    /// Reports that an [`Effect::Assemble`] has failed. It is repeated if it is still needed.
    pub fn reassemble(&mut self, step: Step, generation: Generation) {
        self.assembled.retain(|&(saved, _, saved_in)| (saved, saved_in) != (step, generation));
    }

    /// The folder lacks shards of this save. If the job waits for it, a new generation repeats it.
    pub fn repeat_save(&mut self, generation: Generation, step: Step) {
        self.view.incomplete_save = Some((generation, step));
    }

    /// The nodes that write a save that can no longer commit, each with that save (SAVE-1).
    #[must_use]
    pub fn doomed_uploads(&self, state: &JobState) -> BTreeSet<(&NodeId, SaveKey)> {
        uploads::doomed(state, &self.view)
    }

    /// Ends an [`Effect::Verify`] before a seal without a read, because the ranks check what they load,
    /// unless they have found damage in this checkpoint (LOAD-1). Returns whether it has.
    pub fn leave_to_ranks(&mut self, state: &JobState, step: Step) -> bool {
        let ranks_check = !state.is_sealed() && self.view.unloadable != Some(step);
        if ranks_check {
            self.unread(step);
            self.view.loadable = Some(step);
        }
        ranks_check
    }

    /// Sets the checkpoints that retention must keep for `checkpoint.command` and `keep_best`.
    pub fn retain_checkpoints(&mut self, steps: BTreeSet<Step>) {
        self.view.retained = steps;
    }

    /// Records the result of an [`Effect::Verify`].
    pub fn verified(&mut self, step: Step, found: Result<(), String>) {
        self.view.verifying.remove(&step);
        self.view.verified.insert(step, found);
    }

    /// Reports that an [`Effect::Verify`] could not read the checkpoint, so that it is repeated.
    pub fn unread(&mut self, step: Step) {
        self.view.verifying.remove(&step);
    }

    /// Why a checkpoint must not be used even if its files are intact (SDC-1).
    #[must_use]
    pub fn taint(&self, state: &JobState, step: Step) -> Option<String> {
        let found = self.view.corruption(state)?;
        (step > found.trusted).then(|| found.to_string())
    }

    /// The steps of the checkpoints that passed verification.
    pub fn intact_checkpoints(&self) -> impl Iterator<Item = Step> {
        self.view.verified.iter().filter(|(_, found)| found.is_ok()).map(|(step, _)| *step)
    }
}
