use super::*;
use crate::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, WorkerId,
    failure::FailureKind,
    plan::{Plan, Purpose, Stop},
    planner::{Limits, view::Heard},
    report::{NodeReport, ShardSaved, WorkerState},
    spec::JobSpec,
    supervised::Supervised,
    timeouts::Timeouts,
    unstable::{Arrival, Command, Event, Heartbeat, JobSettings, JobState, Receipt},
};

fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("a good name")
}

fn at(millis: u64) -> Moment {
    Moment { now: Duration::from_millis(millis), clock: Timestamp(millis * 1000) }
}

fn report(name: &str) -> NodeReport {
    NodeReport {
        node: node(name),
        store: StoreId(uuid::Uuid::nil()),
        boot: 1,
        incarnation: None,
        address: ([127, 0, 0, 1], 4000).into(),
        slots: 1,
        pid: 1,
        leaving: false,
        stop_job: false,
        recorded: Step(0),
        shared: None,
        dead_peers: Vec::new(),
        workers: Vec::new(),
    }
}

#[test]
fn the_leaders_own_beat_shares_a_round_with_others() {
    let state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0)).to_released();
    let mut leader = Leader::new(node("n1"), at(0));
    let beat = |from, sent_micros| Beat { from, sent_micros };
    let (own, other) = (None, Some(StoreId(uuid::Uuid::nil())));
    let round = |leader: &mut Leader, from, name, ms| {
        leader.hear(&state, beat(from, ms), report(name), at(ms));
        let answered = leader.begin_round(at(ms).now).map(|beats| beats.len());
        leader.round_ended();
        answered
    };
    assert_eq!(round(&mut leader, own, "n1", 100), Some(1), "nobody else beats");
    assert_eq!(round(&mut leader, other, "n2", 150), Some(1));
    assert_eq!(round(&mut leader, own, "n1", 200), None);
    assert_eq!(round(&mut leader, other, "n2", 250), Some(2));
    assert_eq!(round(&mut leader, own, "n1", 300), None);
    assert_eq!(round(&mut leader, own, "n1", 400), Some(2), "the other one is silent");
}

#[test]
fn a_driver_that_knows_only_released_messages_carries_heartbeats() {
    use crate::ext::{AnyAgentMessage, Heartbeat};
    for health in [Vec::new(), vec![(WorkerId(1), Default::default())]] {
        let beat = AnyAgentMessage::from(Heartbeat { health, ..Heartbeat::new(5, report("n1")) });
        assert_eq!(beat.clone().into_base().map(AnyAgentMessage::from_base), Some(beat));
    }
}

#[test]
fn a_driver_of_extended_messages_carries_what_a_survivor_holds() {
    use crate::{era::Survivor, ext::AnyAgentMessage, message, unstable};
    let shards = [crate::plan::Shard { index: 1, of: 2, stages: 1 }].into();
    let report =
        unstable::AgentMessage::Survivor(Box::new(Survivor { shards, ..Survivor::default() }));
    let carried = AnyAgentMessage::try_from(report.clone()).unwrap();
    assert_eq!(unstable::AgentMessage::from(carried.clone()), report);
    assert_eq!(carried.into_base(), Some(message::AgentMessage::Orphan { reaches: Vec::new() }));
}

#[test]
fn departed_nodes_are_forgotten_but_stay_fenced() {
    let mut state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0));
    for number in 1..=4096 {
        let NodeReport { node, store, boot, address, slots, pid, .. } =
            report(&format!("n{number}"));
        let (incarnation, cause, at) = (Incarnation(number), String::new(), Timestamp(0));
        state.execute(Command::Admit { node: node.clone(), store, boot, address, slots, pid, at });
        match number {
            1 => {}
            2 => _ = state.execute(Command::Refuse { node, incarnation, cause, at, kind: None }),
            _ => {
                let evict = Command::Evict { node, incarnation, cause, at, kind: None };
                state.execute(evict.with_kind(FailureKind::Other));
            }
        }
    }
    assert_eq!(state.nodes.len(), 1024 + 3);
    assert_eq!(state.nodes.values().filter(|node| node.removal.is_some()).count(), 1024 + 1);
    let known = ["n1", "n2", "n3", "n4095"].map(|name| state.nodes.contains_key(&node(name)));
    assert_eq!(known, [true, true, false, true]);
    let is_fenced = [Some(3), None, Some(4097)].map(|own| {
        let report = NodeReport { incarnation: own.map(Incarnation), ..report("n3") };
        let beat = Beat { from: Some(report.store), sent_micros: 0 };
        let heard = Leader::new(node("n1"), at(0)).hear(&state.to_released(), beat, report, at(0));
        matches!(heard, Hearing::Fenced { .. })
    });
    assert_eq!(is_fenced, [true, false, false]);
}

#[test]
fn ls_2_whoever_did_not_listen_accuses_nobody() {
    let spec = JobSpec::plain();
    let state = JobState::found(spec, Era(0), Timestamp(0));
    let mut leader = live::Leader::new(node("n1"), JobSettings::DEFAULT, at(0));
    let heard = Heard::new(Heartbeat::new(0, report("n2")), at(0).now);
    leader.record(&state, Beat { from: None, sent_micros: 0 }, heard, at(0));
    let silence = |leader: &live::Leader| leader.view.now - leader.view.heard[&node("n2")].at;
    leader.refresh(&state, at(500));
    assert_eq!(silence(&leader), Duration::from_millis(500), "it listened");
    // Stopped for seconds: what the others said meanwhile is still in the queue.
    leader.ticked(true);
    leader.refresh(&state, at(3_000));
    assert_eq!(silence(&leader), Duration::ZERO, "it was away itself");
    leader.ticked(false);
    leader.refresh(&state, at(3_100));
    assert_eq!(silence(&leader), Duration::from_millis(100), "silence counts anew");
}

/// A live leader, n1, and the heartbeats of n2, which has one ready worker.
struct Pair {
    state: JobState,
    leader: live::Leader,
}

impl Pair {
    fn new() -> Self {
        Self {
            state: JobState::found(JobSpec::plain(), Era(0), Timestamp(0)),
            leader: live::Leader::new(node("n1"), JobSettings::DEFAULT, at(0)),
        }
    }

    fn hear(&mut self, millis: u64, fill: impl FnOnce(&mut Heartbeat)) -> Receipt {
        let mut worker = Supervised::new(WorkerId(1), 0, 1).report;
        worker.state = WorkerState::Ready;
        let mut heartbeat = Heartbeat::new(millis * 1000, report("n2"));
        heartbeat.report.workers.push(worker);
        fill(&mut heartbeat);
        let timeouts = Timeouts::derive(Duration::from_secs(2), Duration::from_secs(60)).unwrap();
        let arrival = Arrival {
            at: at(millis),
            is_own: heartbeat.report.node == node("n1"),
            limits: Limits::from(&timeouts),
            lease_grace: Duration::from_millis(300),
        };
        self.leader.hear(&self.state, heartbeat, arrival)
    }

    fn newest(&self) -> Option<&Heartbeat> {
        self.leader.view().heartbeat(&node("n2"))
    }
}

#[test]
fn a_record_is_the_newest_heartbeat_until_its_node_is_evicted() {
    let mut pair = Pair::new();
    let stop = Some((Generation(1), Step(7)));
    pair.hear(100, |beat| {
        beat.preempted = true;
        beat.stops_after_save = stop;
    });
    assert_eq!(pair.hear(110, |beat| beat.sent_micros = 90_000), Receipt::Stale);
    assert!(pair.newest().unwrap().preempted);
    pair.hear(200, |_| {});
    assert!(!pair.newest().unwrap().preempted);

    let eviction = Event::NodeEvicted {
        node: node("n2"),
        incarnation: Incarnation(1),
        cause: String::new(),
        at: at(300).clock,
    };
    pair.leader.on_event(&eviction, None, at(300));
    assert_eq!(pair.newest(), None);
    assert_eq!(pair.leader.view.stops_after_save, stop, "that is a fact about the job");
}

#[test]
fn a_shard_counts_as_saved_only_while_the_leader_has_its_index() {
    let shard = |index: &[u8]| ShardSaved {
        era: Era(0),
        generation: Generation(1),
        step: Step(5),
        rank: 0,
        ranks: 1,
        stall_micros: 0,
        index: index.to_vec(),
    };
    let mut pair = Pair::new();
    for (what, boot, sent, kept) in [
        ("the index went to an earlier leader", 1, &[][..], &[][..]),
        ("it is sent again", 1, &[7], &[7]),
        ("later heartbeats omit it", 1, &[], &[7]),
        ("another process start", 2, &[], &[]),
    ] {
        let receipt = pair.hear(100, |beat| {
            beat.report.boot = boot;
            beat.report.workers[0].saved.push(shard(sent));
        });
        let asks_again = matches!(receipt, Receipt::Accepted { lacks_indexes: true, .. });
        assert_eq!(asks_again, kept.is_empty(), "{what}");
        assert_eq!(pair.newest().unwrap().report.workers[0].saved.is_empty(), asks_again, "{what}");
        let mut shards = [shard(&[])];
        pair.leader.attach_indexes(&mut shards);
        assert_eq!(shards[0].index, kept, "{what}");
    }
}

#[test]
fn a_node_without_a_lease_is_left_out_only_if_the_leader_has_one() {
    for leader_has_lease in [true, false] {
        let mut pair = Pair::new();
        pair.hear(0, |beat| {
            beat.report.node = node("n1");
            beat.lease_expired = !leader_has_lease;
        });
        let is_left_out = [0, 200, 400].map(|millis| {
            pair.hear(millis, |beat| beat.lease_expired = true);
            pair.newest().unwrap().unresponsive == [WorkerId(1)]
        });
        assert_eq!(is_left_out, [false, false, leader_has_lease]);
    }
}

#[test]
fn the_released_view_follows_each_change() {
    let state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0)).to_released();
    let mut leader = Leader::new(node("n1"), at(0));
    assert!(leader.view().heard.is_empty());
    leader.hear(&state, Beat { from: None, sent_micros: 0 }, report("n1"), at(100));
    assert_eq!(leader.view().heard[&node("n1")].at, at(100).now);
    leader.verified(Step(5), Ok(()));
    assert_eq!(leader.view().verified[&Step(5)], Ok(()));
}

#[test]
fn gen_1_a_node_in_a_replaced_generation_gets_no_lease() {
    for (known, gets_lease) in [(0, true), (1, false), (2, false), (3, true)] {
        let mut pair = Pair::new();
        pair.state.plan = Some(Plan {
            era: Era(0),
            generation: Generation(3),
            members: Vec::new(),
            shares: None,
            key: [0; 32],
            stop: Stop::Now,
            purpose: Purpose::Train,
            reason: String::new(),
            failure: false,
            reached: Step(0),
            last_step: Timestamp(0),
            noticed: Timestamp(0),
            at: Timestamp(0),
        });
        pair.hear(100, |beat| beat.generation = Generation(known));
        let round = pair.leader.begin_round(at(100).now);
        assert_eq!(round.is_some(), gets_lease, "generation {known}");
    }
}

#[test]
fn only_a_released_heartbeat_gets_its_failure_kind_from_the_text() {
    let mut worker = Supervised::new(WorkerId(1), 0, 1).report;
    worker.state = WorkerState::Fatal("the script failed: why".into());
    let report = NodeReport { workers: vec![worker], ..report("n2") };
    assert_eq!(Heartbeat::new(0, report.clone()).guessed_failures, []);
    let released = crate::message::AgentMessage::Beat { sent_micros: 0, report };
    let crate::unstable::AgentMessage::Heartbeat(heartbeat) = released.into() else {
        panic!("no heartbeat");
    };
    assert_eq!(heartbeat.guessed_failures, [(WorkerId(1), FailureKind::Script)]);
}
