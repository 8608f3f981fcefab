//! When a checkpoint is complete, when it never will be (LG-2), and when one may go.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{NodeId, Step};

use crate::{
    planner::{Effect, progress, view::View},
    report::{SaveFailed, ShardSaved},
    state::JobState,
    vocabulary::{Command, Decision, SaveKey},
};

pub(super) fn decide(state: &JobState, view: &View) -> Decision {
    let mut decision = Decision::default();
    for ((step, era, generation), shards) in saved(view) {
        let complete = shards.values().next().is_some_and(|any| any.ranks as usize == shards.len());
        if complete
            && state.is_official(era, generation, step)
            && !state.checkpoints.contains_key(&step)
            && state.checkpoints.keys().next_back().is_none_or(|newest| *newest < step)
        {
            let shards = shards.into_values().cloned().collect();
            decision.effects.push(Effect::Assemble { era, generation, step, shards });
        }
    }
    if let Some((step, ..)) = unloadable(state, view) {
        match view.verified.get(&step) {
            _ if !state.checkpoints.contains_key(&step) => {}
            None => decision.effects.push(Effect::Verify(step)),
            Some(Err(why)) => decision.propose(Command::Distrust { step, why: why.clone() }),
            Some(Ok(())) => {}
        }
    }
    // LOAD-1: retention would read the checkpoint that the ranks are about to load.
    if progress::is_loading(state, view) {
        return decision;
    }
    retire(state, view, &mut decision);
    if decision.commands.is_empty() {
        rotate(state, view, &mut decision);
    }
    decision
}

/// The step of the sealed checkpoint, if a rank has found it damaged, with the node and its error.
pub(crate) fn unloadable<'a>(
    state: &'a JobState,
    view: &'a View,
) -> Option<(Step, &'a NodeId, &'a str)> {
    let (plan, seal) = state.plan.as_ref().zip(state.seal.as_ref())?;
    plan.members.iter().find_map(|member| {
        let (generation, why) = view.worker(state, &member.worker)?.unloadable.as_ref()?;
        let found = (seal.restore.step(), &member.worker.node, why.as_str());
        (*generation == plan.generation).then_some(found)
    })
}

/// CKPT-3: a recovery checkpoint goes once there are two newer checkpoints of any kind. If no
/// older one remains, one of those is verified first (CKPT-1).
fn rotate(state: &JobState, view: &View, decision: &mut Decision) {
    let steps = state.checkpoints.keys().copied();
    let Some(second) = steps.clone().nth_back(1) else { return };
    let older = steps.clone().take_while(|step| *step < second);
    let old: Vec<Step> = older.filter(|step| state.is_recovery_checkpoint(*step)).collect();
    if old.is_empty() || !is_healthy(state, view, second) {
        return;
    }
    let retire = |step: &Step| Command::Retire { step: *step };
    if old.first() != state.checkpoints.keys().next() {
        return decision.commands.extend(old.iter().map(retire));
    }
    // Verifying may take longer than the interval between saves.
    let mut newer = steps.rev().take_while(|step| old.first() < Some(step));
    match newer.find_map(|step| Some((step, view.verified.get(&step)?))) {
        Some((step, Err(why))) => decision.propose(Command::Distrust { step, why: why.clone() }),
        Some((good, Ok(()))) => {
            decision.commands.extend(old.iter().filter(|step| **step < good).map(retire))
        }
        None => {
            let is_verifying =
                view.verifying.iter().any(|step| state.checkpoints.contains_key(step))
                    || decision.effects.iter().any(|effect| matches!(effect, Effect::Verify(_)));
            decision.effects.extend((!is_verifying).then_some(Effect::Verify(second)));
        }
    }
}

/// A checkpoint displaces old ones once it, or a newer one, is verified (CKPT-1). Verifying may take
/// longer than the interval between saves, so one runs at a time and skips to the newest.
fn retire(state: &JobState, view: &View, decision: &mut Decision) {
    let (keep, steps) = (state.spec.keep_latest_k as usize, state.checkpoints.keys().copied());
    // These neither count nor go (DIV-2).
    let mut held = state.permanent(view.settings.checkpoint.permanent_interval.unwrap_or(0));
    held.extend(state.checkpoint_before_rise());
    let steps = steps.filter(|step| !held.contains(step));
    let all = steps.clone().filter(|step| !view.retained.contains(step));
    let steps = steps.filter(|step| !state.is_recovery_checkpoint(*step));
    let displacing: Vec<_> = steps.clone().skip(keep).enumerate().collect();
    let Some(&(_, newest)) = displacing.last().filter(|_| keep > 0) else { return };
    if !view.verified.contains_key(&newest)
        && !view.verifying.iter().any(|step| state.checkpoints.contains_key(step))
    {
        decision.effects.push(Effect::Verify(newest));
    }
    for (displaced, step) in displacing.into_iter().rev() {
        match view.verified.get(&step) {
            None => {}
            Some(Err(why)) => {
                return decision.propose(Command::Distrust { step, why: why.clone() });
            }
            Some(Ok(())) => {
                let oldest_kept = steps.clone().nth(displaced + 1);
                if oldest_kept.is_some_and(|step| is_healthy(state, view, step)) {
                    let through = steps.clone().nth(displaced);
                    let oldest = all.take_while(|step| Some(*step) <= through);
                    return decision.commands.extend(oldest.map(|step| Command::Retire { step }));
                }
            }
        }
    }
}

/// DIV-1: only a finite step after a checkpoint shows that training can continue from it.
fn is_healthy(state: &JobState, view: &View, checkpoint: Step) -> bool {
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let mut latest = members.filter_map(|member| view.worker(state, &member.worker)?.progress);
    latest.any(|latest| {
        latest.step > checkpoint && latest.loss.is_finite() && latest.grad_norm.is_finite()
    })
}

/// What every rank has written, by save.
fn saved(view: &View) -> BTreeMap<SaveKey, BTreeMap<u32, &ShardSaved>> {
    let mut saves: BTreeMap<SaveKey, BTreeMap<u32, &ShardSaved>> = BTreeMap::new();
    for heard in view.heard.values() {
        for saved in heard.workers().iter().flat_map(|worker| &worker.saved) {
            let save = (saved.step, saved.era, saved.generation);
            saves.entry(save).or_default().insert(saved.rank, saved);
        }
    }
    saves
}

/// Saves that will never be complete: one rank's write has failed, and all others
/// have ended. Before, somebody may still be writing.
pub(super) fn failed(view: &View) -> Vec<&SaveFailed> {
    let saved = saved(view);
    let mut failures: BTreeMap<SaveKey, BTreeMap<u32, &SaveFailed>> = BTreeMap::new();
    for heard in view.heard.values() {
        for failed in heard.workers().iter().filter_map(|worker| worker.save_failed.as_ref()) {
            let save = (failed.step, failed.era, failed.generation);
            failures.entry(save).or_default().insert(failed.rank, failed);
        }
    }
    let over = failures.into_iter().filter_map(|(save, ranks)| {
        let first = *ranks.values().next()?;
        let mut ended: BTreeSet<&u32> = ranks.keys().collect();
        ended.extend(saved.get(&save).into_iter().flat_map(BTreeMap::keys));
        for (_, upload) in view.heartbeats().flat_map(|(_, beat)| &beat.uploads) {
            ended.extend((upload.save == save && !upload.is_running).then_some(&upload.rank));
        }
        (ended.len() == first.ranks as usize).then_some(first)
    });
    over.collect()
}

/// What they leave behind goes, unless the step was saved by another generation.
pub(super) fn discards(state: &JobState, view: &View) -> Vec<Effect> {
    let lost = failed(view).into_iter().filter(|failed| {
        state
            .checkpoints
            .get(&failed.step)
            .is_none_or(|record| (record.era, record.generation) != (failed.era, failed.generation))
    });
    lost.map(|failed| Effect::Discard {
        era: failed.era,
        generation: failed.generation,
        step: failed.step,
    })
    .collect()
}
