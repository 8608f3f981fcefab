use job_types::{Era, Generation, Incarnation, NodeId, Step, StoreId, WorkerId};
use settings::{Config, timeouts::Timeouts};

use super::{heartbeats::fenced, *};
use crate::{
    failure::FailureKind,
    leader::{Arrival, Receipt},
    plan::Plan,
    planner::{Limits, view::Heard},
    report::{ShardSaved, WorkerState},
    spec::JobSpec,
    state::JobState,
    supervised::Supervised,
    vocabulary::{Command, Event, Heartbeat},
};

fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("a good name")
}

fn at(millis: u64) -> Moment {
    Moment { now: Duration::from_millis(millis), clock: Timestamp(millis * 1000) }
}

fn report(name: &str) -> Heartbeat {
    Heartbeat::new(node(name), StoreId(uuid::Uuid::nil()), 1, ([127, 0, 0, 1], 4000).into())
}

#[test]
fn the_leaders_own_beat_shares_a_round_with_others() {
    let state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0));
    let mut leader = Leader::new(node("n1"), Config::default(), at(0));
    let beat = |from, sent_micros| Beat { from, sent_micros };
    let (own, other) = (None, Some(StoreId(uuid::Uuid::nil())));
    let round = |leader: &mut Leader, from, name, ms| {
        leader.record(&state, beat(from, ms), Heard::new(report(name), at(ms).now), at(ms));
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
fn departed_nodes_are_forgotten_but_stay_fenced() {
    let mut state = JobState::found(JobSpec::plain(), Era(0), Timestamp(0));
    for number in 1..=4096 {
        let Heartbeat { node, store, boot, address, slots, pid, .. } =
            report(&format!("n{number}"));
        let (incarnation, cause, at) = (Incarnation(number), String::new(), Timestamp(0));
        state.execute(Command::Admit { node: node.clone(), store, boot, address, slots, pid, at });
        let kind = FailureKind::Other;
        match number {
            1 => {}
            2 => _ = state.execute(Command::Refuse { node, incarnation, cause, at, kind }),
            _ => _ = state.execute(Command::Evict { node, incarnation, cause, at, kind }),
        }
    }
    assert_eq!(state.nodes.len(), 1024 + 3);
    assert_eq!(state.nodes.values().filter(|node| node.removal.is_some()).count(), 1024 + 2);
    let known = ["n1", "n2", "n3", "n4095"].map(|name| state.nodes.contains_key(&node(name)));
    assert_eq!(known, [true, true, false, true]);
    let is_fenced = [Some(3), None, Some(4097)].map(|own| {
        let report = Heartbeat { incarnation: own.map(Incarnation), ..report("n3") };
        fenced(&state, &report).is_some()
    });
    assert_eq!(is_fenced, [true, false, false]);
}

#[test]
fn ls_2_whoever_did_not_listen_accuses_nobody() {
    let spec = JobSpec::plain();
    let state = JobState::found(spec, Era(0), Timestamp(0));
    let mut leader = Leader::new(node("n1"), Config::default(), at(0));
    let heard = Heard::new(report("n2"), at(0).now);
    leader.record(&state, Beat { from: None, sent_micros: 0 }, heard, at(0));
    let silence = |leader: &Leader| leader.view.now - leader.view.heard[&node("n2")].at;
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

/// A leader, n1, and the heartbeats of n2, which has one ready worker.
struct Pair {
    state: JobState,
    leader: Leader,
}

impl Pair {
    fn new() -> Self {
        Self {
            state: JobState::found(JobSpec::plain(), Era(0), Timestamp(0)),
            leader: Leader::new(node("n1"), Config::default(), at(0)),
        }
    }

    fn hear(&mut self, millis: u64, fill: impl FnOnce(&mut Heartbeat)) -> Receipt {
        let mut worker = Supervised::new(WorkerId(1), 0, 1).report;
        worker.state = WorkerState::Ready;
        let mut heartbeat = Heartbeat { sent_micros: millis * 1000, ..report("n2") };
        heartbeat.workers.push(worker);
        fill(&mut heartbeat);
        let timeouts = Timeouts::derive(Duration::from_secs(2), Duration::from_secs(60)).unwrap();
        let arrival = Arrival {
            at: at(millis),
            is_own: heartbeat.node == node("n1"),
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
            beat.boot = boot;
            beat.workers[0].saved.push(shard(sent));
        });
        let asks_again = matches!(receipt, Receipt::Accepted { lacks_indexes: true, .. });
        assert_eq!(asks_again, kept.is_empty(), "{what}");
        assert_eq!(pair.newest().unwrap().workers[0].saved.is_empty(), asks_again, "{what}");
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
            beat.node = node("n1");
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
fn gen_1_a_node_in_a_replaced_generation_gets_no_lease() {
    for (known, gets_lease) in [(0, true), (1, false), (2, false), (3, true)] {
        let mut pair = Pair::new();
        let plan = crate::era::empty_plan(Era(0), Timestamp(0));
        pair.state.plan = Some(Plan { generation: Generation(3), ..plan });
        pair.hear(100, |beat| beat.generation = Generation(known));
        let round = pair.leader.begin_round(at(100).now);
        assert_eq!(round.is_some(), gets_lease, "generation {known}");
    }
}
