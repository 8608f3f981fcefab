//! What the leader decides, as a pure function of the replicated state and of
//! what it has heard. Level-triggered: the same inputs give the same commands
//! until the state reflects them, so a new leader needs no memory of the old.
//!
//! [`next_decision`] asks in this order, each question with the answers so far taken as
//! facts: who is gone and who has come (`membership`), who does not fit
//! (`agreement`), who cannot write (`writers`), may the group be formed again (`reforming`), whose fault is
//! a worker's error (`worker_errors`), is the job over (`ending`), does a new
//! generation have to begin (`cause`) and with which ranks (`planning`, with the
//! best `mesh` of those that no `exclusion` keeps out), where does a begun one
//! go on from (`sealing`), is a checkpoint
//! complete or superfluous (`checkpoints`).
//!
//! The files form a stack. Each uses only those that come after it in this table:
//!
//! | Layer | Files |
//! |---|---|
//! | The plan | `planning`, `cause`, `next_mesh` |
//! | The other questions | `adoption`, `agreement`, `health`, `hosts`, `membership`, `reforming`, `ending`, `sealing`, `standbys` |
//! | Where the state goes | `evacuation`, `handover`, `idle`, `savers`, `absence` |
//! | Who may train | `exclusion`, `memory`, `writers`, `pool`, `mesh`, `worker_errors`, `broken_links` |
//! | What a mesh costs | `growth`, `step_time`, `layout` |
//! | Who holds what | `cover`, `donors`, `uploads`, `holdings`, `checkpoints` |
//! | What is known | `progress`, `ranks`, `view`, `pricing` |
//!
//! To follow the loss of a node, read `membership::deaths`, which evicts it, and `planning::decide`.
//! That asks `next_mesh` for the ranks, and `cause` whether to plan them now. `sealing::decide` then
//! chooses the step from their answers. `ranks` explains the words, such as *leaver* and *heir*.
//!
//! Absent on purpose: memory. A decision that needs to know how long something
//! has been so finds that in [`View`], which the leader's shell keeps up.

use std::time::Duration;

use job_types::{Era, Generation, Step};

use crate::{
    report::ShardSaved,
    state::JobState,
    vocabulary::{Command, Decision},
};

pub(crate) mod absence;
mod adoption;
mod agreement;
mod broken_links;
mod cause;
mod checkpoints;
mod cover;
mod donors;
mod ending;
mod evacuation;
mod exclusion;
mod growth;
mod handover;
mod health;
mod holdings;
mod hosts;
mod idle;
mod layout;
mod membership;
mod memory;
mod mesh;
mod next_mesh;
mod planning;
mod pool;
pub(crate) mod pricing;
mod progress;
mod ranks;
mod reforming;
mod savers;
mod sealing;
pub(crate) mod standbys;
mod step_time;
#[cfg(test)]
mod tests;
pub(crate) mod uploads;
pub(crate) mod view;
mod worker_errors;
mod writers;

pub(crate) use checkpoints::unloadable;
pub(crate) use holdings::is_complete;
pub(crate) use progress::is_training;
pub use view::View;

/// Durations that decisions depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Silence after which a node is evicted.
    pub suspect: Duration,
    /// Longest validity of a lease (LS-1).
    pub lease: Duration,
    /// How long a member may take to stop and seal.
    pub seal: Duration,
    /// How long the step in progress may take, when a plan waits for it.
    pub step: Duration,
    /// A broken connection between two workers that both look alive ends their
    /// generation after this long.
    pub accusation: Duration,
    /// Growth waits for this long a quiet when nobody is starting (GR).
    pub settle: Duration,
    /// Growth waits at most this long for nodes that are starting.
    pub settle_max: Duration,
}

/// A thing for the leader's shell to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Merge the shards' indexes into the checkpoint's own and then propose
    /// `CommitCheckpoint`.
    Assemble {
        /// Era of the save.
        era: Era,
        /// Generation of the save.
        generation: Generation,
        /// The step.
        step: Step,
        /// All ranks' shards, in rank order.
        shards: Vec<ShardSaved>,
    },
    /// Remove what was written of a save that can never be complete (LG-2).
    Discard {
        /// Era of the save.
        era: Era,
        /// Generation of the save.
        generation: Generation,
        /// The step.
        step: Step,
    },
    /// Read a checkpoint through and record what was found in
    /// [`View::verified`].
    Verify(Step),
}

/// Decides. `entropy` becomes the key of a planned generation.
pub(crate) fn next_decision(
    state: &JobState,
    view: &View,
    limits: &Limits,
    entropy: [u8; 32],
) -> Decision {
    let mut decision = Decision::default();
    if !state.is_going() && !state.can_start() {
        return decision;
    }
    if let Some(failure) = ending::job_failure(state, view) {
        return vec![failure].into();
    }
    if let Some(commands) = adoption::decide(state, view) {
        return commands.into();
    }
    let mut next = state.clone();
    decision.add(&mut next, health::quarantine(state, view).into());
    hosts::decide(&mut decision, &mut next, view);
    decision.add(&mut next, membership::deaths(state, view, limits).into());
    decision.add(&mut next, membership::returns(state, view, limits).into());
    let arrivals = membership::arrivals(&next, view);
    decision.add(&mut next, arrivals.into());
    let wishes = membership::wishes(&next, view);
    decision.add(&mut next, wishes.into());
    let held_back = membership::held_back(&next, view);
    decision.add(&mut next, held_back.into());
    decision.effects.extend(checkpoints::discards(&next, view));
    let strangers = agreement::decide(&next, view);
    decision.add(&mut next, strangers.into());
    let non_writers = writers::decide(&next, view, limits);
    decision.add(&mut next, non_writers.into());
    let reforming = reforming::decide(&next, view);
    decision.add(&mut next, reforming.into());
    if idle::is_gathering(&next, view, limits) {
        decision.waiting = Some("waiting for the other survivors to join the new group".into());
        return decision;
    }
    let stop = membership::nobody_stays(&next, view);
    decision.add(&mut next, stop.into());
    let crashes = worker_errors::record_crashes(&next, view);
    decision.add(&mut next, crashes.into());
    let errors = worker_errors::decide(&next, view, limits);
    decision.add(&mut next, errors);
    let ends = ending::decide(&next, view, limits);
    decision.add(&mut next, ends.into());
    if next.is_going() && !worker_errors::awaits_other_ranks(&next, view, limits) {
        let resumed = sealing::resumed(&next, view);
        decision.add(&mut next, resumed.into());
        let planned = planning::decide(&next, view, limits, entropy);
        decision.add(&mut next, planned);
        if next.generation() == state.generation() {
            let sealed = sealing::decide(&next, view, limits);
            decision.add(&mut next, sealed);
        }
        let kept = checkpoints::decide(&next, view);
        decision.add(&mut next, kept);
        decision.waiting = decision.waiting.or_else(|| next.churn_warning(view.clock));
    }
    decision
}

impl Decision {
    fn propose(&mut self, command: Command) {
        self.commands.push(command);
    }

    /// Takes over a partial decision; commands that do not fit the state as it
    /// will be after the earlier ones are dropped.
    fn add(&mut self, next: &mut JobState, other: Self) {
        for command in other.commands {
            if next.execute(command.clone()).is_some() {
                self.commands.push(command);
            }
        }
        self.effects.extend(other.effects);
        self.waiting = self.waiting.take().or(other.waiting);
    }
}

impl From<Vec<Command>> for Decision {
    fn from(commands: Vec<Command>) -> Self {
        Self { commands, ..Self::default() }
    }
}
