//! Plans a new generation (GN-1): its ranks, and the command that begins it. `cause` says when.

use std::collections::BTreeSet;

use job_types::shares::Shares;
use layouts::mesh::Mesh;

use crate::{
    failure::FailureKind,
    plan::{Member, Plan, Purpose, WorkerRef},
    planner::{
        Limits, absence,
        agreement::{self, Canary},
        cause::{Because, Cause, cause},
        cover, layout, memory,
        next_mesh::{NextMesh, next_mesh},
        pool::ready,
        progress::{self, reached},
        ranks::{distinct_nodes, is_leaving, node_names},
        view::View,
    },
    report::WorkerState,
    state::{JobState, LastMesh, PlanCause},
    vocabulary::{Command, Decision},
};

pub(super) fn decide(
    state: &JobState,
    view: &View,
    limits: &Limits,
    entropy: [u8; 32],
) -> Decision {
    let next = next_mesh(state, view, limits);
    let missing = (!next.enough).then(|| {
        let nodes = distinct_nodes(&next.ranks);
        let absent = if nodes == 0 { absence::forbids_rollback(state, view, limits) } else { None };
        absent.unwrap_or_else(|| missing(state, view, nodes))
    });
    let mut decision = match cause(state, view, limits, &next) {
        Cause::None => Decision::default(),
        Cause::Settling if next.enough => waiting("waiting for starting nodes"),
        Cause::Settling => Decision::default(),
        Cause::Waiting(line) => waiting(line),
        Cause::Evict(workers, cause) => {
            let evict = |worker: WorkerRef| Command::Evict {
                node: worker.node,
                incarnation: worker.incarnation,
                cause: cause.clone(),
                at: view.clock,
                kind: FailureKind::BrokenLinks,
            };
            Vec::from_iter(workers.into_iter().map(evict)).into()
        }
        Cause::Plan(because) => begin(state, view, limits, next, because, entropy),
    };
    decision.waiting = decision.waiting.or(missing);
    decision
}

fn waiting(line: impl Into<String>) -> Decision {
    Decision { waiting: Some(line.into()), ..Decision::default() }
}

/// Plans the `next` mesh, once the leader knows what its ranks hold and that they agree.
fn begin(
    state: &JobState,
    view: &View,
    limits: &Limits,
    next: NextMesh,
    mut because: Because,
    entropy: [u8; 32],
) -> Decision {
    let mut decision = Decision::default();
    if (next.enough && cover::is_uninformed(state, view, &next.ranks))
        || progress::awaits_heartbeats(state, view)
    {
        return decision;
    }
    // Nodes whose digests differ from the majority's are refused before the first plan.
    if let Some(digests) = agreement::common(state, view, &next.ranks) {
        decision.propose(Command::RecordDigests { digests, at: view.clock });
        return decision;
    }
    let members = if next.enough { next.ranks } else { Vec::new() };
    match agreement::canary(state, view, limits, &members) {
        Canary::Unchanged => {}
        Canary::Undecided => return waiting("waiting for the canary digests of all nodes"),
        Canary::Split(refusals) => return refusals.into(),
        Canary::Changed(digests, note) => {
            decision.propose(Command::RecordDigests { digests, at: view.clock });
            because.reason += &format!("; {note}");
        }
    }
    let plan = new_plan(state, view, next.purpose, members, because, entropy);
    decision.commands.push(Command::Plan(plan));
    decision
}

fn new_plan(
    state: &JobState,
    view: &View,
    purpose: Purpose,
    members: Vec<Member>,
    because: Because,
    entropy: [u8; 32],
) -> Plan {
    let only_saves = purpose == Purpose::SaveAndStop;
    let mesh = match memory::in_place(state, view, &members) {
        Some(LastMesh { layout: Some(layout), .. }) if only_saves => Some(*layout),
        _ => layout::planned(state, view, &members, only_saves),
    };
    let shares = mesh.map(|mesh| {
        let micro_batches = state.micro_batches;
        let micro_batches = micro_batches.unwrap_or(state.spec.parallel.micro_batches(mesh));
        Shares::even(micro_batches, mesh.degree())
    });
    let reason = match mesh {
        Some(mesh) => because.reason + &arrangement(state, view, mesh, &members),
        None => because.reason,
    };
    let is_auto = view.pricing.auto().is_some() || state.sealed_mesh.is_some();
    let generation = state.generation().next();
    let mut plan = Plan {
        era: state.era,
        generation,
        members,
        shares,
        key: entropy,
        stop: because.stop,
        purpose,
        reason,
        cause: None,
        shards: if is_auto { mesh.map(|mesh| mesh.shards) } else { None },
        is_excused: false,
        failure: because.failure,
        reached: reached(state, view),
        last_step: view.last_step.min(view.clock),
        noticed: view.clock,
        at: view.clock,
    };
    plan.is_excused = because.suspected && state.counts_as_failure(&plan);
    plan.cause = because.kind.or(state.lost_machine(&plan).map(|_| PlanCause::LostMachine));
    plan
}

/// How the ranks of a plan are arranged, as far as that was asked for, and who is left over.
fn arrangement(state: &JobState, view: &View, mesh: Mesh, members: &[Member]) -> String {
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
        let names = node_names(spare.iter().collect());
        text += &format!("; {} {are} by ({names})", spare.len());
    }
    text
}

/// What keeps the job from training.
fn missing(state: &JobState, view: &View, nodes: usize) -> String {
    let workers = view.live(state).filter_map(|(_, _, heard)| heard).flat_map(|it| it.workers());
    let starting = workers.filter(|worker| worker.state == WorkerState::Starting).count();
    let has_nodes = state.live_nodes().count() >= state.spec.min_nodes as usize;
    if state.incidents.is_starting() && has_nodes && starting > 0 {
        return format!("starting {starting} worker{}", if starting == 1 { "" } else { "s" });
    }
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
             train, and elastic.min_nodes is {min_nodes}. Standbys count if they have the \
             workers for a cp × tp group, and training.global_batch_size is set"
        );
    }
    format!("waiting for nodes: {there} of at least {min_nodes} are ready")
}
