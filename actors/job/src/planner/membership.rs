//! Who is in the group: deaths by LS-2, arrivals and departures.

use std::{cell::LazyCell, collections::BTreeSet, time::Duration};

use job_types::NodeId;

use crate::{
    failure::FailureKind,
    plan::Timestamp,
    planner::{
        Limits, absence, handover, idle,
        pool::{self, Exclusion, Reason},
        progress,
        ranks::{has_notice, workers_of_plan},
        savers::savers,
        uploads::{self, Save},
        view::{Heard, View},
    },
    state::{JobState, Node, Phase, Standing},
    vocabulary::{Command, Heartbeat},
};

/// Why the agents of a job that has stopped are gone.
const STOPPED: &str = "the job stopped";

pub(super) fn deaths(state: &JobState, view: &View, limits: &Limits) -> Vec<Command> {
    let dead = view.certainly_dead();
    let training: LazyCell<BTreeSet<&NodeId>, _> =
        LazyCell::new(|| workers_of_plan(state).map(|worker| &worker.node).collect());
    let is_transferring = LazyCell::new(|| progress::is_transferring(state, view));
    let can_save = LazyCell::new(|| !savers(state, view).is_empty());
    let uploading = LazyCell::new(|| uploads::needed_nodes(state, view, limits));
    // STOP-5: a leaving node uses its time.
    let finishes_upload = |name| {
        // A new leader may not have heard the node yet.
        let beat = view.heartbeat(name);
        beat.is_none_or(|beat| beat.time_left != Some(Duration::ZERO) && uploading.contains(name))
    };
    let awaited: LazyCell<BTreeSet<&NodeId>, _> = LazyCell::new(|| {
        absence::awaited(state, view, limits).into_iter().map(|of| &of.node).collect()
    });
    // A process start that was admitted in place of another has not been heard
    // under its new standing.
    let begun = view.leader_since.max(view.evicted_at);
    let mut commands = Vec::new();
    for (name, node, heard) in view.live(state) {
        let silent = view.now.saturating_sub(heard.map_or(begun, |heard| heard.at));
        let suspected = silent > limits.suspect
            && *name != view.me
            && !view.late
            && !is_replaced(view, name, node);
        let mut kind = FailureKind::Other;
        let cause = if !dead.is_empty() && dead.contains(&(name.clone(), node.boot)) {
            "its process is gone: connection reset, reconnect refused".to_owned()
        } else if suspected {
            kind = FailureKind::Silent;
            format!(
                "no heartbeat for {} ms (timeout {} ms)",
                silent.as_millis(),
                limits.suspect.as_millis()
            )
        } else if node.standing == Standing::Leaving
            && !training.contains(name)
            && has_left(state, view, name, || *can_save)
            && !finishes_upload(name)
            && !may_vote(view, node)
            && !*is_transferring
            && !idle::is_gathering(state, view, limits)
            && (state.is_sealed() || !awaited.contains(name))
        {
            kind = FailureKind::Left;
            "it left".to_owned()
        } else {
            continue;
        };
        let exited = state.phase == Phase::Stopped && kind != FailureKind::Left;
        let (kind, cause) =
            if exited { (FailureKind::JobStopped, STOPPED.to_owned()) } else { (kind, cause) };
        let (node, incarnation, at) = (name.clone(), node.incarnation, view.clock);
        commands.push(Command::Evict { node, incarnation, cause, at, kind });
    }
    commands
}

/// Admits nodes again that were evicted on a suspicion, and are heard (GRAY-1). One with broken
/// links first has to be planned out.
pub(super) fn returns(state: &JobState, view: &View, limits: &Limits) -> Vec<Command> {
    let is_back = |heard: &&Heard| {
        let name = &heard.heartbeat.node;
        state.may_return(name)
            && state.nodes.get(name).is_some_and(|node| heard.is_from(node))
            && view.now.saturating_sub(heard.at) <= limits.suspect
            && (state.removal(name) == Some(FailureKind::Silent)
                || workers_of_plan(state).all(|worker| worker.node != *name))
    };
    view.heard.values().filter(is_back).map(|heard| admit(&heard.heartbeat, view.clock)).collect()
}

fn admit(report: &Heartbeat, at: Timestamp) -> Command {
    let Heartbeat { store, boot, address, slots, pid, .. } = *report;
    Command::Admit { node: report.node.clone(), store, boot, address, slots, pid, at }
}

/// Says of nodes that come and go that they stand by, and for how long (LS-2).
pub(super) fn held_back(state: &JobState, view: &View) -> Vec<Command> {
    if view.trust.is_empty() {
        return Vec::new();
    }
    let announce = |Exclusion { node, reason }| {
        let Reason::Unstable { stays, pause } = reason else { return None };
        let incarnation = state.nodes.get(&node).filter(|known| !known.held_back)?.incarnation;
        let pause_micros = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        Some(Command::HoldBack { node, incarnation, stays, pause_micros, at: view.clock })
    };
    pool::eligible(state, view).exclusions.into_iter().filter_map(announce).collect()
}

/// Whether its store speaks under a newer process start, which is about to be admitted.
fn is_replaced(view: &View, name: &NodeId, node: &Node) -> bool {
    view.heartbeat(name).is_some_and(|report| {
        report.boot != node.boot && report.store == node.store && report.incarnation.is_none()
    })
}

/// Whether the job has no further use for a leaving node that its newest plan goes without.
/// `can_save` says that the job would save what the node holds.
fn has_left(state: &JobState, view: &View, name: &NodeId, can_save: impl Fn() -> bool) -> bool {
    // STORE-5: a node offers the state of an earlier era once it knows the newest plan.
    let may_offer = view.heartbeat(name).is_some_and(|beat| {
        beat.incarnation.is_none()
            || (beat.offer.is_some() && beat.generation != state.generation())
    });
    let Some(plan) = &state.plan else { return !may_offer };
    let is_needed = match plan.members.is_empty() {
        true => handover::holds_unsaved(state, view, name) && can_save(),
        // STOP-3: its upload may yet be the one that arrives, or it may help with the next one.
        false => {
            let may_help = state.is_preempted(name) || state.holders().any(|of| of.node == *name);
            let may_save = uploads::planned_save(state, view) == Some(Save::Pending)
                || has_notice(state, &plan.members);
            !state.is_sealed() || (may_help && may_save)
        }
    };
    !may_offer && !is_needed
}

/// With a vote, it would take a majority along that other losses have left (CG).
fn may_vote(view: &View, node: &Node) -> bool {
    view.voters.as_ref().is_none_or(|voters| voters.contains(&node.store.raft_id()))
}

pub(super) fn arrivals(state: &JobState, view: &View) -> Vec<Command> {
    let at = view.clock;
    let mut commands = Vec::new();
    // Who asked for the stop is on its way out: a start before it is gone would
    // meet the same wish again.
    let stopped = state.can_start();
    let wished = |(name, node): (&NodeId, &Node)| {
        let heard = view.heard.get(name).filter(|heard| heard.is_from(node));
        heard.is_some_and(|heard| heard.heartbeat.stop_job)
    };
    if stopped && state.live_nodes().any(wished) {
        return commands;
    }
    let mut arrives = false;
    for heard in view.heard.values() {
        let report = &heard.heartbeat;
        let known = state.nodes.get(&report.node);
        match known {
            Some(node) if node.boot == report.boot => continue,
            Some(_) if state.is_quarantined(&report.node) => continue,
            // The name is taken by a live node with another store.
            Some(node) if node.is_live() && node.store != report.store => continue,
            _ => {}
        }
        // What has an incarnation was admitted once, and another took its place: a
        // late beat of a process start that is gone (ID-2).
        if report.incarnation.is_some() {
            continue;
        }
        // STOP-2: a node that is leaving may bring state from the previous era.
        if report.leaving && (stopped || report.workers.is_empty()) {
            continue;
        }
        commands.push(admit(report, at));
        if stopped {
            commands.push(Command::Start { at });
        }
        if stopped && !arrives {
            // RES-1: they exited as they were told to, so they are not to be missed later.
            commands.extend(state.live_nodes().map(|(name, node)| Command::Evict {
                node: name.clone(),
                incarnation: node.incarnation,
                cause: STOPPED.into(),
                at,
                kind: FailureKind::JobStopped,
            }));
        }
        arrives = true;
    }
    commands
}

/// Members that ask to leave, or to stop the job.
pub(super) fn wishes(state: &JobState, view: &View) -> Vec<Command> {
    let (at, mut commands) = (view.clock, Vec::new());
    for (name, node, heard) in view.live(state) {
        let Some(heard) = heard else { continue };
        let report = &heard.heartbeat;
        if heard.heartbeat.preempted && !state.is_preempted(name) {
            let incarnation = node.incarnation;
            commands.push(Command::RecordPreemption { node: name.clone(), incarnation, at });
        }
        if node.standing == Standing::Active && report.leaving {
            commands.push(Command::Leave { node: name.clone(), incarnation: node.incarnation, at });
        }
        commands.extend(report.stop_job.then_some(Command::StopJob { at }));
    }
    commands
}

/// The state would be lost with the last nodes that can write, so the job saves and stops.
pub(super) fn nobody_stays(state: &JobState, view: &View) -> Vec<Command> {
    // A node that is only too slow for a notice may still carry the job on.
    let may_write = |(name, node): (&NodeId, &Node)| {
        node.standing == Standing::Active && view.has_written_for(name, Duration::ZERO)
    };
    let all_leave = state.live_nodes().next().is_some()
        && state.all_writers_leave()
        && !state.live_nodes().any(may_write);
    Vec::from_iter(all_leave.then_some(Command::StopJob { at: view.clock }))
}
