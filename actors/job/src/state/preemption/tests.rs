//! Which stops count as a preemption (STOP-4).

use job_types::{Era, Step, StoreId, WorkerId, shares::Shares};

use super::*;
use crate::{
    plan::{Member, Plan, Restore, Seal, WorkerRef},
    report::ResumeTiming,
    spec::JobSpec,
    vocabulary::Command,
};

const AT: Timestamp = Timestamp(0);

/// Applies events such as `join a` and `plan a b`, and returns the cause of the latest stop.
#[track_caller]
fn cause_after(events: &str) -> Option<StopCause> {
    let spec = JobSpec { micro_batches: Some(2), ..JobSpec::plain() };
    let mut job = JobState::found(spec, Era(0), AT);
    for event in format!("join a, join b, plan a b, seal, step, {events}").split(", ") {
        if event == "new era" {
            let past = job.history();
            job = JobState::found(job.spec.clone(), Era(job.era.0 + 1), AT);
            job.continue_history(past, "lost all nodes", AT);
        } else {
            assert!(job.execute(command(&job, event)).is_some(), "{event} of {events}");
        }
    }
    job.stop_cause()
}

fn command(job: &JobState, event: &str) -> Command {
    let mut words = event.split(' ');
    let verb = words.next().unwrap();
    let nodes = Vec::from_iter(words.map(|name| NodeId::new(name).unwrap()));
    let node = || nodes[0].clone();
    let incarnation = || job.nodes[&nodes[0]].incarnation;
    let generation = job.generation();
    let at = AT;
    match verb {
        "join" => {
            let store = StoreId(uuid::Uuid::nil());
            let address = ([127, 0, 0, 1], 1).into();
            Command::Admit { node: node(), store, boot: 1, address, slots: 1, pid: 1, at }
        }
        "notice" => Command::RecordPreemption { node: node(), incarnation: incarnation(), at },
        "leave" => Command::Leave { node: node(), incarnation: incarnation(), at },
        "evict" => {
            let cause = String::new();
            Command::Evict {
                node: node(),
                incarnation: incarnation(),
                cause,
                at,
                kind: Default::default(),
            }
        }
        "plan" => Command::Plan(plan(job, &nodes)),
        "seal" => {
            Command::Seal(Seal { generation, restore: Restore::Initial, reason: String::new(), at })
        }
        "step" => {
            Command::Resume { generation, step: Step(1), timing: ResumeTiming::default(), at }
        }
        "stop" => Command::StopJob { at },
        "stopped" => Command::Stopped { at },
        _ => panic!("{event} is no event"),
    }
}

fn plan(job: &JobState, nodes: &[NodeId]) -> Plan {
    let member = |node: &NodeId| {
        let incarnation = job.nodes[node].incarnation;
        let worker = WorkerRef { node: node.clone(), incarnation, worker: WorkerId(1) };
        Member { worker, slot: 0, pid: 1, address: ([127, 0, 0, 1], 2).into() }
    };
    Plan {
        generation: job.generation().next(),
        members: nodes.iter().map(member).collect(),
        shares: (!nodes.is_empty()).then(|| Shares::even(2, nodes.len() as u32)),
        failure: false,
        reached: Step(1),
        ..crate::era::empty_plan(job.era, AT)
    }
}

#[test]
fn stop_4_a_signal_stops_a_preempted_job_only_after_its_next_step() {
    const ALL_TAKEN: &str = "notice a, leave a, leave b, stop, stopped, new era, join c";
    const ONE_TAKEN: &str = "notice a, leave a, plan, evict a";
    for (before, after, expected) in [
        (ALL_TAKEN, "leave c", StopCause::Preemption),
        (ALL_TAKEN, "leave c, stop, stopped, new era, join d, leave d", StopCause::Preemption),
        (ALL_TAKEN, "plan c, seal, step, leave c", StopCause::Departure),
        (ALL_TAKEN, "plan", StopCause::Request),
        (ALL_TAKEN, "stop, stopped, new era, join d, leave d", StopCause::Departure),
        (ONE_TAKEN, "leave b", StopCause::Preemption),
        (ONE_TAKEN, "new era, join c, leave c", StopCause::Preemption),
        (ONE_TAKEN, "plan b, seal, step, leave b", StopCause::Departure),
        (ONE_TAKEN, "stop, stopped, new era, join c, leave c", StopCause::Departure),
        ("notice a, leave a, plan b, evict a", "leave b", StopCause::Departure),
        ("leave a, plan, evict a", "leave b", StopCause::Departure),
    ] {
        let events = format!("{before}, {after}, stop");
        assert_eq!(cause_after(&events), Some(expected), "{events}");
    }
}

#[test]
fn stop_4_a_late_notice_changes_a_departure_but_not_a_request() {
    assert_eq!(cause_after("leave a, leave b, stop, notice b"), Some(StopCause::Preemption));
    assert_eq!(cause_after("stop, notice b"), Some(StopCause::Request));
}
