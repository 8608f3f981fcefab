//! Where a generation goes on from (GN-3, GN-4, HEAL-1).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Step,
    deadlines::PlannerDeadline,
    failure::FailureKind,
    plan::{Member, Plan, Purpose, Restore, Seal, Shard, Source, Stop, WorkerRef},
    planner::{Effect, Limits, absence, view::View},
    report::{Position, ResumeTiming, Sealed, WorkerReport, WorkerState},
    spec::SELF_MANAGED,
    state::suspicion::among,
    unstable::{Command, Decision, JobState},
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
        let answer = view
            .worker(state, &member.worker)
            .and_then(|report| report.sealed.as_ref())
            .filter(|sealed| sealed.generation == plan.generation);
        match answer {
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
        && hold_newest(state, view, &plan.members) == Some(false)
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
        kind: Some(FailureKind::Silent),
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
        view.worker(state, member).filter(|worker| worker.state == WorkerState::Ready)
    };
    if !before.is_empty() && before.iter().all(|member| running(member).is_some()) {
        let mut answers = before.iter().filter_map(|member| running(member)?.sealed.as_ref());
        return answers
            .any(|sealed| sealed.generation == plan.generation)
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
    let Some(heard) = heard.filter(|heard| heard.report().incarnation == Some(member.incarnation))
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

/// Whether a seal for these members would lose no step. `None` until all have answered
/// the newest plan.
pub(super) fn hold_newest(state: &JobState, view: &View, members: &[Member]) -> Option<bool> {
    let answer = |member: &Member| {
        let answer = view.worker(state, &member.worker)?.sealed.as_ref();
        answer.filter(|answer| answer.generation == state.generation())
    };
    let answers: Vec<&Sealed> = members.iter().map(answer).collect::<Option<_>>()?;
    let Some(link) = state.chain.last() else { return Some(true) };
    let donors = donors(state, view, members, &answers);
    // Each step needs all ranks, so any rank shows how far its generation got. A save makes none.
    let held_state = among(&state.sealed_members);
    let has_witness =
        state.sealed_to_save || members.iter().any(|member| held_state(&member.worker));
    let steps = donors.iter().filter_map(|donor| donor.answer.position.step());
    let newest = steps.fold(link.restore, Step::max);
    let live = newest_live(state, &donors, answers.len());
    // A new worker may have the name of one from the previous era, but then it has no state.
    let knows_last_step = || {
        let ranks = BTreeSet::from_iter(&state.sealed_members);
        let mut answers = members.iter().zip(&answers);
        answers.any(|(member, answer)| match answer.lineage {
            Some(_) => held_state(&member.worker),
            None => ranks.contains(&member.worker),
        })
    };
    let is_in_memory = has_witness && live.is_some_and(|(restore, _)| restore.step() >= newest);
    // No rank gets a state from a checkpoint that is damaged.
    let has_failed_to_load = state.distrusted == Some(link.restore) && donors.is_empty();
    Some(
        is_in_memory
            || ((newest <= state.saved_step() || has_failed_to_load)
                && state.spec.total_steps != SELF_MANAGED
                && knows_last_step()),
    )
}

/// The newest complete state that these workers of a job without a mesh hold.
pub(super) fn step_in_memory(state: &JobState, view: &View, members: &[Member]) -> Option<Step> {
    let answer = |of: &Member| Some((of.clone(), view.worker(state, &of.worker)?.sealed.as_ref()?));
    let (members, answers): (Vec<_>, Vec<_>) = members.iter().filter_map(answer).unzip();
    let donors = donors(state, view, &members, &answers);
    newest_live(state, &donors, answers.len()).map(|(restore, _)| restore.step())
}

fn donors<'a>(
    state: &JobState,
    view: &'a View,
    members: &[Member],
    answers: &[&'a Sealed],
) -> Vec<Donor<'a>> {
    let donor = |((rank, answer), member): ((u32, &&'a Sealed), &Member)| {
        Donor::new(state, rank, answer, view.shards(state, &member.worker))
    };
    (0..).zip(answers).zip(members).filter_map(donor).collect()
}

/// The newest complete state in memory, unless a checkpoint is newer.
fn newest_live(state: &JobState, donors: &[Donor], ranks: usize) -> Option<(Restore, String)> {
    let checkpoint = state.checkpoints.keys().next_back().copied();
    let steps: BTreeSet<Step> =
        donors.iter().filter_map(|donor| donor.answer.position.step()).collect();
    let mut steps = steps.into_iter().rev().filter(|step| checkpoint <= Some(*step));
    steps.find_map(|step| live(donors, ranks, step))
}

/// A rank whose state is on the official history (HEAL-1).
struct Donor<'a> {
    rank: u32,
    answer: &'a Sealed,
    /// The shards that it holds at the same position (PEER-1).
    shards: &'a [Shard],
    /// The step that it is prepared for was committed by the generation that it
    /// is prepared in: its gradient is the one that the verdict is about.
    can_apply: bool,
}

impl<'a> Donor<'a> {
    fn new(state: &JobState, rank: u32, answer: &'a Sealed, shards: &'a [Shard]) -> Option<Self> {
        let step = answer.position.step()?;
        let (era, generation) = answer.lineage?;
        let official = |step| state.is_official(era, generation, step);
        official(step).then(|| Self { rank, answer, shards, can_apply: official(step.next()) })
    }

    /// Whether the rank has the state of `step`, or has it after applying with
    /// the verdict.
    fn holds(&self, step: Step, verdict: Option<&Vec<u8>>) -> bool {
        match self.answer.position {
            Position::Open(at) => at == step,
            Position::Prepared(at) => {
                at == step || (at.next() == step && self.can_apply && verdict.is_some())
            }
            Position::Fresh => false,
        }
    }
}

fn live(donors: &[Donor], ranks: usize, step: Step) -> Option<(Restore, String)> {
    let applied = |donor: &&Donor| donor.answer.position.step() == Some(step);
    let verdict = donors.iter().filter(applied).find_map(|donor| donor.answer.verdict.clone());
    let holders: Vec<&Donor> =
        donors.iter().filter(|donor| donor.holds(step, verdict.as_ref())).collect();
    // Ranks may have been cut off while the state was moving from one layout to
    // another: either will do.
    let mut first: BTreeMap<Shard, u32> = BTreeMap::new();
    for donor in &holders {
        first.entry(donor.answer.shard).or_insert(donor.rank);
    }
    let owned: BTreeSet<Shard> = first.keys().copied().collect();
    for donor in &holders {
        for shard in donor.shards {
            first.entry(*shard).or_insert(donor.rank);
        }
    }
    let layouts: BTreeSet<(u32, u32)> = first.keys().map(|shard| shard.layout()).collect();
    let sources = layouts.into_iter().find_map(|(of, stages)| {
        let source = |index| {
            let shard = Shard { index, of, stages };
            Some(Source { rank: *first.get(&shard)?, shard })
        };
        (0..of).map(source).collect::<Option<Vec<Source>>>()
    })?;
    let holding: BTreeSet<u32> = holders.iter().map(|donor| donor.rank).collect();
    let receivers: Vec<u32> = (0..ranks as u32).filter(|rank| !holding.contains(rank)).collect();
    let mut why = format!("{} of {ranks} ranks hold step {step}", holders.len());
    let copied = sources.iter().filter(|source| !owned.contains(&source.shard)).count();
    if copied > 0 {
        why += &format!(", {copied} of {} shards as peer copies", sources.len());
    }
    Some((Restore::Live { step, sources, receivers, verdict }, why))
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
