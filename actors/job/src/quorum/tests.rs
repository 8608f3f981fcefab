use job_types::{Generation, shard::Shard};

use super::{outage::Circumstances, *};
use crate::{plan::Timestamp, reforming::Reforming, spec::JobSpec};

const TICK: Duration = Duration::from_millis(100);

/// A node that holds the whole state, and whose storage answers at once.
struct Node {
    quorum: Quorum,
    name: NodeId,
    job: JobState,
    prober: Prober,
    now: Duration,
    /// What the folder holds.
    sight: Sight,
    can_write: bool,
}

impl Node {
    fn new(min_nodes: u32) -> Self {
        let timeouts = Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60));
        let spec = JobSpec { min_nodes, checkpoints: true, ..JobSpec::plain() };
        let mut job = JobState::found(spec, Era(0), Timestamp(0));
        job.reforming = Reforming::on();
        let now = Duration::from_secs(100);
        Self {
            quorum: Quorum::new(timeouts.unwrap(), now),
            name: NodeId::new("a").unwrap(),
            job,
            prober: Prober::default(),
            now,
            sight: Sight::default(),
            can_write: true,
        }
    }

    /// Runs one tick, and returns the actions that change the era or end the agent.
    fn tick(&mut self) -> Vec<Action> {
        self.now += TICK;
        self.prober.record(self.now, self.now, (!self.can_write).then_some("full"), false);
        let host = Host {
            now: self.now,
            name: &self.name,
            boot: 1,
            job: &self.job,
            stretched: self.quorum.timeouts,
            prober: &self.prober,
            is_bucket: false,
        };
        self.quorum.on_probe(&host, self.now);
        if self.quorum.check_contact(&host, false) {
            let me = Survivor {
                is_up_to_date: true,
                shards: [Shard::WHOLE].into(),
                ..Survivor::default()
            };
            let survivors = [(self.name.clone(), me)].into();
            self.quorum.recover(&host, &Circumstances { survivors, ..Circumstances::default() });
        }
        self.quorum.on_read(&host, Ok(self.sight.clone()), false);
        let mut actions = self.quorum.take_actions();
        actions.retain(|action| {
            matches!(action, Action::ClaimEra { .. } | Action::EnterEra(_) | Action::Exit(_))
        });
        actions
    }

    /// The next such action, and the milliseconds until it. `meanwhile` runs before each tick.
    fn next(&mut self, mut meanwhile: impl FnMut(&mut Self)) -> Option<(Action, u128)> {
        (1..=300).find_map(|ticks| {
            meanwhile(self);
            Some((self.tick().pop()?, (TICK * ticks).as_millis()))
        })
    }

    fn claims_after(&mut self) -> Option<(Era, u128)> {
        match self.next(|_| {})? {
            (Action::ClaimEra { era, .. }, millis) => Some((era, millis)),
            (other, _) => panic!("{other:?}"),
        }
    }
}

fn era(number: u32) -> Begun {
    Begun { era: Era(number), address: String::new(), ca_pin: String::new() }
}

#[test]
fn lg_3_a_survivor_claims_one_era_and_later_if_it_can_only_save() {
    assert_eq!(Node::new(2).claims_after(), Some((Era(1), 8_100)));
    let mut node = Node::new(1);
    assert_eq!(node.claims_after(), Some((Era(1), 4_500)));
    assert_eq!(node.next(|_| {}), None, "one attempt runs at a time");
    node.quorum.on_era_won(era(1), node.now);
    assert_eq!(node.next(|_| {}), Some((Action::Exit(Exit::NextEra), 100)));
}

#[test]
fn lg_3_a_lease_or_a_changing_storage_heartbeat_prevents_a_claim() {
    let answer = |node: &mut Node| node.quorum.on_answer(node.now, None, node.now);
    assert_eq!(Node::new(1).next(answer), None);
    let write = |node: &mut Node| {
        node.sight.pulse = Some(Pulse { era: Era(0), boot: 2, count: node.now.as_secs() });
    };
    assert_eq!(Node::new(1).next(write), None);
}

#[test]
fn store_3_a_survivor_watches_the_folder_again_after_an_outage_or_a_failed_claim() {
    let mut node = Node::new(1);
    node.can_write = false;
    assert_eq!(node.claims_after(), None);
    node.can_write = true;
    assert_eq!(node.claims_after(), Some((Era(1), 5_900)));
    node.quorum.on_attempt_ended(false, node.now);
    assert_eq!(node.claims_after(), Some((Era(1), 5_900)));
}

#[test]
fn lg_3_a_newer_era_ends_the_lease_and_is_entered_or_else_followed_by_another() {
    let mut node = Node::new(1);
    node.sight.begun = Some(era(3));
    assert_eq!(node.next(|_| {}), Some((Action::EnterEra(era(3)), 100)));
    node.quorum.on_answer(node.now, None, node.now);
    assert_eq!(node.quorum.lease_until(), Duration::ZERO);
    node.quorum.on_attempt_ended(false, node.now);
    assert_eq!(node.next(|_| {}), Some((Action::EnterEra(era(3)), 700)));
    assert_eq!(node.next(|_| {}), None, "it claims nothing while it asks to enter");
    node.quorum.on_attempt_ended(false, node.now);
    assert_eq!(node.claims_after(), Some((Era(4), 100)));
}

#[test]
fn gray_1_a_pulse_carries_the_seal_in_the_bits_that_releases_read() {
    let seal = (Era(2), Generation(5));
    let heartbeat = StorageHeartbeat { era: Era(3), boot: 7, seal, count: 9 };
    let pulse = Pulse { era: Era(3), boot: 7, count: (2 << 48) + (5 << 26) + 9 };
    assert_eq!(Pulse::from(heartbeat), pulse);
    assert_eq!(StorageHeartbeat::from(pulse), heartbeat);
}
