//! How a job ends: finished, stopped with a checkpoint, or failed.

use crate::{
    command::Command,
    ext::AnyCommand,
    failure::FailureKind,
    planner::{
        Observed, View, checkpoints,
        handover::{self, Save},
        mesh::can_save,
    },
    report::SaveFailed,
    state::{JobState, Phase},
};

pub(super) fn decide(state: &JobState, view: &Observed) -> Vec<AnyCommand> {
    let at = view.clock;
    if state.failures_in_a_row > state.spec.max_failures {
        let last = state.plan.as_ref().map_or("", |plan| &plan.reason);
        let why = format!(
            "{} failures in a row without a committed step between them (elastic.max_failures = \
             {}), the last one: {last}",
            state.failures_in_a_row, state.spec.max_failures
        );
        return vec![Command::Fail { why, final_: true, at }.with_kind(FailureKind::Other)];
    }
    let save = handover::save(state, view);
    // STOP-1: the state is saved first.
    if state.preemptions_in_a_row > state.spec.max_preemptions
        && state.phase != Phase::Stopping
        && !handover::must_save(state, view, &[])
    {
        let why = format!(
            "{} nodes left without a committed step between them (elastic.max_preemptions = {})",
            state.preemptions_in_a_row, state.spec.max_preemptions
        );
        return vec![Command::Fail { why, final_: true, at }.with_kind(FailureKind::Other)];
    }
    if let Some((kind, why)) = fatal(state, view) {
        return vec![Command::Fail { why, final_: true, at }.with_kind(kind)];
    }
    if let Some(why) = last_save_failed(state, view) {
        return vec![Command::Fail { why, final_: false, at }.with_kind(FailureKind::Other)];
    }
    let Some(plan) = state.plan.as_ref() else {
        return match state.phase {
            Phase::Stopping => vec![Command::Stopped { at }.into()],
            _ => Vec::new(),
        };
    };
    if state.phase == Phase::Stopping {
        let saved = save == Some(Save::Done);
        if saved || (plan.members.is_empty() && !can_save(state, view)) {
            return vec![Command::Stopped { at }.into()];
        }
    }
    finished(state, view).into_iter().map(Into::into).collect()
}

/// DIV-1: divergence is the job's failure, not that of the node that reports it. So is a
/// failure of the user's script.
pub(super) fn job_failure(state: &JobState, view: &Observed) -> Option<AnyCommand> {
    let heard = view.live(state).filter_map(|(name, _, heard)| Some((name, heard?)));
    let mut errors = heard.flat_map(|(name, heard)| {
        heard.report.workers.iter().filter_map(move |worker| view.fatal_error(name, worker))
    });
    let (kind, why) = errors.find(|(kind, _)| state.is_going() && kind.fails_job())?;
    Some(Command::Fail { why: why.into(), final_: true, at: view.clock }.with_kind(kind))
}

/// ST-4: every rank applied the last step, the last checkpoint is committed,
/// and somebody has the final figures.
fn finished(state: &JobState, view: &View) -> Option<Command> {
    let plan = state.plan.as_ref().filter(|plan| !plan.members.is_empty())?;
    let seal = state.seal.as_ref()?;
    let last = state.spec.total_steps;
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
    let saved = !state.spec.checkpoints || state.checkpoints.contains_key(&last);
    report.filter(|_| saved).map(|report| Command::Finish { report, at: view.clock })
}

/// A job whose last checkpoint cannot be written has nothing to show: earlier
/// ones stay, and the same command goes on from them.
fn last_save_failed(state: &JobState, view: &View) -> Option<String> {
    let (step, why) = match handover::save(state, view) {
        Some(Save::Failed(step, why)) if state.phase == Phase::Stopping => (step, why),
        _ => {
            checkpoints::failed(view).into_iter().find_map(|SaveFailed { step, why, .. }| {
                let lost = *step == state.spec.total_steps && !state.checkpoints.contains_key(step);
                lost.then_some((*step, why.as_str()))
            })?
        }
    };
    Some(format!("the last checkpoint, of step {step}, was not saved: {why}"))
}

/// Before anything was ever trained, a worker that cannot run means that the
/// job cannot: the configuration or the data are wrong.
fn fatal(state: &JobState, view: &Observed) -> Option<(FailureKind, String)> {
    if state.has_trained() {
        return None;
    }
    view.heard.iter().find_map(|(node, heard)| {
        let (kind, why) =
            heard.report.workers.iter().find_map(|worker| view.fatal_error(node, worker))?;
        Some((kind, format!("worker on node {node}: {why}")))
    })
}
