//! The leader's view together with the workers' [`Health`], and the response to corruption (SDC-1).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use crate::{
    Generation, NodeId, Step, Token, WorkerId,
    failure::{FailureKind, legacy},
    health::{Health, NodeHealth},
    integrity::{Corruption, QUARANTINED},
    plan::{Restore, Shard, WorkerRef},
    planner::{View, first_of, mesh},
    report::{SCRIPT_FAILED, WorkerReport, WorkerState},
    state::JobState,
    unstable::{Command, JobSettings, links::Diagnosis},
};

/// All that the leader has heard.
pub(crate) struct Observed<'a> {
    pub(crate) view: &'a View,
    /// From the same heartbeats as [`View::heard`].
    pub(crate) health: &'a BTreeMap<NodeId, NodeHealth>,
    /// The kinds of the fatal errors in those heartbeats.
    pub(crate) failures: &'a BTreeMap<NodeId, Vec<(WorkerId, FailureKind)>>,
    /// The machines that sent those heartbeats.
    pub(crate) machines: &'a BTreeMap<NodeId, crate::unstable::hosts::MachineId>,
    /// Leaving nodes whose heartbeats say that they have time for another step.
    pub(crate) training_on: &'a BTreeSet<NodeId>,
    /// Checkpoints that are being verified.
    pub(crate) verifying: &'a BTreeSet<Step>,
    /// Checkpoints that wait for `checkpoint.command` (CMD-1).
    pub(crate) retained: &'a BTreeSet<Step>,
    pub(crate) settings: &'a JobSettings,
    /// The newest generation that has stopped early at a step whose save had begun, and that step.
    pub(crate) stops_after_save: Option<(Generation, Step)>,
    /// The newest that any node has reported.
    pub(crate) diagnosis: Option<&'a Diagnosis>,
    pub(crate) absences: &'a super::absence::Absences,
    pub(crate) pricing: &'a super::pricing::Pricing,
}

impl Deref for Observed<'_> {
    type Target = View;

    fn deref(&self) -> &View {
        self.view
    }
}

impl<'a> Observed<'a> {
    pub(super) fn health(&self, state: &JobState, worker: &WorkerRef) -> Option<&'a Health> {
        let (_, health) =
            self.health.get(&worker.node)?.iter().find(|(id, _)| *id == worker.worker)?;
        self.worker(state, worker).map(|_| health)
    }

    /// The fatal error of a worker on `node`, if it has one.
    pub(super) fn fatal_error<'w>(
        &self,
        node: &NodeId,
        worker: &'w WorkerReport,
    ) -> Option<(FailureKind, &'w str)> {
        let WorkerState::Fatal(why) = &worker.state else { return None };
        let named =
            self.failures.get(node).into_iter().flatten().find(|(id, _)| *id == worker.worker);
        Some((named.map_or_else(|| legacy::fatal_error(why), |(_, kind)| *kind), why))
    }

    /// The shards of a worker that reports them.
    pub(super) fn shards(&self, state: &JobState, worker: &WorkerRef) -> &'a [Shard] {
        self.health(state, worker).map_or(&[], |health| &health.shards)
    }

    /// Whether any worker holds more than its own shard.
    pub(super) fn has_copies(&self) -> bool {
        self.health.values().flatten().any(|(_, health)| health.shards.len() > 1)
    }

    /// The check that the newest sealed generation failed. The next seal settles it.
    pub(crate) fn corruption(&self, state: &JobState) -> Option<&'a Corruption> {
        let link = state.chain.last()?;
        let token = Token { job: state.spec.job, era: link.era, generation: link.generation };
        let workers = self.health.values().flatten();
        workers
            .filter_map(|(_, health)| health.corruption.as_ref())
            .find(|found| found.token == token)
    }
}

/// Whether a failed check has named the node, without enough evidence to remove it. Checks need
/// exact arithmetic, and only without that is a node tolerated for its canary digest.
pub(super) fn is_suspect(state: &JobState, node: &NodeId) -> bool {
    state.spec.exact && state.nodes.get(node).is_some_and(|node| node.differs)
}

/// Responds to a failed check, beyond the rollback.
///
/// A script can make ranks differ too, above all in the callbacks that only rank 0 runs. There, a
/// node that is outvoted once is only a suspect. All workers restart, which clears what the script
/// has left in them, and suspects get the last ranks. The next mismatch then follows either the
/// node or rank 0.
pub(super) fn quarantine(state: &JobState, view: &Observed) -> Vec<Command> {
    let Some(found) = view.corruption(state) else { return Vec::new() };
    let config = serde_json::from_str(&state.spec.config).unwrap_or(serde_json::Value::Null);
    let (is_script, at) = (config["job"]["script"].is_string(), view.clock);
    // Suspects are judged before the next plan and recorded after it, so no check counts twice.
    let is_judged = state.is_sealed();
    if is_judged && let Some(failure) = repeated(state, view, found, is_script) {
        return vec![failure];
    }
    let respond = |name: &NodeId| {
        let (node, incarnation) = (name.clone(), state.nodes.get(name)?.incarnation);
        let followed_node = is_judged && is_suspect(state, name) && !has_rank_0(state, name);
        if found.mismatch.outvoted && (!is_script || followed_node) {
            let cause = format!(
                "{QUARANTINED} after {found}. Test its hardware; once repaired, it can join under \
                 another --node-id"
            );
            let kind = Some(FailureKind::Quarantined);
            return Some(Command::Refuse { node, incarnation, cause, at, kind });
        }
        let cause =
            format!("an integrity check failed at step {}. It stays, as a suspect", found.step);
        (!is_judged).then_some(Command::Tolerate { node, incarnation, cause, at })
    };
    // Starting over could throw away weeks, so that is for the user to decide.
    let oldest = state
        .checkpoints
        .keys()
        .next()
        .filter(|oldest| found.trusted.0 > 0 && **oldest > found.trusted);
    let failure = oldest.map(|oldest| Command::Fail {
        why: format!(
            "{found}, but the oldest checkpoint is of step {oldest}. Remove the faulty node, then \
             restart to continue from the newest checkpoint anyway, or with --fresh to start over"
        ),
        final_: true,
        at,
        kind: Some(FailureKind::Other),
    });
    found.mismatch.nodes.iter().filter_map(respond).chain(failure).collect()
}

fn has_rank_0(state: &JobState, node: &NodeId) -> bool {
    state.sealed_members.first().is_some_and(|worker| worker.node == *node)
}

/// Fails the job if the steps that a rollback repeats fail a check again, and no node is to blame.
fn repeated(
    state: &JobState,
    view: &Observed,
    found: &Corruption,
    is_script: bool,
) -> Option<Command> {
    let Corruption { step, trusted, mismatch, .. } = found;
    let restore = &state.seal.as_ref()?.restore;
    let is_redone = (!matches!(restore, Restore::Live { .. }) && restore.step() == *step)
        || state.incidents().iter().any(|of| of.steps_redone > 0 && *trusted < of.committed);
    // SDC-1: only a rollback removes an unchecked checkpoint, from which a restart would resume.
    if !is_redone || state.checkpoints.keys().any(|saved| saved > trusted) {
        return None;
    }
    let fail = |why, kind| Command::Fail { why, final_: true, at: view.clock, kind: Some(kind) };
    let advice = "Callbacks that only rank 0 runs, such as on_step, must not change the model, the \
                  optimizer or anything that the loss reads. Use after_update, in the same way on \
                  every rank. If the script already does, test the hardware";
    if mismatch.outvoted {
        let node = mismatch.nodes.iter().find(|node| has_rank_0(state, node))?;
        let why = format!(
            "{SCRIPT_FAILED}: rank 0, now on node {node}, differs from the other ranks at step \
             {step}, again after a rollback. {advice}"
        );
        let has_suspects = state.live_nodes().any(|(node, _)| is_suspect(state, node));
        return (is_script && has_suspects).then(|| fail(why, FailureKind::Script));
    }
    // A worker that is starting or joining may bring a majority.
    let heard = view.live(state).filter_map(|(_, _, heard)| heard);
    let mut workers = heard.flat_map(|heard| &heard.report.workers);
    if workers.any(|worker| worker.state == WorkerState::Starting)
        || mesh::wanted(state, view).len() > state.sealed_members.len()
        || !mismatch.nodes.iter().all(|node| is_suspect(state, node))
    {
        return None;
    }
    let nodes = first_of(&Vec::from_iter(&mismatch.nodes), ", ", |node| node.to_string());
    let what = format!(
        "the ranks on {nodes} differ at step {step}, again after a rollback, and there is no majority"
    );
    Some(match is_script {
        true => fail(format!("{SCRIPT_FAILED}: {what}. {advice}"), FailureKind::Script),
        false => fail(
            format!(
                "silent data corruption: {what}. Test their hardware, and restart without the \
                     faulty node"
            ),
            FailureKind::Other,
        ),
    })
}
