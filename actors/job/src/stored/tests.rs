//! Stored bytes give the state that they were written from.

use job_types::{Era, Incarnation, NodeId, Step, StoreId, codec, divergence::Divergence};

use super::{Stored, sentences::without_layout};
use crate::{
    failure::FailureKind,
    hosts::{Cause, Exclusion},
    plan::Timestamp,
    replicated::StateMachine,
    spec::JobSpec,
    state::{Arithmetic, JobState},
    vocabulary::Command,
};

const AT: Timestamp = Timestamp(7);
const DIVERGENCE: Divergence = Divergence { first: Step(12), last: Step(31) };
const DIVERGED: &str = "training diverged: the loss or gradient was not finite from step 12 to \
                        step 31. A restart resumes from the last healthy checkpoint";

/// Causes as they were stored without kinds.
const CAUSES: [(&str, FailureKind); 6] = [
    ("quarantined after silent data corruption at step 4", FailureKind::Quarantined),
    ("the canary step gives the digest 01 there", FailureKind::CanaryMismatch),
    ("its tensor connections broke again", FailureKind::BrokenLinks),
    ("it left", FailureKind::Left),
    ("the job stopped", FailureKind::JobStopped),
    ("its worker cannot run: quarantined", FailureKind::Other),
];

/// Every field of the tail, as the latest release writes it.
const TAIL: &str = concat!(
    r#"{"totals":{"forgotten_failures":2,"first_step":3,"eras":[],"last_step":null,"#,
    r#""stop":"preemption"},"failure":"script","removals":{"n1":[1,"silent"]},"all_left":true,"#,
    r#""saved":[4,5],"distrusted":6,"recovery":["a"],"leavers":[1],"rise":RISE,"checksums":["b","c"],"#,
    r#""hosts":{"failures":[],"latest":null,"#,
    r#""excluded":{"n9":{"cause":"failures","reason":"d","at":6}}},"#,
    r#""worker_errors":{"step":7,"nodes":{"n1":{"all":3,"has_fatal":true,"latest":[1,4,true]}}},"#,
    r#""excused":{"count":1,"since":8,"generation":2},"evicted_leavers":[1],"#,
    r#""left_out":[{"node":"n1","incarnation":1,"worker":2}],"#,
    r#""origin":{"members":["n1"],"waited":{"secs":1,"nanos":0},"unsaved":{"secs":2,"nanos":0}},"#,
    r#""shards":2,"plan_cause":"faster_layout","layout_changes":[9],"sealed_mesh":MESH,"#,
    r#""last_mesh":{"ranks":[{"node":"n1","incarnation":1,"worker":2}],"layout":MESH},"#,
    r#""sealed_to_save":true,"non_writers":{"nodes":{"n1":"e"},"handed_over":true},"#,
    r#""preempted":{"n1":1}}"#,
);

fn name() -> NodeId {
    NodeId::new("n1").unwrap()
}

fn admit(boot: u64) -> Command {
    let store = StoreId(uuid::Uuid::nil());
    let address = ([127, 0, 0, 1], 4000).into();
    Command::Admit { node: name(), store, boot, address, slots: 1, pid: 1, at: AT }
}

fn job_of_one_node(exact: bool) -> JobState {
    let mut state = JobState::found(JobSpec { exact, ..JobSpec::plain() }, Era(0), AT);
    state.execute(admit(1));
    state
}

/// A snapshot without a tail, as the first release wrote it.
fn head_of(state: &JobState) -> Vec<u8> {
    let mut bytes = state.snapshot();
    let (_, tail) = codec::decode_prefix::<super::SnapshotHead>(&bytes).unwrap();
    bytes.truncate(bytes.len() - tail.len());
    bytes
}

/// The job after a log entry with this command, and what the head of its snapshot restores.
fn after(command: Stored) -> [JobState; 2] {
    let mut state = job_of_one_node(true);
    state.apply(codec::decode(&codec::encode(&vec![(0_u32, command)])).unwrap());
    [JobState::restore(&head_of(&state)).unwrap(), state]
}

#[test]
fn a_snapshot_keeps_its_bytes_on_its_way_through_the_state() {
    let rise =
        serde_json::to_string(&job_types::explosion::Rise::new(job_types::Step(2), 1.0)).unwrap();
    let mesh = serde_json::to_string(&layouts::mesh::Mesh::SOLO).unwrap();
    let tail = TAIL.replace("RISE", &rise).replace("MESH", &mesh);
    let plan = Some(crate::era::empty_plan(Era(0), AT));
    let head = head_of(&JobState { plan, ..job_of_one_node(true) });
    let bytes = [&head, tail.as_bytes()].concat();

    let state = JobState::restore(&bytes).unwrap();
    assert!(
        state.is_preempted(&name()) && state.nodes[&name()].was_removed_for(FailureKind::Silent)
    );
    let snapshot = state.snapshot();
    assert_eq!(std::str::from_utf8(&snapshot[head.len()..]), Ok(tail.as_str()));
    assert_eq!(snapshot, bytes);
}

#[test]
fn the_fields_of_an_adoption_and_of_a_wait_for_replacements_keep_their_bytes() {
    let tail = concat!(
        r#"{"totals":{"forgotten_failures":0,"first_step":0,"eras":[],"last_step":null,"#,
        r#""awaits_replacements":true,"may_have_trained":true,"steps_redone_is_lower_bound":true},"#,
        r#""failure":null,"removals":{},"idle_seals":[{"era":1,"generation":1,"restore":5}],"#,
        r#""origin":{"members":[],"waited":{"secs":0,"nanos":0},"unsaved":{"secs":2,"nanos":0},"#,
        r#""step":9,"is_behind":true}}"#,
    );
    let head = head_of(&job_of_one_node(true));
    let snapshot = JobState::restore(&[&head, tail.as_bytes()].concat()).unwrap().snapshot();
    assert_eq!(std::str::from_utf8(&snapshot[head.len()..]), Ok(tail));
}

#[test]
fn a_snapshot_tells_a_tolerated_node_from_a_suspect() {
    for (exact, arithmetic) in [(false, Arithmetic::Tolerated), (true, Arithmetic::Suspect)] {
        let mut state = job_of_one_node(exact);
        let incarnation = Incarnation(1);
        state.execute(Command::Tolerate { node: name(), incarnation, cause: "a".into(), at: AT });
        assert_eq!(state.nodes[&name()].arithmetic, arithmetic);
        assert_eq!(JobState::restore(&state.snapshot()), Ok(state));
    }
}

#[test]
fn the_notice_of_an_earlier_incarnation_stays_in_the_snapshot_and_has_no_effect() {
    let mut state = job_of_one_node(true);
    state.execute(Command::RecordPreemption { node: name(), incarnation: Incarnation(1), at: AT });
    state.execute(admit(2));
    assert!(!state.is_preempted(&name()));
    assert!(state.snapshot().ends_with(br#""preempted":{"n1":1}}"#));
}

#[test]
fn logs_and_snapshots_without_kinds_keep_their_meaning() {
    let failures = [
        (DIVERGED, FailureKind::Diverged(DIVERGENCE)),
        ("the script failed twice", FailureKind::Script),
        ("no such file", FailureKind::Other),
    ];
    for (why, kind) in failures {
        for state in after(Stored::Fail { why: why.into(), final_: true, at: AT }) {
            assert_eq!(state.failure(), Some(kind));
        }
    }
    let incarnation = Incarnation(1);
    for (cause, kind) in CAUSES {
        let evicted =
            after(Stored::Evict { node: name(), incarnation, cause: cause.into(), at: AT });
        let refused =
            after(Stored::Refuse { node: name(), incarnation, cause: cause.into(), at: AT });
        for state in evicted.iter().chain(&refused) {
            assert_eq!(state.removal(&name()), Some(kind));
        }
        let mut next = JobState::found(JobSpec::plain(), Era(1), AT);
        next.inherit_history(&refused[0]);
        assert_eq!(next.is_quarantined(&name()), kind == FailureKind::Quarantined);
    }
}

#[test]
fn stored_kinds_are_read_by_name() {
    let mut bytes = head_of(&after(Stored::Fail { why: "a".into(), final_: true, at: AT })[0]);
    let ext = r#"{"failure":{"diverged":{"first":12,"last":31}},"removals":{"n1":[1,"left"]}}"#;
    bytes.extend(ext.bytes());
    let state = JobState::restore(&bytes).unwrap();
    assert_eq!(state.failure(), Some(FailureKind::Diverged(DIVERGENCE)));
    assert_eq!(state.nodes[&name()].removal, Some((Incarnation(1), FailureKind::Left)));
    bytes.pop();
    assert!(JobState::restore(&bytes).is_err());
}

#[test]
fn stored_worker_errors_are_read_from_a_snapshot_and_from_the_history() {
    let stored = r#"{"step":7,"nodes":{
        "n1":{"all":3,"has_fatal":true,"latest":[1,4,true]},
        "n2":{"all":1,"has_fatal":false,"latest":null}}}"#;
    let found = || JobState::found(JobSpec::plain(), Era(1), AT);
    let mut bytes = head_of(&found());
    bytes.extend(format!(r#"{{"sealed_to_save":true,"worker_errors":{stored}}}"#).bytes());
    let restored = JobState::restore(&bytes).unwrap();
    assert!(restored.sealed_to_save);

    let mut history = serde_json::to_value(found().history()).unwrap();
    history["worker_errors"] = serde_json::from_str(stored).unwrap();
    let mut continued = found();
    continued.continue_history(serde_json::from_value(history).unwrap(), "", AT);

    for state in [restored, continued] {
        assert_eq!(state.most_failing_node(), Some((&name(), 3)));
        assert_eq!(state.worker_errors.with_fatal_errors(), [&name()]);
        assert_eq!(state.worker_errors.excess(&name()), 2);
    }
}

#[test]
fn stored_non_writers_are_read_from_a_snapshot() {
    let mut bytes = head_of(&JobState::found(JobSpec::plain(), Era(1), AT));
    bytes.extend(br#"{"non_writers":{"nodes":{"n1":"read-only"},"handed_over":true}}"#);
    let restored = JobState::restore(&bytes).unwrap();
    assert_eq!(restored.non_writers()[&name()], "read-only");
    assert!(restored.non_writers_handed_over());
}

#[test]
fn reasons_lose_their_layout() {
    let layout = "; pp 1 × dp_replicate 1 × dp_shard 2 (auto: in a step, a node sends an \
                  estimated 0.0 MB; each shard is on only 1 node)";
    let reasons = format!("b joins{layout}, then lost node a (x){layout}; 1 rank stands by (c)");
    assert_eq!(without_layout(&reasons), "b joins, then lost node a (x); 1 rank stands by (c)");
}

#[test]
fn a_gpu_fault_that_was_stored_as_a_failed_check_is_permanent() {
    for (reason, cause) in [("GPU 0 had XID 79", Cause::GpuFault), ("no disk", Cause::Unhealthy)] {
        let stored = serde_json::json!({"cause": "unhealthy", "reason": reason, "at": 1});
        assert_eq!(serde_json::from_value::<Exclusion>(stored).unwrap().cause, cause);
    }
}
