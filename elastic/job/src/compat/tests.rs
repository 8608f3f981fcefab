//! The released state and the live one hold the same.

use crate::{
    Era, Incarnation, NodeId, StoreId, codec,
    failure::FailureKind,
    plan::Timestamp,
    replicated::StateMachine,
    spec::JobSpec,
    state::JobState as Released,
    unstable::{Arithmetic, Command, JobState},
};

const AT: Timestamp = Timestamp(7);

/// Every field of the extension, as the latest release writes it.
const EXTENSION: &str = concat!(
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

#[test]
fn a_snapshot_keeps_its_bytes_on_its_way_through_the_live_state() {
    let rise = serde_json::to_string(&crate::explosion::Rise::new(crate::Step(2), 1.0)).unwrap();
    let mesh = serde_json::to_string(&crate::mesh::Mesh::SOLO).unwrap();
    let extension = EXTENSION.replace("RISE", &rise).replace("MESH", &mesh);
    let frozen = codec::encode(&job_of_one_node(true).to_released());
    let bytes = [&frozen, extension.as_bytes()].concat();

    let live = JobState::restore(&bytes).unwrap();
    assert!(live.is_preempted(&name()) && live.nodes[&name()].was_removed_for(FailureKind::Silent));
    let snapshot = live.snapshot();
    assert_eq!(std::str::from_utf8(&snapshot[frozen.len()..]), Ok(extension.as_str()));
    assert_eq!(snapshot, bytes);
    assert_eq!(live.to_released(), Released::restore(&bytes).unwrap());
}

#[test]
fn the_fields_of_an_adoption_and_of_a_wait_for_replacements_keep_their_bytes() {
    let extension = concat!(
        r#"{"totals":{"forgotten_failures":0,"first_step":0,"eras":[],"last_step":null,"#,
        r#""awaits_replacements":true,"may_have_trained":true,"steps_redone_is_lower_bound":true},"#,
        r#""failure":null,"removals":{},"idle_seals":[{"era":1,"generation":1,"restore":5}],"#,
        r#""origin":{"members":[],"waited":{"secs":0,"nanos":0},"unsaved":{"secs":2,"nanos":0},"#,
        r#""step":9,"is_behind":true}}"#,
    );
    let frozen = codec::encode(&job_of_one_node(true).to_released());
    let snapshot = JobState::restore(&[&frozen, extension.as_bytes()].concat()).unwrap().snapshot();
    assert_eq!(std::str::from_utf8(&snapshot[frozen.len()..]), Ok(extension));
}

#[test]
fn a_released_node_differs_if_it_is_tolerated_or_a_suspect() {
    for (exact, arithmetic) in [(false, Arithmetic::Tolerated), (true, Arithmetic::Suspect)] {
        let mut state = job_of_one_node(exact);
        assert!(!state.to_released().nodes[&name()].differs);
        let incarnation = Incarnation(1);
        state.execute(Command::Tolerate { node: name(), incarnation, cause: "a".into(), at: AT });
        assert_eq!(state.nodes[&name()].arithmetic, arithmetic);
        let released = state.to_released();
        assert!(released.nodes[&name()].differs);
        assert_eq!(JobState::from(&released), state);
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
fn a_released_readmission_is_a_drain_of_an_impossible_incarnation() {
    use crate::{message::AgentMessage as Released, unstable::AgentMessage};

    let node = NodeId::new("n1").unwrap();
    for (message, incarnation) in [
        (AgentMessage::Readmit(node.clone()), Incarnation(u64::MAX)),
        (AgentMessage::Drain(node.clone(), Incarnation(3)), Incarnation(3)),
    ] {
        assert_eq!(codec::decode::<AgentMessage>(&codec::encode(&message)).unwrap(), message);
        let released = Released::Drain(node.clone(), incarnation);
        assert_eq!(Released::try_from(message.clone()), Ok(released.clone()));
        assert_eq!(AgentMessage::from(released), message);
    }
}
