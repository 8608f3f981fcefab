//! How a job ends: finished, stopped with a checkpoint, or failed.

use job_types::Step;

use crate::{
    failure::FailureKind,
    planner::{
        Limits, absence, checkpoints, handover,
        pool::can_save,
        progress::last_step,
        uploads::{self, Save},
        view::View,
        worker_errors,
    },
    state::{JobState, Phase, suspicion::Excused},
    vocabulary::Command,
};

pub(super) fn decide(state: &JobState, view: &View, limits: &Limits) -> Vec<Command> {
    let at = view.clock;
    // GRAY-1: suspicions count only once they have kept the job from training for a long time.
    let patience = limits.step.saturating_mul(absence::MAX_WAIT).as_micros();
    let is_recent = |of: &Excused| u128::from(at.0.saturating_sub(of.since.0)) < patience;
    let excused = state.excused.filter(is_recent).map_or(0, |of| of.count);
    let excused = excused.saturating_add(worker_errors::of_one_node(state, view));
    // The limit ends a job that itself brings machines down.
    let lost_machines = state.incidents.churn.failures.min(state.spec.max_preemptions);
    let excused = excused.saturating_add(lost_machines);
    // Another node's failure lowers that number. The plan that follows it has the cause to print.
    let has_cause =
        state.most_failing_node().is_none() || state.plan.as_ref().is_none_or(|plan| plan.failure);
    if has_cause && state.failures_in_a_row.saturating_sub(excused) > state.spec.max_failures {
        let last = state.plan.as_ref().map_or("", |plan| &plan.reason);
        let why = format!(
            "{} failures in a row without a committed step between them (elastic.max_failures = \
             {}), the last one: {last}",
            state.failures_in_a_row, state.spec.max_failures
        );
        return vec![Command::Fail { why, final_: true, at, kind: FailureKind::Other }];
    }
    let save = uploads::planned_save(state, view);
    // STOP-1: the state is saved first.
    if state.preemptions_in_a_row > state.spec.max_preemptions
        && state.phase != Phase::Stopping
        && !handover::needs_save(state, view, &[])
    {
        let why = format!(
            "{} nodes left without a committed step between them (elastic.max_preemptions = {})",
            state.preemptions_in_a_row, state.spec.max_preemptions
        );
        return vec![Command::Fail { why, final_: true, at, kind: FailureKind::Other }];
    }
    if let Some(why) = last_save_failed(state, view) {
        return vec![Command::Fail { why, final_: false, at, kind: FailureKind::Other }];
    }
    let Some(plan) = state.plan.as_ref() else {
        return match state.phase {
            Phase::Stopping => vec![Command::Stopped { at }],
            _ => Vec::new(),
        };
    };
    if state.phase == Phase::Stopping {
        let saved = save == Some(Save::Done);
        // CKPT-4: the ranks then save the step again.
        let step = state.saved_step();
        if saved
            && state.checkpoints.contains_key(&step)
            && let Some(Err(why)) = view.verified.get(&step)
        {
            return vec![Command::Distrust { step, why: why.clone() }];
        }
        let is_lost = || !can_save(state, view) && absence::awaited(state, view, limits).is_empty();
        if saved || (plan.members.is_empty() && is_lost()) {
            return vec![Command::Stopped { at }];
        }
    }
    finished(state, view).into_iter().collect()
}

/// DIV-1: divergence is the job's failure, not that of the node that reports it. So is a
/// failure of the user's script.
pub(super) fn job_failure(state: &JobState, view: &View) -> Option<Command> {
    let mut errors =
        view.live(state).filter_map(|(_, _, heard)| heard).flat_map(|heard| heard.fatal_errors());
    let (_, kind, why) = errors.find(|(_, kind, _)| state.is_going() && kind.fails_job())?;
    Some(Command::Fail { why: why.into(), final_: true, at: view.clock, kind })
}

/// ST-4: every rank applied the last step, the last checkpoint is committed,
/// and somebody has the final figures.
fn finished(state: &JobState, view: &View) -> Option<Command> {
    let plan = state.plan.as_ref().filter(|plan| !plan.members.is_empty())?;
    let seal = state.seal.as_ref()?;
    let last = last_step(state, view);
    let mut report = None;
    for member in &plan.members {
        let worker = view.worker(state, &member.worker)?;
        let done = worker.finished.as_ref()?;
        // What was finished before a restore of an earlier step does not count.
        let here = worker.progress.is_some_and(|progress| {
            progress.generation == plan.generation && progress.step == last
        });
        if done.step != last || !(here || seal.restore.step() == last) {
            return None;
        }
        if !done.weights_sha256.is_empty() {
            report = Some(done.clone());
        }
    }
    let is_damaged = matches!(view.verified.get(&last), Some(Err(_)));
    let saved = !state.spec.checkpoints || (state.checkpoints.contains_key(&last) && !is_damaged);
    report.filter(|_| saved).map(|report| Command::Finish { report, at: view.clock })
}

/// Ranks report that the last save failed only after `elastic.storage_timeout_s` (STORE-1).
/// Earlier checkpoints stay, and the same command goes on from them.
fn last_save_failed(state: &JobState, view: &View) -> Option<String> {
    let (step, why) = match uploads::planned_save(state, view) {
        Some(Save::Failed(step, why)) if state.phase == Phase::Stopping => (step, why),
        _ => {
            let step = last_step(state, view);
            (step, lost_save(state, view, step)?)
        }
    };
    Some(format!("the last checkpoint, of step {step}, was not saved: {why}"))
}

/// The reason for a new generation, if the save that preceded an early stop has failed (STORE-1).
/// That generation stops first, so all its ranks save the same state, with retries.
pub(super) fn early_stop_unsaved(state: &JobState, view: &View) -> Option<String> {
    let (_, step) = view.stops_after_save.filter(|(of, _)| *of == state.generation())?;
    Some(format!("step {step} was not saved: {}", lost_save(state, view, step)?))
}

/// Why the newest generation's save of its last step will never be committed.
fn lost_save<'a>(state: &JobState, view: &'a View, step: Step) -> Option<&'a str> {
    // A generation that has ended gave up early, and the next one saves again.
    let mut failures = checkpoints::failed(view).into_iter();
    let unwritten =
        failures.find(|failed| (failed.step, failed.generation) == (step, state.generation()));
    // The leader could not know that it was assembling the last one.
    let unassembled = view.verified.get(&step).filter(|_| step < state.spec.total_steps);
    let why = unwritten.map(|failed| &failed.why).or_else(|| unassembled?.as_ref().err())?;
    let is_lost = !state.checkpoints.contains_key(&step) && view.accused_since.is_none();
    is_lost.then_some(why)
}
