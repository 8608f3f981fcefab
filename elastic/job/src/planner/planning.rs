//! When a new generation begins and who is in it (GN-1).

use std::collections::BTreeSet;

use job_types::first_of;

use crate::{
    NodeId, Step,
    failure::FailureKind,
    links,
    mesh::Mesh,
    plan::{Member, Plan, Purpose, Stop, WorkerRef},
    planner::{
        Limits, Observed, View, absence,
        agreement::{self, Canary},
        cover, ending,
        growth::{abandons_step, grows, settled},
        handover::{self, Save},
        idle, layout,
        mesh::{
            can_save, can_train, distinct_nodes, is_leaving, is_training, outgoing, ready, savers,
            wanted, workers_of_plan,
        },
        stragglers,
    },
    report::{WorkerReport, WorkerState},
    shares::Shares,
    state::{JobState, Phase, Standing},
    suspicion::among,
    trust::Trust,
    unstable::{
        Command, Decision, PlanCause,
        links::{Diagnosis, UNEXPLAINED},
    },
};

pub(super) fn decide(
    state: &JobState,
    view: &Observed,
    limits: &Limits,
    entropy: [u8; 32],
) -> Decision {
    let mut decision = Decision::default();
    let (purpose, wanted, enough) = next_mesh(state, view, limits);
    let nodes = distinct_nodes(&wanted);
    if !enough {
        let absent = absence::forbids_rollback(state, view, limits).filter(|_| nodes == 0);
        decision.waiting = absent.or_else(|| Some(missing(state, view, nodes)));
    }
    let mut cause = match cause(state, view, limits, &wanted, enough, purpose) {
        Cause::None => return decision,
        Cause::Settling => {
            decision.waiting.get_or_insert_with(|| "waiting for starting nodes".into());
            return decision;
        }
        Cause::Waiting(line) => {
            decision.waiting = Some(line);
            return decision;
        }
        Cause::Evict(workers, cause) => {
            decision.commands.extend(workers.into_iter().map(|worker| Command::Evict {
                node: worker.node,
                incarnation: worker.incarnation,
                cause: cause.clone(),
                at: view.clock,
                kind: Some(FailureKind::BrokenLinks),
            }));
            return decision;
        }
        Cause::Plan(cause) => cause,
    };
    if (enough && cover::is_uninformed(state, view, &wanted))
        || handover::is_uninformed(state, view)
    {
        return decision;
    }
    // Whom the others do not agree with is turned away before the first plan.
    if let Some(digests) = agreement::common(state, view, &wanted) {
        decision.propose(Command::RecordDigests { digests, at: view.clock });
        return decision;
    }
    let members = if enough { wanted } else { Vec::new() };
    match agreement::canary(state, view, limits, &members) {
        Canary::Unchanged => {}
        Canary::Undecided => {
            decision.waiting = Some("waiting for the canary digests of all nodes".into());
            return decision;
        }
        Canary::Split(refusals) => return refusals.into(),
        Canary::Changed(digests, note) => {
            decision.propose(Command::RecordDigests { digests, at: view.clock });
            cause.reason += &format!("; {note}");
        }
    }
    let mesh = layout::planned(state, view, &members, purpose == Purpose::SaveAndStop);
    let shares = mesh.map(|mesh| {
        let micro_batches = state.micro_batches;
        let micro_batches = micro_batches.unwrap_or(state.spec.parallel.micro_batches(mesh));
        Shares::even(micro_batches, mesh.degree())
    });
    let reason = match mesh {
        Some(mesh) => cause.reason + &arrangement(state, view, mesh, &members),
        None => cause.reason,
    };
    let plan = Plan {
        era: state.era,
        generation: state.generation().next(),
        members,
        shares,
        key: entropy,
        stop: cause.stop,
        purpose,
        reason,
        failure: cause.failure,
        reached: reached(state, view),
        last_step: view.last_step.min(view.clock),
        noticed: view.clock,
        at: view.clock,
    };
    let excuse = Command::Excuse { generation: plan.generation, at: view.clock };
    let is_excused = cause.suspected && state.counts_as_failure(&plan);
    let is_auto = view.pricing.auto().is_some() || state.ext().sealed_mesh.is_some();
    let choice = mesh.filter(|_| is_auto);
    let choice =
        choice.map(|of| Command::ChooseLayout { generation: plan.generation, shards: of.shards });
    let explanation =
        cause.kind.map(|cause| Command::ExplainPlan { generation: plan.generation, cause });
    decision.propose(Command::Plan(plan));
    decision.commands.extend(choice);
    decision.commands.extend(is_excused.then_some(excuse));
    decision.commands.extend(explanation);
    decision
}

/// What the next generation would do, its ranks, and whether they are enough for that.
fn next_mesh(state: &JobState, view: &Observed, limits: &Limits) -> (Purpose, Vec<Member>, bool) {
    if state.phase == Phase::Stopping {
        let savers = savers(state, view);
        let enough =
            can_train(state, view, &savers) || (!savers.is_empty() && can_save(state, view));
        return (Purpose::SaveAndStop, savers, enough);
    }
    let heirs = wanted(state, view);
    let enough = can_train(state, view, &heirs);
    if enough && let Some(givers) = handover::givers(state, view, &heirs) {
        return (Purpose::Train, givers, true);
    }
    if handover::must_save(state, view, if enough { &heirs } else { &[] })
        || (!enough && idle::must_save(state, view, limits))
    {
        let savers = savers(state, view);
        if !savers.is_empty() {
            return (Purpose::SaveAndStop, savers, true);
        }
    }
    (Purpose::Train, heirs, enough)
}

/// STOP-1: signals reach nodes a moment apart, so the first leaver may already be planned out when
/// it turns out that training cannot go on. Sealing that plan would put a resharding, and on GPUs
/// a start of NCCL, between the signal and the save.
fn saves_instead(state: &JobState, view: &Observed, plan: &Plan, next: Purpose) -> bool {
    (plan.purpose, next) == (Purpose::Train, Purpose::SaveAndStop)
        && outgoing(state, view).is_some()
        && (state.phase == Phase::Stopping || !can_train(state, view, &wanted(state, view)))
}

/// How the ranks of a plan are arranged, as far as that was asked for, and who is left over.
fn arrangement(state: &JobState, view: &Observed, mesh: Mesh, members: &[Member]) -> String {
    let parallel = &state.spec.parallel;
    let mut text = match parallel.is_arranged() || view.pricing.auto().is_some() {
        true => format!("; {mesh}"),
        false => String::new(),
    };
    if mesh.stages < parallel.stages() {
        let (ranks, stages, wanted) = (mesh.ranks(), mesh.stages, parallel.stages());
        text +=
            &format!("; {ranks} ranks are too few for {wanted} pipeline stages, using {stages}");
    }
    let train: BTreeSet<&WorkerRef> = members.iter().map(|member| &member.worker).collect();
    let mut spare = ready(state, view);
    spare.retain(|member| {
        !train.contains(&member.worker) && !is_leaving(state, &member.worker.node)
    });
    if let Some((costs, given)) = view.pricing.auto() {
        let (ranks, known) = (members.len() + spare.len(), view.pricing.calibrated().is_some());
        text += &format!(" (auto: {})", costs.explain(mesh, ranks as u32, given, known));
    }
    if !spare.is_empty() {
        let are = if spare.len() == 1 { "rank stands" } else { "ranks stand" };
        let names = first_of(&spare, ", ", |member| member.worker.node.to_string());
        text += &format!("; {} {are} by ({names})", spare.len());
    }
    text
}

/// What keeps the job from training.
fn missing(state: &JobState, view: &View, nodes: usize) -> String {
    let mut staying = ready(state, view);
    let (team, ready) = (state.spec.parallel.team() as usize, staying.len());
    if (1..team).contains(&ready) {
        let are = if ready == 1 { "is" } else { "are" };
        return format!("waiting for ranks: {ready} {are} ready, but cp × tp needs {team}");
    }
    staying.retain(|member| !is_leaving(state, &member.worker.node));
    let (there, min_nodes) = (distinct_nodes(&staying), state.spec.min_nodes);
    if nodes > 0 && there >= min_nodes as usize {
        return format!(
            "waiting for nodes: {there} are ready, but with these parallel degrees only {nodes} would \
             train, and elastic.min_nodes is {min_nodes}. Standbys count once all their workers \
             are ready, if training.global_batch_size is set"
        );
    }
    format!("waiting for nodes: {there} of at least {min_nodes} are ready")
}

enum Cause {
    None,
    Settling,
    Waiting(String),
    Evict(Vec<WorkerRef>, String),
    Plan(Because),
}

struct Because {
    stop: Stop,
    reason: String,
    failure: bool,
    /// Nothing is known to have died.
    suspected: bool,
    kind: Option<PlanCause>,
}

fn cause(
    state: &JobState,
    view: &Observed,
    limits: &Limits,
    wanted: &[Member],
    enough: bool,
    purpose: Purpose,
) -> Cause {
    let because = |stop, failure, reason: String| {
        Cause::Plan(Because { stop, reason, failure, suspected: false, kind: None })
    };
    let Some(plan) = &state.plan else {
        return match enough {
            true if settled(state, view, limits) => because(
                Stop::Now,
                false,
                format!("started with {}", counted(wanted, "rank", "ranks")),
            ),
            true => Cause::Settling,
            false => Cause::None,
        };
    };
    if let Some(found) = view.corruption(state).filter(|_| state.is_sealed()) {
        return because(Stop::Now, true, found.to_string());
    }
    let works = |member: &&Member| is_working(state, view, &member.worker);
    let lost: Vec<&Member> = plan.members.iter().filter(|member| !works(member)).collect();
    if !lost.is_empty() {
        let stopped = plan.purpose == Purpose::SaveAndStop && state.incidents.is_starting();
        if stopped && state.is_restarted() {
            return because(Stop::Now, false, "restarted after a stop".into());
        }
        if let Some(line) = absence::postpones_plan(state, view, limits, (plan, &lost), enough) {
            return Cause::Waiting(line);
        }
        let suspected = lost.iter().all(|of| absence::is_suspected(state, view, &of.worker));
        let stop = if only_joiners(state, plan, &lost) { Stop::AtStepBoundary } else { Stop::Now };
        let lost = first_of(&lost, "; ", |member| {
            why_lost(state, view, &member.worker) + &stage_of(state, plan, member)
        });
        let reason = format!("lost {lost}");
        return Cause::Plan(Because { stop, reason, failure: true, suspected, kind: None });
    }
    if plan.members.is_empty() {
        return match enough {
            true if state.phase == Phase::Stopping => {
                because(Stop::Now, false, "a stop was requested".into())
            }
            true if purpose == Purpose::SaveAndStop => {
                let when = match state.nodes.keys().any(|name| is_leaving(state, name)) {
                    true => "before a node leaves",
                    false => "while waiting for nodes",
                };
                because(Stop::Now, false, format!("saving {when}"))
            }
            true if settled(state, view, limits) => because(
                Stop::Now,
                false,
                format!("{} ready", counted(wanted, "rank is", "ranks are")),
            ),
            true => Cause::Settling,
            false => Cause::None,
        };
    }
    if let Some(gone) = blocks_step(state, view, limits, plan) {
        let reason = format!("lost {}", why_lost(state, view, gone));
        let suspected = absence::is_suspected(state, view, gone);
        return Cause::Plan(Because {
            stop: Stop::Now,
            reason,
            failure: true,
            suspected,
            kind: None,
        });
    }
    if let Some(why) = unloadable(state, view, plan) {
        return because(Stop::Now, true, why);
    }
    let broken =
        view.accused_since.is_some_and(|since| view.now.saturating_sub(since) >= limits.accusation);
    if broken && state.is_sealed() {
        let diagnosis = view.diagnosis.filter(|of| of.generation == plan.generation);
        let proven = diagnosis.filter(|diagnosis| !diagnosis.broken.is_empty());
        let cause = match (proven, state.failures_in_a_row) {
            (Some(diagnosis), _) => format!("{}: {}", links::BROKEN, diagnosis.why),
            (None, times @ PATIENCE_WITH_LINKS..) => {
                format!("{} in {times} generations in a row", links::BROKEN)
            }
            _ => format!("{} again", links::BROKEN),
        };
        let worst = worst_linked(state, view, plan, proven);
        if !worst.is_empty() && !view.late {
            return Cause::Evict(worst, cause);
        }
        let reason =
            diagnosis.map_or(UNEXPLAINED.into(), |of| format!("{UNEXPLAINED} ({})", of.why));
        let suspected = state.has_trained();
        let kind = Some(PlanCause::BrokenCollective);
        return Cause::Plan(Because { stop: Stop::Now, reason, failure: true, suspected, kind });
    }
    let name = |member: &&Member| member.worker.node.to_string();
    let returned = BTreeSet::from_iter(absence::returned(state, view));
    let mut back = Vec::from_iter(wanted.iter().filter(|of| returned.contains(&of.worker)));
    back.dedup_by_key(|member| &member.worker.node);
    if enough && !back.is_empty() {
        return because(Stop::Now, false, first_of(&back, ", ", name) + " came back");
    }
    let save = handover::save(state, view);
    if saves_instead(state, view, plan, purpose) {
        return because(Stop::AtStepBoundary, false, "saving instead of resharding".into());
    }
    let leaves = |member: &&Member| is_leaving(state, &member.worker.node);
    let leaving: Vec<&Member> = plan.members.iter().filter(leaves).collect();
    let leave = match leaving.len() {
        0 => "nodes leave".to_owned(),
        count => first_of(&leaving, ", ", name) + if count == 1 { " leaves" } else { " leave" },
    };
    if purpose == Purpose::Train && handover::is_outdated(state, view, plan, wanted) {
        let prefix =
            if wanted.iter().any(|member| leaves(&member)) { "handing over before " } else { "" };
        return because(Stop::AtStepBoundary, false, format!("{prefix}{leave}"));
    }
    // LIVE-4: a save that nothing depends on must not keep enough nodes from training.
    if save == Some(Save::Pending)
        && (purpose, enough) == (Purpose::Train, true)
        && !state.live_nodes().any(|(name, _)| is_leaving(state, name))
        && handover::hold_every_shard(state, view, plan, wanted)
    {
        return because(Stop::AtStepBoundary, false, "enough nodes are ready".into());
    }
    if (purpose, enough) == (Purpose::Train, true)
        && leaving.is_empty()
        && abandons_step(state, view, plan, wanted)
        && settled(state, view, limits)
    {
        let computes = among(state.sealed_members.iter());
        let mut joiners = Vec::from_iter(wanted.iter().filter(|member| !computes(&member.worker)));
        joiners.dedup_by_key(|member| &member.worker.node);
        let reason = format!(
            "the step finishes sooner if it restarts with {}",
            first_of(&joiners, ", ", name)
        );
        return because(Stop::Now, false, reason);
    }
    if !state.is_sealed() || save == Some(Save::Pending) {
        return Cause::None;
    }
    let graceful = match save {
        _ if state.phase == Phase::Stopping => Some("a stop was requested".into()),
        Some(Save::Failed(step, why)) => Some(format!("step {step} was not saved: {why}")),
        Some(_) if leaving.is_empty() => Some("the state is saved".into()),
        None if purpose == Purpose::SaveAndStop => Some(format!("saving before {leave}")),
        // Whoever hands its state over stays until somebody has it.
        None if leaving.is_empty() || *wanted == plan.members => None,
        None if handover::train_on(state, view, &leaving, wanted) => None,
        _ => Some(leave),
    };
    if let Some(reason) = graceful.or_else(|| ending::early_stop_unsaved(state, view)) {
        return because(Stop::AtStepBoundary, false, reason);
    }
    // A new mesh after the last step would only repeat the final digests.
    let is_finishing = || reached(state, view) >= state.spec.total_steps;
    let is_same = *wanted == plan.members && view.pricing.auto().is_none();
    if is_same || !is_training(state, view) || is_finishing() {
        return Cause::None;
    }
    if let Some(reason) = stragglers::replaced(state, view, wanted) {
        return because(Stop::AtStepBoundary, false, reason);
    }
    let known: BTreeSet<&WorkerRef> = workers_of_plan(state).collect();
    let joiners: Vec<&Member> =
        wanted.iter().filter(|member| !known.contains(&member.worker)).collect();
    if joiners.is_empty() && leaving.is_empty() && layout::improves(state, view, plan, wanted) {
        return Cause::Plan(Because {
            stop: Stop::AtStepBoundary,
            reason: "another layout is faster".into(),
            failure: false,
            suspected: false,
            kind: Some(PlanCause::FasterLayout),
        });
    }
    // STOP-1: nobody joins at the price of a rollback.
    if joiners.is_empty() || !handover::hold_every_shard(state, view, plan, wanted) {
        return Cause::None;
    }
    if !settled(state, view, limits) {
        return Cause::Settling;
    }
    match grows(state, view, plan, wanted, joiners.len()) {
        true => {
            let verb = if joiners.len() == 1 { " joins" } else { " join" };
            let reason = first_of(&joiners, ", ", name) + verb;
            because(Stop::AtStepBoundary, false, reason)
        }
        false => Cause::None,
    }
}

/// LIVE-4: a rank that is planned out and has been lost since, while the others wait for it to finish
/// their last step.
fn blocks_step<'a>(
    state: &'a JobState,
    view: &View,
    limits: &Limits,
    plan: &Plan,
) -> Option<&'a WorkerRef> {
    let has_stopped = |member: &Member| {
        let answer = view.worker(state, &member.worker).and_then(|report| report.sealed.as_ref());
        answer.is_some_and(|answer| answer.generation == plan.generation)
    };
    let waits = plan.stop == Stop::AtStepBoundary
        && !state.is_sealed()
        && view.now.saturating_sub(view.evicted_at) > limits.accusation
        && !plan.members.iter().all(has_stopped);
    state.sealed_members.iter().find(|worker| waits && !is_working(state, view, worker))
}

/// GN-6: whether the mesh that still trains has lost nobody, so that it need not abort its step.
fn only_joiners(state: &JobState, plan: &Plan, lost: &[&Member]) -> bool {
    let lost: BTreeSet<&WorkerRef> = lost.iter().map(|member| &member.worker).collect();
    (plan.stop, plan.purpose, &state.phase)
        == (Stop::AtStepBoundary, Purpose::Train, &Phase::Running)
        && !state.is_sealed()
        && state.sealed_members.iter().all(|of| !lost.contains(of) && !is_leaving(state, &of.node))
}

fn counted(ranks: &[Member], one: &str, many: &str) -> String {
    format!("{} {}", ranks.len(), if ranks.len() == 1 { one } else { many })
}

/// A member could not load what the seal says: the choice has to be made again. The
/// next one reads the checkpoint through before it is believed (CKPT-1).
fn unloadable(state: &JobState, view: &View, plan: &Plan) -> Option<String> {
    let restore = &state.seal.as_ref()?.restore;
    plan.members.iter().find_map(|member| {
        let report = view.worker(state, &member.worker)?;
        let (generation, why) = report.unloadable.as_ref()?;
        (*generation == plan.generation).then(|| {
            let (step, node) = (restore.step(), &member.worker.node);
            format!("node {node} could not load the checkpoint of step {step}: {why}")
        })
    })
}

/// Whether a member can go on. A node that this leader has not heard yet has
/// the benefit of the doubt until it is suspected.
fn is_working(state: &JobState, view: &View, worker: &WorkerRef) -> bool {
    let Some(node) = state.current(worker) else { return false };
    match view.heard.get(&worker.node).filter(|heard| heard.report.boot == node.boot) {
        Some(heard) => {
            let report = heard.report.workers.iter().find(|report| report.worker == worker.worker);
            report.is_some_and(|report| report.state == WorkerState::Ready)
        }
        None => true,
    }
}

fn stage_of(state: &JobState, plan: &Plan, member: &Member) -> String {
    let mesh = state.mesh();
    let rank = plan.members.iter().position(|other| other == member).filter(|_| mesh.stages > 1);
    rank.map_or_else(String::new, |rank| {
        format!(" in pipeline stage {}", mesh.place(rank as u32).stage)
    })
}

fn why_lost(state: &JobState, view: &View, worker: &WorkerRef) -> String {
    let name = &worker.node;
    match state.nodes.get(name) {
        Some(node) if node.incarnation != worker.incarnation => {
            format!("node {name} (its agent restarted)")
        }
        Some(node) => match (&node.standing, view.worker(state, worker)) {
            (Standing::Gone(cause) | Standing::Refused(cause), _) => {
                format!("node {name} ({cause})")
            }
            (
                _,
                Some(WorkerReport {
                    state: WorkerState::Dying(why) | WorkerState::Lost(why),
                    pid,
                    ..
                }),
            ) => {
                format!("worker {pid} of node {name} ({why})")
            }
            _ => format!("a worker of node {name} (its process was replaced)"),
        },
        None => format!("node {name}"),
    }
}

/// The newest step that is known to be applied in the newest generation. When
/// all that trained is gone, the nodes' records tell; while somebody lives they
/// do not: the job may have gone back behind them and know so.
fn reached(state: &JobState, view: &View) -> Step {
    let trained = &state.sealed_members;
    if trained.iter().all(|member| view.worker(state, member).is_none()) {
        let recorded = view.heard.values().map(|heard| heard.report.recorded);
        return recorded.max().unwrap_or_default();
    }
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    let progress = members.filter_map(|member| view.worker(state, &member.worker)?.progress);
    let steps = progress.filter(|progress| progress.generation == state.generation());
    steps.map(|progress| progress.step).max().unwrap_or_default()
}

/// Generations in a row that may break without a committed step before one end
/// of a broken connection has to go: a first break may be a hiccup.
const PATIENCE_WITH_LINKS: u32 = 2;

/// LS-2: of members that accuse each other and all look alive, those with the most
/// broken connections go, of equals the one with the higher id, so that no broken
/// connection is left. Links that a diagnosis has `proven` broken need no second failure (LINK-1).
fn worst_linked(
    state: &JobState,
    view: &View,
    plan: &Plan,
    proven: Option<&Diagnosis>,
) -> Vec<WorkerRef> {
    let mut broken: BTreeSet<(usize, usize)> = BTreeSet::new();
    for (rank, member) in plan.members.iter().enumerate() {
        let accused = view.worker(state, &member.worker).and_then(|report| report.accuses);
        if let Some((generation, peer)) = accused
            && generation == plan.generation
        {
            let peer = peer as usize;
            if peer < plan.members.len() && peer != rank {
                broken.insert((rank.min(peer), rank.max(peer)));
            }
        }
    }
    let on_probation =
        |rank: usize| view.trust.get(&plan.members[rank].worker.node) == Some(&Trust::OnProbation);
    if let Some(diagnosis) = proven {
        let rank =
            |node: &NodeId| plan.members.iter().position(|member| member.worker.node == *node);
        broken = diagnosis.broken.iter().filter_map(|[a, b]| rank(a).zip(rank(b))).collect();
    } else if state.failures_in_a_row < PATIENCE_WITH_LINKS {
        broken.retain(|(a, b)| on_probation(*a) || on_probation(*b));
    }
    let mut worst: Vec<WorkerRef> = Vec::new();
    for rank in links::cover(broken, on_probation) {
        let worker = &plan.members[rank].worker;
        // The workers of a node go together.
        if worst.iter().all(|gone| gone.node != worker.node) {
            worst.push(worker.clone());
        }
    }
    worst
}
