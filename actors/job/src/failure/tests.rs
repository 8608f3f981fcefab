use job_types::{Era, Incarnation, Step, StoreId, codec};

use super::*;
use crate::{plan::Timestamp, replicated::StateMachine, spec::JobSpec, vocabulary::Command};

const AT: Timestamp = Timestamp(7);
const DIVERGENCE: Divergence = Divergence { first: Step(12), last: Step(31) };
const DIVERGED: &str = "training diverged: the loss or gradient was not finite from step 12 to \
                        step 31. A restart resumes from the last healthy checkpoint";

/// Causes whose wording suggests a kind.
const CAUSES: [(&str, FailureKind); 6] = [
    ("quarantined after silent data corruption at step 4", FailureKind::Quarantined),
    ("the canary step gives the digest 01 there", FailureKind::CanaryMismatch),
    ("its tensor connections broke again", FailureKind::BrokenLinks),
    ("it left", FailureKind::Left),
    ("the job stopped", FailureKind::JobStopped),
    ("its worker cannot run: quarantined", FailureKind::Other),
];

fn name() -> NodeId {
    NodeId::new("n1").unwrap()
}

fn admit(boot: u64) -> Command {
    let (store, address) = (StoreId(uuid::Uuid::nil()), ([127, 0, 0, 1], 4000).into());
    Command::Admit { node: name(), store, boot, address, slots: 1, pid: 1, at: AT }
}

/// A job of one node after `command` has passed through the log and a snapshot.
fn after(command: Command) -> (JobState, Event) {
    let mut state = JobState::found(JobSpec::plain(), Era(0), AT);
    state.execute(admit(1));
    let entry = codec::encode(&state.pack(vec![command]));
    let mut events = StateMachine::apply(&mut state, codec::decode(&entry).unwrap());
    assert_eq!(JobState::restore(&state.snapshot()).as_ref(), Ok(&state));
    (state, events.remove(0))
}

fn fail(why: &str, kind: FailureKind) -> Command {
    Command::Fail { why: why.into(), final_: true, at: AT, kind }
}

fn evict(cause: &str, kind: FailureKind) -> Command {
    Command::Evict { node: name(), incarnation: Incarnation(1), cause: cause.into(), at: AT, kind }
}

fn refuse(cause: &str, kind: FailureKind) -> Command {
    Command::Refuse { node: name(), incarnation: Incarnation(1), cause: cause.into(), at: AT, kind }
}

#[test]
fn a_job_failure_has_its_kind_whatever_the_text() {
    let diverged = FailureKind::Diverged(DIVERGENCE);
    for (kind, why) in [(diverged, "reworded"), (FailureKind::Other, DIVERGED)] {
        let (state, event) = after(fail(why, kind));
        assert_eq!((state.failure(), event.failure_kind(&state)), (Some(kind), Some(kind)));
    }
}

#[test]
fn a_removal_has_its_kind_whatever_the_text() {
    for (cause, _) in CAUSES {
        for (_, kind) in CAUSES {
            let (state, event) = after(evict(cause, kind));
            assert_eq!(state.removal(&name()), Some(kind));
            let blames = matches!(event, Event::NodeEvicted { .. });
            assert_eq!(blames, kind != FailureKind::JobStopped, "{kind:?}, {cause}");

            let (mut state, event) = after(refuse(cause, kind));
            let mut next = JobState::found(JobSpec::plain(), Era(1), AT);
            next.inherit_history(&state);
            assert_eq!(next.is_quarantined(&name()), kind == FailureKind::Quarantined, "SDC-1");

            // An agent may see the event only after the node has returned.
            state.execute(admit(2));
            assert_eq!((state.removal(&name()), event.failure_kind(&state)), (None, Some(kind)));
        }
    }
}
