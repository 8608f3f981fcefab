//! Chooses a node's last messages and exit code once its agent has ended. `Received` holds the
//! signals, preemption notice and GPU fault that the node has seen. `Hold` is the marker of
//! `elastic stop --hold`. A `Departure` is a stop because all nodes were drained or got a signal.

use actors::agent::{Ended, Outcome};
use common::{console, exit::Exit};
use job::{
    failure::FailureKind,
    overview::Overview,
    state::{JobState, Phase, Standing, StopCause},
};
use job_types::NodeId;
use settings::Config;

use super::{
    machine::signals::Received,
    messages::{closing, explosion},
};
use crate::{
    command::{fail, hold::Hold},
    launch::role,
};

/// Prints the last lines, exports, and returns the exit code, which is `success` if all finished.
pub(super) fn conclude(
    ended: &Ended,
    kind: FailureKind,
    node: &NodeId,
    config: &Config,
    hold: &Hold,
    received: &Received,
    success: Exit,
) -> Exit {
    let had_notice = || received.preempted.get().is_some();
    // Ask for a replacement if this node's fault has stopped the job, or if its preemption notice
    // came too late for the job to record it.
    if (is_faulty(&ended.outcome, kind, received) || had_notice())
        && let Some(state) = &ended.state
        && matches!(state.phase, Phase::Stopped | Phase::Failed { final_: false, .. })
        && state.stop_in_force() == Some(StopCause::Departure)
    {
        hold.ask_for_nodes_promptly(Overview::of(state));
    }
    // `alone`: no `--standalone` launcher prints for this node. `speaks`: it reports for the job.
    let alone = role().ends_command();
    if ended.speaks {
        closing::farewell(ended, kind, config);
    }
    // A node that found the job finished in the ledger has no report of it.
    if ended.speaks && ended.outcome == Outcome::Finished && ended.state.is_none() {
        closing::finished_earlier(config);
    }
    if let Some(why) = explosion::verdict(ended, config) {
        if alone && ended.speaks {
            let _ = closing::leave_weights(config);
        }
        return if ended.speaks || alone {
            fail(Exit::DoNotRequeue, &why)
        } else {
            Exit::DoNotRequeue
        };
    }
    if let (Some(why), Outcome::Left | Outcome::Stopped) = (received.dead_gpu.get(), &ended.outcome)
    {
        let advice = format!("Without a reboot, it may then need `elastic readmit {node}`");
        return fail(Exit::NodeUnfit, &format!("node {node} has left the job: {why}. {advice}"));
    }
    let is_held = match ended.outcome {
        Outcome::Stopped => hold.was_seen() || hold.is_set_promptly(),
        Outcome::Left => hold.was_seen(),
        _ => false,
    };
    if is_held {
        return if alone || ended.speaks { hold.refuse() } else { Exit::Interrupted };
    }
    closing::last_line(ended, node).filter(|_| alone).inspect(|line| console::out(line));
    let has_checkpoint = ended.state.as_ref().is_none_or(|state| state.spec.checkpoints);
    let is_preempted_in = |job: &JobState| is_preempted(job, node, had_notice());

    match &ended.outcome {
        Outcome::Finished if alone && ended.speaks => {
            match closing::leave_result(config, has_checkpoint) {
                Exit::Finished => success,
                exit => exit,
            }
        }
        Outcome::Finished => success,
        Outcome::Stopped if ended.state.as_deref().is_some_and(is_preempted_in) => Exit::Left,
        Outcome::Stopped | Outcome::Interrupted => Exit::Interrupted,
        Outcome::Left => Exit::Left,
        Outcome::Fenced(_) if !alone => Exit::Fenced,
        Outcome::Fenced(why) => fail(
            Exit::Fenced,
            &format!("node {node} was removed from the job: {why}; start it again to rejoin"),
        ),
        Outcome::Refused(why) => {
            let (status, line) = refusal(node, kind, why, config.is_script());
            fail(status, &line)
        }
        Outcome::Failed(why, final_) => {
            let exit = if *final_ { Exit::DoNotRequeue } else { Exit::Failed };
            match ended.speaks || alone {
                true => fail(exit, why),
                false => exit,
            }
        }
    }
}

/// Whether `--restart` must not start this node again, whatever its exit code. That includes a job
/// that failed while it saved for a stop, unless it was a `Departure` and this node is faulty.
pub(super) fn stays_out(ended: Option<&Ended>, kind: FailureKind, received: &Received) -> bool {
    let job = ended.and_then(|ended| ended.state.as_ref());
    let outcome = ended.map(|ended| &ended.outcome);
    let has_left = job.is_some() && outcome == Some(&Outcome::Left);
    let has_failed_to_stop = match (outcome, job.and_then(|job| job.stop_in_force())) {
        (Some(Outcome::Failed(..)), Some(StopCause::Request)) => true,
        (Some(failed @ Outcome::Failed(..)), Some(StopCause::Departure)) => {
            !is_faulty(failed, kind, received)
        }
        _ => false,
    };
    let is_alone = role().ends_command();
    received.preempted.get().is_some()
        || has_failed_to_stop
        || (is_alone && (received.any() || has_left || kind == FailureKind::Quarantined))
}

/// Whether this node has left because of its own GPU, disk or data.
fn is_faulty(outcome: &Outcome, kind: FailureKind, received: &Received) -> bool {
    received.dead_gpu.get().is_some()
        || kind == FailureKind::Data
        || matches!(outcome, Outcome::Fenced(_) | Outcome::Refused(_))
}

/// Whether nobody asked this node for the stop, so that a scheduler should start it again: it had
/// a preemption notice, or it joined while all others were leaving.
fn is_preempted(job: &JobState, node: &NodeId, had_notice: bool) -> bool {
    let stays = job.nodes.get(node).is_some_and(|node| node.standing == Standing::Active);
    job.stopped_by_departures() && (had_notice || stays)
}

/// The exit code and the message of a node that the job refused.
fn refusal(node: &NodeId, kind: FailureKind, why: &str, is_script: bool) -> (Exit, String) {
    let why = match kind {
        // The job goes on, and the scheduler should find it another machine.
        FailureKind::Quarantined => return (Exit::Left, format!("node {node} is {why}")),
        FailureKind::CanaryMismatch if is_script => {
            "its script, packages, thread count, initial weights or hardware differ from the other \
             nodes'. To apply a change, restart all nodes. If it uses autotuned kernels, such as \
             Triton's, restart them with --elastic.reduction=fast --job.reconfigure"
        }
        _ => why,
    };
    (Exit::NodeUnfit, format!("node {node} was refused by the job: {why}"))
}

#[cfg(test)]
mod tests {
    use job::{plan::Timestamp, vocabulary::Command};
    use job_types::{Era, Incarnation, StoreId};

    use super::*;

    fn spec() -> job::spec::JobSpec {
        let spec = serde_json::json!({
            "job": uuid::Uuid::nil(), "config": "", "config_digest": vec![0; 32], "min_nodes": 1,
            "max_nodes": 2, "total_steps": 1, "sharding": layouts::Sharding::Replicated,
            "parallel": layouts::mesh::Parallel::default(), "max_failures": 1, "max_preemptions": 1,
            "exact": true, "checkpoints": true, "keep_latest_k": 1, "encrypt_tensors": false,
            "authority": "", "join_secret": "",
        });
        serde_json::from_value(spec).unwrap()
    }

    const AT: Timestamp = Timestamp(0);

    fn admit(node: &NodeId, boot: u64) -> Command {
        Command::Admit {
            node: node.clone(),
            store: StoreId(uuid::Uuid::nil()),
            boot,
            address: ([127, 0, 0, 1], 1).into(),
            slots: 1,
            pid: 1,
            at: AT,
        }
    }

    #[test]
    fn a_failure_is_restarted_unless_it_was_the_save_of_a_stop_or_a_drain() {
        let node = NodeId::new("a").unwrap();
        let leave = Command::Leave { node: node.clone(), incarnation: Incarnation(1), at: AT };
        let stop = Command::StopJob { at: AT };
        let resume = [Command::Stopped { at: AT }, admit(&node, 2), Command::Start { at: AT }];
        for (commands, kind, expected) in [
            (vec![], FailureKind::Other, false),
            (vec![stop.clone()], FailureKind::Other, true),
            (vec![leave.clone(), stop.clone()], FailureKind::Other, true),
            (vec![leave, stop.clone()], FailureKind::Data, false),
            ([&[stop], &resume[..]].concat(), FailureKind::Other, false),
        ] {
            let case = format!("{commands:?}, {kind:?}");
            let mut job = JobState::found(spec(), Era(0), AT);
            for command in [admit(&node, 1)].into_iter().chain(commands) {
                job.execute(command);
            }
            let outcome = Outcome::Failed("the save failed".into(), false);
            let ended =
                Ended { outcome, state: Some(job.into()), speaks: true, kind: Default::default() };
            assert_eq!(stays_out(Some(&ended), kind, &Received::default()), expected, "{case}");
        }
    }

    #[test]
    fn a_node_that_joins_during_the_save_of_preempted_nodes_is_preempted_too() {
        let [a, b] = ["a", "b"].map(|name| NodeId::new(name).unwrap());
        let at = AT;
        for a_leaves in [false, true] {
            let mut job = JobState::found(spec(), Era(0), at);
            job.execute(admit(&a, 1));
            if a_leaves {
                job.execute(Command::Leave { node: a.clone(), incarnation: Incarnation(1), at });
            }
            job.execute(Command::StopJob { at });
            job.execute(admit(&b, 1));
            let found = [(&a, false), (&a, true), (&b, false)];
            let found = found.map(|(node, had_notice)| is_preempted(&job, node, had_notice));
            assert_eq!(found, [false, a_leaves, a_leaves]);
        }
    }

    #[test]
    fn the_kind_of_a_refusal_decides_the_exit_code_and_the_advice() {
        let node = NodeId::new("a").unwrap();
        let refuse = |kind, why| refusal(&node, kind, why, true);
        assert_eq!(refuse(FailureKind::Quarantined, "reworded").0, Exit::Left);
        assert!(refuse(FailureKind::CanaryMismatch, "reworded").1.contains("its script"));
        let (exit, line) = refuse(FailureKind::Other, "quarantined canary");
        assert_eq!(exit, Exit::NodeUnfit);
        assert_eq!(line, "node a was refused by the job: quarantined canary");
    }
}
