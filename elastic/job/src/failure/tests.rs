use super::*;
use crate::{
    Era, Incarnation, Step, StoreId, codec,
    command::{Command, Event, LEFT},
    entry::Entry,
    ext::AnyCommand,
    plan::Timestamp,
    reforming::inherit_history,
    replicated::StateMachine,
    report::SCRIPT_FAILED,
    spec::JobSpec,
    state::JobState,
};

const AT: Timestamp = Timestamp(7);
const DIVERGENCE: Divergence = Divergence { first: Step(12), last: Step(31) };
const DIVERGED: &str = "training diverged: the loss or gradient was not finite from step 12 to \
                        step 31. A restart resumes from the last healthy checkpoint";

/// Causes as the releases without kinds worded them.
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
fn after(command: impl Into<AnyCommand>) -> (JobState, Event) {
    let mut state = JobState::found(JobSpec::plain(), Era(0), AT);
    state.apply(admit(1));
    let entry = codec::encode(&Entry::of_any(&state, vec![command.into()]));
    let mut events = StateMachine::apply(&mut state, codec::decode(&entry).unwrap());
    assert_eq!(JobState::restore(&state.snapshot()).as_ref(), Ok(&state));
    (state, events.remove(0))
}

fn fail(why: &str) -> Command {
    Command::Fail { why: why.into(), final_: true, at: AT }
}

fn evict(cause: &str) -> Command {
    Command::Evict { node: name(), incarnation: Incarnation(1), cause: cause.into(), at: AT }
}

fn refuse(cause: &str) -> Command {
    Command::Refuse { node: name(), incarnation: Incarnation(1), cause: cause.into(), at: AT }
}

#[test]
fn a_job_failure_has_its_kind_whatever_the_text() {
    let diverged = FailureKind::Diverged(DIVERGENCE);
    for (kind, why) in [(diverged, "reworded"), (FailureKind::Other, DIVERGED)] {
        let (state, event) = after(fail(why).with_kind(kind));
        assert_eq!((state.failure(), state.kind_of(&event)), (Some(kind), Some(kind)));
    }
}

#[test]
fn a_removal_has_its_kind_whatever_the_text() {
    for (cause, _) in CAUSES {
        for (_, kind) in CAUSES {
            let (state, event) = after(evict(cause).with_kind(kind));
            assert_eq!(state.removal(&name()), Some(kind));
            let blames = matches!(event, Event::NodeEvicted { .. });
            assert_eq!(blames, kind != FailureKind::JobStopped, "{kind:?}, {cause}");

            let (mut state, event) = after(refuse(cause).with_kind(kind));
            let mut next = JobState::found(JobSpec::plain(), Era(1), AT);
            inherit_history(&mut next, &state);
            assert_eq!(
                next.to_live().is_quarantined(&name()),
                kind == FailureKind::Quarantined,
                "SDC-1"
            );

            // An agent may see the event only after the node has returned.
            state.apply(admit(2));
            assert_eq!((state.removal(&name()), state.kind_of(&event)), (None, Some(kind)));
        }
    }
}

#[test]
fn logs_and_snapshots_without_kinds_keep_their_meaning() {
    let (state, _) = after(fail(DIVERGED));
    assert_eq!(state.snapshot(), codec::encode(&state), "the snapshot of an older release");
    assert_eq!(state.failure(), Some(FailureKind::Diverged(DIVERGENCE)));
    for (cause, kind) in CAUSES {
        for (state, _) in [after(evict(cause)), after(refuse(cause))] {
            assert_eq!(state.snapshot(), codec::encode(&state));
            assert_eq!(state.removal(&name()), Some(kind));
        }
    }
    let mut next = JobState::found(JobSpec::plain(), Era(1), AT);
    inherit_history(&mut next, &after(refuse(CAUSES[0].0)).0);
    assert!(next.to_live().is_quarantined(&name()));
}

#[test]
fn stored_kinds_are_read_by_name() {
    let mut bytes = codec::encode(&after(fail("a")).0);
    let ext = r#"{"failure":{"diverged":{"first":12,"last":31}},"removals":{"n1":[1,"left"]}}"#;
    bytes.extend(ext.bytes());
    let state = JobState::restore(&bytes).unwrap();
    assert_eq!(state.failure(), Some(FailureKind::Diverged(DIVERGENCE)));
    assert_eq!(state.to_live().nodes[&name()].removal, Some((Incarnation(1), FailureKind::Left)));
    bytes.pop();
    assert!(JobState::restore(&bytes).is_err());
}

#[test]
fn stored_worker_errors_are_read_from_a_snapshot_and_from_the_history() {
    let stored = r#"{"step":7,"nodes":{
        "n1":{"all":3,"has_fatal":true,"latest":[1,4,true]},
        "n2":{"all":1,"has_fatal":false,"latest":null}}}"#;
    let found = || JobState::found(JobSpec::plain(), Era(1), AT);
    let mut bytes = codec::encode(&found());
    bytes.extend(format!(r#"{{"sealed_to_save":true,"worker_errors":{stored}}}"#).bytes());
    let restored = JobState::restore(&bytes).unwrap();
    assert!(restored.to_live().sealed_to_save);

    let mut history = serde_json::to_value(found().history()).unwrap();
    history["worker_errors"] = serde_json::from_str(stored).unwrap();
    let mut continued = found();
    continued.continue_history(serde_json::from_value(history).unwrap(), "", AT);

    for state in [restored.to_live(), continued.to_live()] {
        assert_eq!(state.most_failing_node(), Some((&name(), 3)));
        assert_eq!(state.worker_errors.with_fatal_errors(), [&name()]);
        assert_eq!(state.worker_errors.excess(&name()), 2);
    }
}

#[test]
fn stored_non_writers_are_read_from_a_snapshot() {
    let mut bytes = codec::encode(&JobState::found(JobSpec::plain(), Era(1), AT));
    bytes.extend(br#"{"non_writers":{"nodes":{"n1":"read-only"},"handed_over":true}}"#);
    let restored = JobState::restore(&bytes).unwrap().to_live();
    assert_eq!(restored.non_writers()[&name()], "read-only");
    assert!(restored.non_writers_handed_over());
}

/// Programs that name no kinds build their texts from these.
#[test]
fn the_public_wordings_are_recognized() {
    assert_eq!(legacy::fatal_error(&DIVERGENCE.to_string()), FailureKind::Diverged(DIVERGENCE));
    assert_eq!(legacy::fatal_error(SCRIPT_FAILED), FailureKind::Script);
    assert_eq!(legacy::build_error(DIVERGED), FailureKind::Other);
    assert_eq!(legacy::removal(LEFT), FailureKind::Left);
    assert_eq!(legacy::removal(crate::integrity::QUARANTINED), FailureKind::Quarantined);
    assert_eq!(legacy::removal(crate::links::BROKEN), FailureKind::BrokenLinks);
}
