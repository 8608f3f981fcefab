//! Where a generation goes on from (GN-3, GN-4, HEAL-1).

use std::collections::BTreeSet;

use job_types::Step;

use crate::{
    deadlines::PlannerDeadline,
    failure::FailureKind,
    plan::{Member, Plan, Purpose, Restore, Seal, Stop, WorkerRef},
    planner::{
        Effect, Limits, absence,
        donors::{donors, lose_no_step, newest_live},
        holdings,
        view::View,
    },
    report::{ResumeTiming, Sealed, WorkerReport, WorkerState},
    state::JobState,
    vocabulary::{Command, Decision},
};

pub(super) fn decide(state: &JobState, view: &View, limits: &Limits) -> Decision {
    let mut decision = Decision::default();
    let Some(plan) = state.plan.as_ref().filter(|plan| !plan.members.is_empty()) else {
        return decision;
    };
    if state.is_sealed() {
        return decision;
    }
    let mut answers = Vec::with_capacity(plan.members.len());
    for member in &plan.members {
        match holdings::of(state, view, &member.worker).answer_to(plan.generation) {
            Some(answer) => answers.push(answer),
            None => decision.commands.extend(evict_if_overdue(view, limits, plan, member)),
        }
    }
    if answers.len() < plan.members.len() {
        if decision.commands.is_empty() {
            decision.waiting = Some(format!(
                "waiting for {} of {} ranks to stop",
                plan.members.len() - answers.len(),
                plan.members.len()
            ));
        }
        return decision;
    }
    if view.corruption(state).is_none()
        && lose_no_step(state, view, &plan.members) == Some(false)
        && let Some(line) = absence::forbids_rollback(state, view, limits)
    {
        decision.waiting = Some(line);
        return decision;
    }
    let Some(proof) = proof_of_end(state, view, limits, plan) else {
        decision.waiting =
            Some("waiting for the leases of the previous generation to expire".into());
        return decision;
    };
    match restore(state, view, plan, &answers) {
        Choice::Restore(restore, why) => decision.propose(Command::Seal(Seal {
            generation: plan.generation,
            restore,
            reason: format!("{why}; {proof}"),
            at: view.clock,
        })),
        Choice::Verify(step) => {
            decision.effects.push(Effect::Verify(step));
            decision.waiting = Some(format!("verifying the checkpoint of step {step}"));
        }
        Choice::Distrust(step, why) => decision.propose(Command::Distrust { step, why }),
    }
    decision
}

/// For a member that has not answered the plan.
fn evict_if_overdue(view: &View, limits: &Limits, plan: &Plan, member: &Member) -> Option<Command> {
    let timeout = match plan.stop {
        Stop::Now => limits.seal,
        Stop::AtStepBoundary => PlannerDeadline::SealAfterStep.of(limits),
    };
    let is_overdue = view.now.saturating_sub(view.planned_since) > timeout && !view.late;
    is_overdue.then(|| Command::Evict {
        node: member.worker.node.clone(),
        incarnation: member.worker.incarnation,
        cause: format!(
            "its worker did not seal generation {} within {} ms",
            plan.generation,
            timeout.as_millis()
        ),
        at: view.clock,
        kind: FailureKind::Silent,
    })
}

/// GN-4: a seal needs proof that the generation before is over. Each vote
/// depends on every rank (ST-2), so one rank that never votes again is enough.
fn proof_of_end(state: &JobState, view: &View, limits: &Limits, plan: &Plan) -> Option<String> {
    let Some(last) = state.chain.last() else {
        return Some("this is the first generation".into());
    };
    let before: BTreeSet<&WorkerRef> = state.sealed_members.iter().collect();
    if plan.members.iter().any(|member| before.contains(&member.worker)) {
        return Some(format!("a member of generation {} stopped", last.generation));
    }
    if let Some(member) = before.iter().find(|member| is_reaped(view, member)) {
        return Some(format!("node {} reaped its worker {}", member.node, member.worker));
    }
    // Live nodes renew their leases, also while they leave or stand by.
    let running = |member: &&WorkerRef| {
        view.worker(state, member).is_some_and(|worker| worker.state == WorkerState::Ready)
    };
    if !before.is_empty() && before.iter().all(running) {
        return before
            .iter()
            .any(|member| holdings::of(state, view, member).answer_to(plan.generation).is_some())
            .then(|| format!("a member of generation {} stopped", last.generation));
    }
    let mut since = view.leader_since.max(view.evicted_at);
    // After an adoption, this era may have a generation that the history no longer shows.
    let has_adopted = state.origin.as_ref().is_none_or(|origin| origin.members.is_empty());
    if last.era < state.era && has_adopted {
        since = since.max(view.planned_since);
    }
    (view.now.saturating_sub(since) > limits.lease)
        .then(|| format!("all leases of generation {} expired", last.generation))
}

/// Whether the agent itself says that its worker's process is gone: by name, or
/// by a younger worker instead. A report that names neither may be older than
/// the worker.
fn is_reaped(view: &View, member: &WorkerRef) -> bool {
    let heard = view.heard.get(&member.node);
    let Some(heard) = heard.filter(|heard| heard.heartbeat.incarnation == Some(member.incarnation))
    else {
        return false;
    };
    let workers = heard.workers();
    match workers.iter().find(|worker| worker.worker == member.worker) {
        Some(worker) => matches!(worker.state, WorkerState::Lost(_)),
        None => workers.iter().any(|worker| worker.worker > member.worker),
    }
}

enum Choice {
    Restore(Restore, String),
    Verify(Step),
    Distrust(Step, String),
}

/// GN-3: the newest step for which a complete set of shards exists, among
/// members' memory and committed checkpoints. Only state on the official
/// history donates (HEAL-1).
fn restore(state: &JobState, view: &View, plan: &Plan, answers: &[&Sealed]) -> Choice {
    // SDC-1: a rank may have missed the result of a failed check, and kept its state.
    let corruption = view.corruption(state);
    let donors = donors(state, view, &plan.members, answers);
    if let Some((restore, why)) = newest_live(state, &donors, answers.len())
        && corruption.is_none()
    {
        return Choice::Restore(restore, why);
    }
    let checkpoint = state.checkpoints.keys().next_back().copied();
    match checkpoint {
        Some(step) => {
            match view.verified.get(&step).or((view.loadable == Some(step)).then_some(&Ok(()))) {
                // The leader quarantines it instead of reading it.
                Some(Ok(())) if corruption.is_some_and(|found| step > found.trusted) => {
                    Choice::Verify(step)
                }
                Some(Ok(())) => Choice::Restore(
                    Restore::Checkpoint { step },
                    "the ranks' memory does not hold a complete newer state".into(),
                ),
                Some(Err(why)) => Choice::Distrust(step, why.clone()),
                None => Choice::Verify(step),
            }
        }
        None => Choice::Restore(
            Restore::Initial,
            match state.chain.is_empty() {
                true => "no step has been trained yet".into(),
                false => "neither memory nor a checkpoint holds a later state".into(),
            },
        ),
    }
}

/// The first step after a seal is committed once any rank applied it.
pub(super) fn resumed(state: &JobState, view: &View) -> Vec<Command> {
    let (Some(plan), true) = (&state.plan, state.is_sealed()) else {
        return Vec::new();
    };
    let reports = || plan.members.iter().filter_map(|member| view.worker(state, &member.worker));
    let step = reports()
        .filter_map(|report| report.progress)
        .filter(|progress| progress.generation == plan.generation)
        .map(|progress| progress.step)
        .max();
    let saved = plan.purpose == Purpose::SaveAndStop;
    let Some(step) = step.filter(|_| !saved) else {
        return Vec::new();
    };
    let timing = reports()
        .filter_map(|report: &WorkerReport| report.resumed)
        .filter(|timing| timing.generation == plan.generation)
        .fold(ResumeTiming { generation: plan.generation, ..Default::default() }, |a, b| {
            ResumeTiming {
                generation: a.generation,
                stop_micros: a.stop_micros.max(b.stop_micros),
                rebuild_micros: a.rebuild_micros.max(b.rebuild_micros),
                restore_micros: a.restore_micros.max(b.restore_micros),
                step_micros: a.step_micros.max(b.step_micros),
            }
        });
    vec![Command::Resume { generation: plan.generation, step, timing, at: view.clock }]
}
