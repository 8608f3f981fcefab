//! Decides whether the newest plan gives way to the `next` mesh now, and why (GN-1).

use std::collections::BTreeSet;

use job_types::{NodeId, first_of};

use crate::{
    deadlines::PlannerDeadline,
    plan::{Member, Plan, Purpose, Stop, WorkerRef},
    planner::{
        Limits, absence, broken_links, checkpoints, donors, ending,
        evacuation::Move,
        exclusion::wanted,
        growth::{abandons_step, grows, improves, settled},
        handover, holdings, memory,
        next_mesh::NextMesh,
        pool::can_train,
        progress::{self, is_training, last_step, reached},
        ranks::{
            has_leaver, has_notice, has_writer, is_leaving, is_suspected, node_names, non_writers,
            plan_has_writer, workers_of_plan,
        },
        savers::outgoing,
        uploads::{self, Save},
        view::View,
        writers,
    },
    probe::UNEXPLAINED,
    report::WorkerState,
    state::{JobState, Phase, PlanCause, Standing, preemption::StopCause, suspicion::among},
};

pub(super) enum Cause {
    None,
    /// Enough nodes are ready, but more may be about to join.
    Settling,
    Waiting(String),
    Evict(Vec<WorkerRef>, String),
    Plan(Because),
}

/// The reason for a new plan, and when the current mesh stops for it.
pub(super) struct Because {
    pub(super) stop: Stop,
    pub(super) reason: String,
    pub(super) failure: bool,
    /// Nothing is known to have died.
    pub(super) suspected: bool,
    pub(super) kind: Option<PlanCause>,
}

struct Situation<'a> {
    state: &'a JobState,
    view: &'a View,
    limits: &'a Limits,
    plan: &'a Plan,
    leaving: Vec<&'a Member>,
    /// The progress of the plan's save, if it was made to save.
    save: Option<Save<'a>>,
    next: &'a NextMesh,
}

/// The first rule that returns `Some` decides. `Some(Cause::None)` keeps the current plan.
const RULES: &[fn(&Situation) -> Option<Cause>] = &[
    // Failures, and a job without a mesh.
    failed_integrity_check,
    lost_members,
    no_mesh,
    lost_rank_blocks_step,
    unloadable_checkpoint,
    out_of_memory,
    broken_collective,
    // Changes that do not wait for the plan to be sealed.
    holders_came_back,
    evacuation,
    more_notices_may_follow,
    members_cannot_write,
    incomplete_save,
    damaged_last_checkpoint,
    save_instead_of_resharding,
    new_leavers,
    enough_nodes_during_save,
    step_restarts_sooner,
    plan_in_progress,
    // Stops and departures.
    graceful_change,
    members_write_again,
    // Changes that only make steps faster.
    nothing_to_gain,
    slow_members,
    faster_layout,
    joiners,
];

pub(super) fn cause(state: &JobState, view: &View, limits: &Limits, next: &NextMesh) -> Cause {
    let Some(plan) = &state.plan else {
        let reason = format!("started with {}", counted(&next.ranks, "rank", "ranks"));
        return start(state, view, limits, next, reason);
    };
    let members = plan.members.iter();
    let leaving = members.filter(|member| is_leaving(state, &member.worker.node)).collect();
    let save = uploads::planned_save(state, view);
    let situation = Situation { state, view, limits, plan, leaving, save, next };
    RULES.iter().find_map(|rule| rule(&situation)).unwrap_or(Cause::None)
}

impl Because {
    fn change(stop: Stop, reason: impl Into<String>) -> Self {
        Self { stop, reason: reason.into(), failure: false, suspected: false, kind: None }
    }

    fn failure(reason: String) -> Self {
        Self { failure: true, ..Self::change(Stop::Now, reason) }
    }
}

/// A plan that aborts the step in progress.
fn now(reason: impl Into<String>) -> Cause {
    Cause::Plan(Because::change(Stop::Now, reason))
}

fn after_step(reason: impl Into<String>) -> Cause {
    Cause::Plan(Because::change(Stop::AtStepBoundary, reason))
}

/// Training begins once enough nodes are ready, and no more are about to be.
fn start(state: &JobState, view: &View, limits: &Limits, next: &NextMesh, reason: String) -> Cause {
    match next.enough {
        true if settled(state, view, limits) => now(reason),
        true => Cause::Settling,
        false => Cause::None,
    }
}

fn failed_integrity_check(&Situation { state, view, .. }: &Situation) -> Option<Cause> {
    let found = view.corruption(state)?;
    state.is_sealed().then(|| Cause::Plan(Because::failure(found.to_string())))
}

fn lost_members(&Situation { state, view, limits, plan, next, .. }: &Situation) -> Option<Cause> {
    let members = plan.members.iter();
    let mut lost: Vec<&Member> =
        members.filter(|rank| !is_working(state, view, &rank.worker)).collect();
    if lost.is_empty() {
        return None;
    }
    let stopped = plan.purpose == Purpose::SaveAndStop && state.incidents.is_starting();
    if stopped && state.is_restarted() {
        return Some(now("restarted after a stop"));
    }
    if let Some(line) = absence::postpones_plan(state, view, limits, (plan, &lost), next.enough) {
        return Some(Cause::Waiting(line));
    }
    let suspected = lost.iter().all(|member| is_suspected(state, view, &member.worker));
    let only_joiners = only_joiners(state, plan, &lost);
    let stop = if only_joiners { Stop::AtStepBoundary } else { Stop::Now };
    // The workers of a lost node share one reason.
    lost.sort_by_key(|member| &member.worker.node);
    let why = |member: &Member| why_lost(state, view, &member.worker);
    let groups = Vec::from_iter(lost.chunk_by(|a, b| why(a) == why(b)));
    let lost = first_of(&groups, "; ", |group| why(group[0]) + &stages_of(state, plan, group));
    Some(Cause::Plan(Because { stop, suspected, ..Because::failure(format!("lost {lost}")) }))
}

fn no_mesh(&Situation { state, view, limits, plan, next, .. }: &Situation) -> Option<Cause> {
    if !plan.members.is_empty() {
        return None;
    }
    if next.enough && state.phase == Phase::Stopping {
        return Some(now(stop_reason(state)));
    }
    if next.enough && next.purpose == Purpose::SaveAndStop {
        return Some(match state.nodes.keys().any(|name| is_leaving(state, name)) {
            true => now("saving before a node leaves"),
            false => now("saving while waiting for nodes"),
        });
    }
    let reason = format!("{} ready", counted(&next.ranks, "rank is", "ranks are"));
    Some(start(state, view, limits, next, reason))
}

/// LIVE-4: a rank of the outgoing mesh is lost, while the others wait for it to finish their step.
fn lost_rank_blocks_step(
    &Situation { state, view, limits, plan, .. }: &Situation,
) -> Option<Cause> {
    let has_stopped = |member: &Member| {
        holdings::of(state, view, &member.worker).answer_to(plan.generation).is_some()
    };
    let waits = plan.stop == Stop::AtStepBoundary
        && !state.is_sealed()
        && view.now.saturating_sub(view.evicted_at) > limits.accusation
        && !plan.members.iter().all(has_stopped);
    if !waits {
        return None;
    }
    let gone = state.sealed_members.iter().find(|worker| !is_working(state, view, worker))?;
    let suspected = is_suspected(state, view, gone);
    let reason = format!("lost {}", why_lost(state, view, gone));
    Some(Cause::Plan(Because { suspected, ..Because::failure(reason) }))
}

/// A member could not load what the seal says. Only a verification of all files decides that the
/// checkpoint is damaged (CKPT-1), and then the leader chooses again.
fn unloadable_checkpoint(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, ref leaving, .. } = situation;
    let (step, node, why) = checkpoints::unloadable(state, view)?;
    let is_intact = view.verified.get(&step) == Some(&Ok(()));
    // A departure does not wait for the result.
    if leaving.is_empty() && !is_intact && state.checkpoints.contains_key(&step) {
        return Some(Cause::Waiting(format!("verifying the checkpoint of step {step}")));
    }
    let reason = format!("node {node} could not load the checkpoint of step {step}: {why}");
    // Damage is no failure of the job, and does not count against `elastic.max_failures`.
    Some(Cause::Plan(Because { suspected: !is_intact, ..Because::failure(reason) }))
}

/// MEM-1: no node is at fault, although the rank's peers report their connections to it as broken.
fn out_of_memory(&Situation { state, view, next, .. }: &Situation) -> Option<Cause> {
    memory::reason(state, view, (next.purpose, &next.ranks)).map(now)
}

/// A rank has reported (*accused*) a broken connection, and no member has turned out to be dead.
fn broken_collective(&Situation { state, view, limits, plan, .. }: &Situation) -> Option<Cause> {
    if view.now.saturating_sub(view.accused_since?) < limits.accusation || !state.is_sealed() {
        return None;
    }
    let diagnosis =
        view.diagnosis.as_ref().filter(|diagnosis| diagnosis.generation == plan.generation);
    let (culprits, why) = broken_links::culprits(state, view, plan, diagnosis);
    if !culprits.is_empty() && !view.late {
        return Some(Cause::Evict(culprits, why));
    }
    let reason = match diagnosis {
        Some(diagnosis) => format!("{UNEXPLAINED} ({})", diagnosis.why),
        None => UNEXPLAINED.into(),
    };
    let kind = Some(PlanCause::BrokenCollective);
    Some(Cause::Plan(Because { suspected: state.has_trained(), kind, ..Because::failure(reason) }))
}

fn holders_came_back(&Situation { state, view, next, .. }: &Situation) -> Option<Cause> {
    let returned = BTreeSet::from_iter(absence::returned(state, view));
    let back = Vec::from_iter(next.ranks.iter().filter(|rank| returned.contains(&rank.worker)));
    (next.enough && !back.is_empty()).then(|| now(node_names(back) + " came back"))
}

/// STOP-3: a mesh that shrank at the first notice of a wave would have fewer ranks to save with.
fn more_notices_may_follow(
    &Situation { state, view, limits, next, .. }: &Situation,
) -> Option<Cause> {
    let shrinks = next.can_train() && !has_notice(state, &next.ranks);
    let waited = view.now.saturating_sub(view.warned_at?);
    (shrinks && waited < PlannerDeadline::Wave.of(limits)).then_some(Cause::None)
}

/// STOP-3: `evacuation` has chosen the next mesh.
fn evacuation(situation: &Situation) -> Option<Cause> {
    Some(match situation.next.evacuation? {
        Move::Wait => Cause::None,
        Move::KeepOldShards => now(situation.who_leaves()),
        Move::HandOver => after_step(situation.before_leaving("handing over")),
        Move::WidenSave => now(situation.before_leaving("saving with more ranks")),
    })
}

/// STORE-2: members that cannot write checkpoints leave the mesh in up to two plans. The first
/// copies their shards to the other ranks (the handover), and the second drops them.
fn members_cannot_write(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, plan, next, .. } = situation;
    let nodes = non_writers(state, &plan.members);
    if nodes.is_empty() || situation.save == Some(Save::Done) || !next.enough {
        return None;
    }
    let last_save = state.checkpoints.get(&last_step(state, view));
    if last_save.is_some_and(|save| (save.era, save.generation) == (plan.era, plan.generation)) {
        return None;
    }
    // A notice may leave time for only one resharding, so skip one that is needless or premature.
    let is_urgent = situation.save == Some(Save::Pending) && state.has_notice();
    if is_urgent
        && (writers::have_saved(state, view, plan)
            || !writers::are_all_known(state, view, &next.ranks))
    {
        return None;
    }
    let gains_writer = !plan_has_writer(state) && has_writer(state, &next.ranks);
    let has_handed_over = state.non_writers_handed_over() && !gains_writer;
    // The copies that the ranks of a save are about to report may make a handover needless.
    let may_have_copies = is_urgent
        && progress::restores_from_memory(state)
        && !progress::have_all_restored(state, view, plan);
    if next.precedes_save && (has_handed_over || may_have_copies || !state.is_sealed()) {
        return Some(Cause::None);
    }
    let precedes_seal = || match donors::lose_no_step(state, view, &plan.members) {
        // LOAD-2: a rank whose read hangs cannot answer, and the others need not wait for it.
        None => donors::lose_no_step(state, view, &next.ranks) == Some(true),
        // A rollback would give the non-writers shards that they may be unable to hand over.
        Some(loses_no_step) => !loses_no_step,
    };
    if (!state.is_sealed() && !precedes_seal()) || situation.may_drop_last_writer() {
        return None;
    }
    let names = first_of(&nodes, ", ", ToString::to_string);
    let remaining = non_writers(state, &next.ranks).len();
    if remaining == 0 || (has_handed_over && next.can_train() && remaining < nodes.len()) {
        // A node that cannot read the checkpoint would never reach a step boundary.
        let stop = if progress::is_loading(state, view) { Stop::Now } else { Stop::AtStepBoundary };
        let reason = format!("{names} cannot write checkpoints");
        return Some(Cause::Plan(Because::change(stop, reason)));
    }
    (next.purpose == Purpose::Train && !has_handed_over)
        .then(|| after_step(format!("handing over, because {names} cannot write checkpoints")))
}

/// STORE-4: a rank that was planned as a non-writer skips saves until its next generation.
fn members_write_again(&Situation { state, view, plan, .. }: &Situation) -> Option<Cause> {
    let non_saving = state.leavers().iter().filter_map(|rank| plan.members.get(*rank as usize));
    let is_usable = |name| state.is_writer(name) && !is_leaving(state, name);
    let recovered = Vec::from_iter(non_saving.filter(|member| is_usable(&member.worker.node)));
    let is_due = !recovered.is_empty()
        && is_training(state, view)
        && reached(state, view) < state.spec.total_steps;
    is_due.then(|| after_step(node_names(recovered) + " can write checkpoints again"))
}

/// STORE-2: a rank has written its shard into another folder, and the job waits for that save.
fn incomplete_save(&Situation { state, view, plan, next, .. }: &Situation) -> Option<Cause> {
    let save = view.incomplete_save.filter(|(generation, _)| *generation == plan.generation)?;
    let (_, step) = save;
    let is_awaited = plan.purpose == Purpose::SaveAndStop
        || step >= last_step(state, view)
        || view.stops_after_save == Some(save);
    (is_awaited && next.enough && !state.checkpoints.contains_key(&step)).then(|| {
        after_step(format!("the checkpoint of step {step} lacks shards, and is saved again"))
    })
}

/// CKPT-4: the checkpoint that the job ends or stops with is damaged, and the ranks hold its step.
fn damaged_last_checkpoint(
    &Situation { state, view, next, ref save, .. }: &Situation,
) -> Option<Cause> {
    let step = state.distrusted.filter(|step| !state.checkpoints.contains_key(step))?;
    let is_stop = save.is_some() && step == state.seal.as_ref()?.restore.step();
    let is_awaited = is_stop || step >= last_step(state, view);
    (is_awaited && next.enough && state.is_sealed())
        .then(|| now(format!("the checkpoint of step {step} is damaged, and is saved again")))
}

/// STOP-1: signals reach nodes a moment apart, so the first leaver may already be planned out when
/// it turns out that training cannot go on. Sealing that plan would put a resharding, and on GPUs
/// a start of NCCL, between the signal and the save.
fn save_instead_of_resharding(
    &Situation { state, view, plan, next, .. }: &Situation,
) -> Option<Cause> {
    let saves = (plan.purpose, next.purpose) == (Purpose::Train, Purpose::SaveAndStop)
        && outgoing(state, view).is_some()
        && (state.phase == Phase::Stopping
            || (has_notice(state, &plan.members) && !state.sealed_to_save)
            || !can_train(state, view, &wanted(state, view)));
    saves.then(|| after_step("saving instead of resharding"))
}

/// STOP-1: members have begun to leave since the plan was made.
fn new_leavers(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, plan, next, .. } = situation;
    if next.purpose == Purpose::SaveAndStop && handover::goes_to_leavers(state, plan) {
        return Some(Cause::Plan(Because::change(plan.stop, situation.before_leaving("saving"))));
    }
    if next.purpose != Purpose::Train || !handover::is_outdated(state, view, plan, &next.ranks) {
        return None;
    }
    let hands_over = has_leaver(state, &next.ranks);
    Some(after_step(match hands_over {
        true => situation.before_leaving("handing over"),
        false => situation.who_leaves(),
    }))
}

/// LIVE-4: a save that nothing depends on must not keep enough nodes from training.
fn enough_nodes_during_save(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, plan, next, .. } = situation;
    let resumes = situation.save == Some(Save::Pending)
        && next.can_train()
        && !has_leaver(state, &next.ranks)
        && holdings::hold_throughout(state, view, plan, &next.ranks);
    resumes.then(|| match situation.leaving.is_empty() {
        true => after_step("enough nodes are ready"),
        false => after_step(situation.who_leaves()),
    })
}

fn step_restarts_sooner(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, limits, plan, next, .. } = situation;
    let restarts = next.can_train()
        && situation.leaving.is_empty()
        && abandons_step(state, view, plan, &next.ranks)
        && settled(state, view, limits);
    restarts.then(|| {
        let computes = among(state.sealed_members.iter());
        let joiners = next.ranks.iter().filter(|member| !computes(&member.worker)).collect();
        now(format!("the step finishes sooner if it restarts with {}", node_names(joiners)))
    })
}

/// The later rules wait until the plan is sealed and has saved what it was made for.
fn plan_in_progress(situation: &Situation) -> Option<Cause> {
    (!situation.state.is_sealed() || situation.save == Some(Save::Pending)).then_some(Cause::None)
}

/// Replans at the next step boundary for a stop, a save that has ended, or a departure.
fn graceful_change(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, plan, next, ref leaving, ref save, .. } = situation;
    let reason = match save {
        _ if state.phase == Phase::Stopping => Some(stop_reason(state).into()),
        Some(Save::Failed(step, why)) => Some(format!("step {step} was not saved: {why}")),
        Some(_) if leaving.is_empty() => Some(result_of_save(state).into()),
        None if next.purpose == Purpose::SaveAndStop => Some(situation.before_leaving("saving")),
        // A node that hands over its state stays until another one has it.
        None if leaving.is_empty() || next.ranks == plan.members => None,
        None if handover::train_on(state, view, leaving, &next.ranks) => None,
        _ => Some(situation.who_leaves()),
    };
    reason.or_else(|| ending::early_stop_unsaved(state, view)).map(after_step)
}

/// Skips the later rules until the mesh has made a step, and after the job's last step, when a new
/// mesh would only repeat the final digests.
fn nothing_to_gain(&Situation { state, view, plan, next, .. }: &Situation) -> Option<Cause> {
    // With `sharding = "auto"`, even the same ranks may have a faster layout.
    let is_same = next.ranks == plan.members && view.pricing.auto().is_none();
    let stays =
        is_same || !is_training(state, view) || reached(state, view) >= state.spec.total_steps;
    stays.then_some(Cause::None)
}

/// Only speed is a reason to drop a member that works. One with a mandatory exclusion is in the mesh
/// because the job needed it.
fn slow_members(&Situation { plan, next, .. }: &Situation) -> Option<Cause> {
    let has =
        |ranks: &[Member], name: &NodeId| ranks.iter().any(|member| member.worker.node == *name);
    let mut dropped = Vec::from_iter(&next.exclusions);
    dropped.retain(|found| found.reason.is_about_speed());
    dropped.retain(|found| has(&plan.members, &found.node) && !has(&next.ranks, &found.node));
    let reasons = first_of(&dropped, ", ", |found| format!("{} {}", found.node, found.reason));
    (!dropped.is_empty()).then(|| after_step(reasons))
}

fn faster_layout(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, plan, next, .. } = situation;
    let improves = situation.joiners().is_empty()
        && situation.leaving.is_empty()
        && improves(state, view, plan, &next.ranks);
    improves.then(|| {
        let because = Because::change(Stop::AtStepBoundary, "another layout is faster");
        Cause::Plan(Because { kind: Some(PlanCause::FasterLayout), ..because })
    })
}

fn joiners(situation: &Situation) -> Option<Cause> {
    let &Situation { state, view, limits, plan, next, .. } = situation;
    let joiners = situation.joiners();
    // STOP-1: nobody joins at the price of a rollback.
    if joiners.is_empty() || !holdings::hold_throughout(state, view, plan, &next.ranks) {
        return None;
    }
    if situation.may_drop_last_writer() {
        return None;
    }
    if !settled(state, view, limits) {
        return Some(Cause::Settling);
    }
    let is_worth_a_pause = grows(state, view, plan, &next.ranks, joiners.len());
    is_worth_a_pause.then(|| {
        let is_one = joiners.iter().all(|member| member.worker.node == joiners[0].worker.node);
        after_step(node_names(joiners) + if is_one { " joins" } else { " join" })
    })
}

impl Situation<'_> {
    fn joiners(&self) -> Vec<&Member> {
        let planned: BTreeSet<&WorkerRef> = workers_of_plan(self.state).collect();
        self.next.ranks.iter().filter(|member| !planned.contains(&member.worker)).collect()
    }

    /// STORE-2: whether the leavers may be the only nodes that can save.
    fn may_drop_last_writer(&self) -> bool {
        let is_unproven = |member: &Member| self.view.is_unproven_writer(&member.worker.node);
        !self.leaving.is_empty() && self.next.ranks.iter().all(is_unproven)
    }

    fn who_leaves(&self) -> String {
        let mut nodes = Vec::from_iter(self.leaving.iter().map(|member| &member.worker.node));
        nodes.sort();
        nodes.dedup();
        let (preempted, others): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|node| self.state.is_preempted(node));
        let clause = |nodes: &[&NodeId], one: &str, many: &str| {
            let verb = if nodes.len() == 1 { one } else { many };
            let names = first_of(nodes, ", ", ToString::to_string);
            (!nodes.is_empty()).then(|| format!("{names} {verb}"))
        };
        let preempted = clause(&preempted, "was preempted", "were preempted");
        match (preempted, clause(&others, "leaves", "leave")) {
            (Some(preempted), Some(others)) => format!("{preempted}, and {others}"),
            (preempted, others) => preempted.or(others).unwrap_or_else(|| "nodes leave".into()),
        }
    }

    /// A reason such as "saving before n1 leaves", where `doing` is "saving".
    fn before_leaving(&self, doing: &str) -> String {
        match self.leaving.iter().any(|member| self.state.is_preempted(&member.worker.node)) {
            true => format!("{doing}, because {}", self.who_leaves()),
            false => format!("{doing} before {}", self.who_leaves()),
        }
    }
}

/// OBS-4: a plan to save also ends if its ranks turn out to hold nothing that needs a checkpoint.
fn result_of_save(state: &JobState) -> &'static str {
    match progress::restores_from_memory(state) && state.checkpoints.contains_key(&state.committed)
    {
        true => "the state is saved",
        false => "no rank has a newer state to save",
    }
}

fn stop_reason(state: &JobState) -> &'static str {
    state.stop_cause().unwrap_or(StopCause::Request).reason()
}

/// GN-6: whether the mesh that still trains has lost nobody, so that it need not abort its step.
fn only_joiners(state: &JobState, plan: &Plan, lost: &[&Member]) -> bool {
    let lost: BTreeSet<&WorkerRef> = lost.iter().map(|member| &member.worker).collect();
    let stays = |worker: &WorkerRef| !lost.contains(worker) && !is_leaving(state, &worker.node);
    let awaits_step = plan.stop == Stop::AtStepBoundary && !state.is_sealed();
    let trains = plan.purpose == Purpose::Train && state.phase == Phase::Running;
    awaits_step && trains && state.sealed_members.iter().all(stays)
}

fn counted(ranks: &[Member], one: &str, many: &str) -> String {
    format!("{} {}", ranks.len(), if ranks.len() == 1 { one } else { many })
}

/// Whether a worker is ready. That is assumed for a member that this leader has not heard yet.
fn is_working(state: &JobState, view: &View, worker: &WorkerRef) -> bool {
    let Some(node) = state.current(worker) else { return false };
    match view.heard.get(&worker.node).filter(|heard| heard.is_from(node)) {
        Some(heard) => {
            let report = heard.workers().iter().find(|report| report.worker == worker.worker);
            report.is_some_and(|report| report.state == WorkerState::Ready)
        }
        None => true,
    }
}

fn stages_of(state: &JobState, plan: &Plan, members: &[&Member]) -> String {
    let mesh = state.mesh();
    let ranks = (0..).zip(&plan.members).filter(|(_, it)| mesh.stages > 1 && members.contains(it));
    let stages = BTreeSet::from_iter(ranks.map(|(rank, _)| mesh.place(rank).stage));
    match &Vec::from_iter(stages)[..] {
        [] => String::new(),
        [stage] => format!(" in pipeline stage {stage}"),
        stages => format!(" in pipeline stages {}", first_of(stages, ", ", ToString::to_string)),
    }
}

fn why_lost(state: &JobState, view: &View, worker: &WorkerRef) -> String {
    let name = &worker.node;
    let Some(node) = state.nodes.get(name) else { return format!("node {name}") };
    if node.incarnation != worker.incarnation {
        return format!("node {name} (its agent restarted)");
    }
    match (&node.standing, view.worker(state, worker).map(|report| (report.pid, &report.state))) {
        (Standing::Gone(cause), _) if state.is_preempted(name) => {
            format!("node {name} (preempted: {cause})")
        }
        (Standing::Gone(cause) | Standing::Refused(cause), _) => {
            format!("node {name} ({cause})")
        }
        (_, Some((pid, WorkerState::Dying(why) | WorkerState::Lost(why)))) => {
            format!("worker {pid} of node {name} ({why})")
        }
        _ => format!("a worker of node {name} (its process was replaced)"),
    }
}
