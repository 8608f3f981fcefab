//! Responds to a failed integrity check, in which ranks compare checksums (SDC-1). It quarantines
//! the nodes that a majority has *outvoted*, marks them as suspects, or fails the job.
//! A mismatch causes a rollback: no state after the `trusted` step, the last to pass, may be used.

use std::collections::BTreeSet;

use job_types::{
    NodeId, Step, first_of,
    integrity::{Corruption, QUARANTINED},
};

use crate::{
    failure::FailureKind,
    plan::Restore,
    planner::{exclusion, ranks::is_suspect, view::View},
    report::{SCRIPT_FAILED, WorkerState},
    state::JobState,
    vocabulary::Command,
};

/// Advice for a script whose ranks differ although no node stands out. Only without exact
/// arithmetic may its workers also have different canary digests.
pub(super) const SCRIPT_KERNELS: &str = "kernels that do not give the same bits in every run and \
    process, such as those that Triton autotunes. To train with them, restart with \
    --elastic.reduction=fast --job.reconfigure, which gives up bit-identical results";

const ENGINE_KERNELS: &str = "kernels that do not repeat their bits. To train with them, restart \
    with --elastic.sdc_check_interval=0, which turns these checks off";

const CALLBACKS: &str = "Callbacks that only rank 0 runs, such as on_step, must not change the \
    model, the optimizer or anything that the loss reads. Use after_update, in the same way on \
    every rank";

/// Responds to a failed check, beyond the rollback.
///
/// A script can make ranks differ too, above all in the callbacks that only rank 0 runs. There, a
/// node that is outvoted once is only a suspect. All workers restart, which clears what the script
/// has left in them, and suspects get the last ranks. The next mismatch then follows either the
/// node or rank 0.
pub(super) fn quarantine(state: &JobState, view: &View) -> Vec<Command> {
    let Some(found) = view.corruption(state) else { return Vec::new() };
    let is_script = view.settings.is_script();
    let at = view.clock;
    let names_culprits = found.mismatch.outvoted && !outvotes_most_nodes(state, found);
    // Suspects are judged before the next plan and recorded after it, so no check counts twice.
    let is_before_plan = state.is_sealed();
    if is_before_plan && let Some(failure) = fail_if_repeated(state, view, found) {
        return vec![failure];
    }
    let respond = |name: &NodeId| {
        let node = name.clone();
        let incarnation = state.nodes.get(name)?.incarnation;
        let failed_again = is_before_plan && is_suspect(state, name) && !has_rank_0(state, name);
        if names_culprits && (!is_script || failed_again) {
            let cause = format!(
                "{QUARANTINED} after {found}. Replace the machine, or repair it and run \
                 `elastic readmit {name}`"
            );
            let kind = FailureKind::Quarantined;
            return Some(Command::Refuse { node, incarnation, cause, at, kind });
        }
        let cause =
            format!("an integrity check failed at step {}. It stays, as a suspect", found.step);
        (!is_before_plan).then_some(Command::Tolerate { node, incarnation, cause, at })
    };
    // Starting over could throw away weeks, so that is for the user to decide.
    let is_untrusted = |oldest: &&Step| found.trusted.0 > 0 && **oldest > found.trusted;
    let oldest = state.checkpoints.keys().next().filter(is_untrusted);
    let failure = oldest.map(|oldest| Command::Fail {
        why: format!(
            "{found}, but the oldest checkpoint is of step {oldest}. Remove the faulty node, then \
             restart to continue from the newest checkpoint anyway, or with --fresh to start over"
        ),
        final_: true,
        at,
        kind: FailureKind::Other,
    });
    found.mismatch.nodes.iter().filter_map(respond).chain(failure).collect()
}

fn mesh_nodes(state: &JobState) -> BTreeSet<&NodeId> {
    state.sealed_members.iter().map(|worker| &worker.node).collect()
}

/// BLAME-1: whether so many nodes are outvoted that hardware is an unlikely cause. The only node of
/// a mesh is still blamed if another can replace it, or if the kernels have passed a check before.
fn outvotes_most_nodes(state: &JobState, found: &Corruption) -> bool {
    let outvoted = &found.mismatch.nodes;
    let nodes = mesh_nodes(state).len();
    let has_standby = state.live_nodes().any(|(name, _)| !outvoted.contains(name));
    let may_be_kernels = nodes > 1 || (!has_standby && points_to_kernels(state, found));
    found.mismatch.outvoted && 2 * outvoted.len() > nodes && may_be_kernels
}

fn has_rank_0(state: &JobState, node: &NodeId) -> bool {
    state.sealed_members.first().is_some_and(|worker| worker.node == *node)
}

/// Fails the job if the steps that a rollback repeats fail a check again, and no node is to blame.
fn fail_if_repeated(state: &JobState, view: &View, found: &Corruption) -> Option<Command> {
    let Corruption { step, trusted, mismatch, .. } = found;
    let is_script = view.settings.is_script();
    let restore = &state.seal.as_ref()?.restore;
    let is_redone = (!matches!(restore, Restore::Live { .. }) && restore.step() == *step)
        || state.incidents().iter().any(|of| of.steps_redone > 0 && *trusted < of.committed);
    // SDC-1: only a rollback removes an unchecked checkpoint, from which a restart would resume.
    if !is_redone || state.checkpoints.keys().any(|saved| saved > trusted) {
        return None;
    }
    let fail = |why, kind| Command::Fail { why, final_: true, at: view.clock, kind };
    let has_suspects = state.live_nodes().any(|(node, _)| is_suspect(state, node));
    let is_widespread = outvotes_most_nodes(state, found);
    // A script that changes rank 0 outvotes one node, which may be the only one.
    let may_follow_rank_0 = is_script && mismatch.nodes.len() == 1;
    if mismatch.outvoted && (!is_widespread || may_follow_rank_0) {
        let node = mismatch.nodes.iter().find(|node| has_rank_0(state, node))?;
        let why = format!(
            "{SCRIPT_FAILED}: rank 0, now on node {node}, differs from the other ranks at step \
             {step}, again after a rollback. {}",
            script_advice(false)
        );
        return (is_script && has_suspects).then(|| fail(why, FailureKind::Script));
    }
    let is_confirmed = match is_widespread {
        true => has_suspects,
        false => {
            mismatch.nodes.iter().all(|node| is_suspect(state, node))
                && !may_gain_majority(state, view)
        }
    };
    if !is_confirmed {
        return None;
    }
    let nodes = first_of(&Vec::from_iter(&mismatch.nodes), ", ", |node| node.to_string());
    let what = format!(
        "the ranks on {nodes} differ at step {step}, again after a rollback, and no node stands out"
    );
    let blames_kernels = is_widespread || points_to_kernels(state, found);
    if is_script {
        let why = format!("{SCRIPT_FAILED}: {what}. {}", script_advice(blames_kernels));
        return Some(fail(why, FailureKind::Script));
    }
    let why = match blames_kernels {
        true => format!(
            "an integrity check failed: {what}. The likely cause is {ENGINE_KERNELS}. A faulty \
             device is possible too"
        ),
        false => format!(
            "silent data corruption: {what}. Test their hardware, and restart without the faulty \
             node. Another possible cause is {ENGINE_KERNELS}"
        ),
    };
    Some(fail(why, FailureKind::Other))
}

/// Whether a worker is starting or joining, whose checksum could break a tie.
fn may_gain_majority(state: &JobState, view: &View) -> bool {
    let heard = view.live(state).filter_map(|(_, _, heard)| heard);
    let mut workers = heard.flat_map(|heard| heard.workers());
    workers.any(|worker| worker.state == WorkerState::Starting)
        || exclusion::wanted(state, view).len() > state.sealed_members.len()
}

/// Whether nondeterministic kernels are the likely cause: the ranks have never agreed on a
/// computation, or are so many that one faulty node would have been outvoted.
fn points_to_kernels(state: &JobState, found: &Corruption) -> bool {
    let is_first_check = found.trusted == Step(0) || found.trusted == found.step;
    let could_outvote = state.mesh().degree() > 2 && mesh_nodes(state).len() > 2;
    !found.mismatch.in_state && (is_first_check || could_outvote)
}

fn script_advice(blames_kernels: bool) -> String {
    match blames_kernels {
        true => format!("The likely cause is {SCRIPT_KERNELS}. {CALLBACKS}"),
        false => format!(
            "{CALLBACKS}. If the script already does, test the hardware. Another possible cause \
             is {SCRIPT_KERNELS}"
        ),
    }
}
