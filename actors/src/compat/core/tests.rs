use std::time::Duration;

use job::{
    JobId,
    command::Command,
    explosion::Rise,
    ext::CommandExt,
    plan::Timestamp,
    spec::{JobSpec, Sharding},
};

use super::*;
use crate::control_group::Role;

const AT: Moment = Moment { now: Duration::from_secs(1), clock: Timestamp(1) };

fn store(number: u128) -> StoreId {
    StoreId(uuid::Uuid::from_u128(number))
}

/// An admitted follower of the leader on store 2.
fn follower() -> Agent {
    let spec = JobSpec {
        job: JobId(uuid::Uuid::nil()),
        config: String::new(),
        config_digest: [0; 32],
        min_nodes: 1,
        max_nodes: 2,
        micro_batches: None,
        total_steps: Step(9),
        sharding: Sharding::Replicated,
        parallel: Default::default(),
        max_failures: 1,
        max_preemptions: 1,
        exact: true,
        checkpoints: false,
        keep_latest_k: 0,
        encrypt_tensors: false,
        authority: String::new(),
        join_secret: String::new(),
    };
    let (node, address) = (NodeId::new("n1").unwrap(), ([127, 0, 0, 1], 1).into());
    let me = Identity { node: node.clone(), store: store(1), boot: 1, address, slots: 1, pid: 1 };
    let mut job = JobState::found(spec, Era(0), AT.clock);
    job.apply(Command::Admit {
        node,
        store: me.store,
        boot: 1,
        address,
        slots: 1,
        pid: 1,
        at: AT.clock,
    });
    let raft = Status {
        id: me.store.raft_id(),
        role: Role::Follower,
        leader: Some(store(2).raft_id()),
        term: 1,
        voters: Vec::new(),
        learners: Vec::new(),
        applied: 0,
        committed: 0,
        last_contact: Default::default(),
        failure: None,
    };
    let timeouts = Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60)).unwrap();
    let (job, recorded) = (Arc::new(job), Step(0));
    let mut agent =
        Agent::new(Setup { me, timeouts, job, raft, recorded, entropy: || [0; 32] }, AT);
    agent.handle(Input::LinkUp(store(2), NodeId::new("n2").unwrap()), AT);
    agent
}

#[test]
fn a_released_driver_carries_a_workers_error_to_the_leader() {
    let (mut agent, id) = (follower(), WorkerId(1));
    let spawns = |effect: &Effect| matches!(effect, Effect::Spawn { worker, .. } if *worker == id);
    assert!(agent.handle(Input::Tick, AT).iter().any(spawns));
    let spawned = WorkerEvent::Spawned { pid: 2, log: String::new() };
    let effects = agent.handle(Input::Worker(id, spawned), AT);
    assert!(matches!(effects[0], Effect::Tell(_, ToWorker::Lease { .. })));
    let fatal = WorkerEvent::Message(FromWorker::Fatal("why".into()));
    let effects = agent.handle(Input::Worker(id, fatal), AT);
    let [Effect::Send(to, AgentMessage::Beat { report, .. })] = &effects[..] else {
        panic!("no heartbeat");
    };
    let fatal = job::report::WorkerState::Fatal("why".into());
    assert_eq!((*to, &report.workers[0].state), (store(2), &fatal));
}

#[test]
fn a_released_driver_learns_of_an_explosion_from_the_state() {
    let (mut agent, mut rise) = (follower(), Rise::new(Step(2), 1.0));
    rise.exploded = Some(Step(5));
    let mut job = JobState::clone(agent.job());
    assert_eq!(job.apply_any(CommandExt::LossRise(Some(rise)).into()), Some(Vec::new()));
    let effects = agent.handle_any(Input::State(Arc::new(job)).into(), AT);
    assert!(
        matches!(effects[..], [Envelope::Ext(EffectExt::Explosion(told, true))] if told == rise)
    );
}

#[test]
fn a_released_driver_readmits_with_a_drain_of_an_impossible_incarnation() {
    let node = NodeId::new("n3").unwrap();
    let request = Request::Drain(node.clone(), Incarnation(u64::MAX));
    let input = live(Input::Request(1, request).into());
    assert!(matches!(input, LiveInput::Request(1, LiveRequest::Readmit(name)) if name == node));
}
