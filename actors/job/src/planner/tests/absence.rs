//! Workers that may only be slow (GRAY-1).

use super::*;

const WAITS: &str = "... waiting up to 60 s for unresponsive workers on n2, which hold the newest \
                     state (`elastic evict NODE` declares a node dead)";

const SILENT: &str = "unresponsive workers on n2";
const RESTART: &str = "workers to restart on n2";

fn postponed(seconds: u64, whom: &str) -> String {
    format!("... waiting up to {seconds} s for {whom}, because changing the mesh would cost more")
}

impl World {
    /// Three replicas with two micro-batches each, whose mesh took `change_s` to start. A step on
    /// two of them takes half as long again.
    fn slow(step_s: u64, change_s: u64) -> Self {
        let mut world = Self::training(3, |spec| spec.micro_batches = Some(6));
        for number in 1..=3 {
            let worker = world.worker(number);
            worker.progress.as_mut().unwrap().micros = step_s * 1_000_000;
            worker.resumed.as_mut().unwrap().rebuild_micros = change_s * 1_000_000;
        }
        world
    }

    /// The leader evicts a node that it has not heard for the suspicion timeout.
    fn lose_node(&mut self, number: u64) {
        let heard = self.view.heard[&id(number)].clone();
        self.pass(801);
        self.view.heard.insert(id(number), heard);
        self.act();
    }

    /// Checks that the job waits for `millis` and then goes on without n2.
    #[track_caller]
    fn check_wait(&mut self, millis: u64, whom: &str) {
        if millis > 0 {
            self.pass(millis - 1);
            check(self, &[&postponed(millis.div_ceil(1000), whom)]);
            self.pass(1);
        }
        self.follow();
        assert_eq!(self.members(), [1, 3]);
    }

    fn sharded(nodes: u64) -> Self {
        Self::training(nodes, |spec| spec.sharding = Sharding::Zero3)
    }

    /// The agent says that its worker is silent, or that it responds again.
    fn set_silent(&mut self, number: u64, silent: bool) {
        self.unresponsive.remove(&id(number));
        self.unresponsive.extend(silent.then(|| (id(number), vec![WorkerId(1)])));
        self.worker(number).state =
            if silent { WorkerState::Dying("silent".into()) } else { WorkerState::Ready };
    }

    /// The workers of generation 1 answer the newest plan with their shards.
    fn answer_with_shards(&mut self, numbers: &[u64], of: u32) {
        for &number in numbers {
            let (generation, lineage) = (self.state.generation(), Some((Era(1), Generation(1))));
            let shard = Shard { index: (number as u32 - 1) % of, of, stages: 1 };
            let position = Position::Open(Step(10));
            self.answer(number, Sealed { generation, position, lineage, verdict: None, shard });
        }
    }

    fn unneeded(&self) -> Vec<NodeId> {
        let found =
            self.observe(|view| crate::planner::absence::unneeded(&self.state, view, &LIMITS));
        found.into_iter().map(|(node, _)| node).collect()
    }
}

#[test]
fn gray_1_a_silent_replica_is_left_out_and_unneeded_once_the_others_have_stepped() {
    let mut world = World::training(3, |_| ());
    world.set_silent(2, true);
    let planned = "plan 2 [n1 n3] now (failure): lost worker 1002 of node n2 (silent)";
    check(&mut world, &[planned, "excuse"]);
    assert_eq!(world.unneeded(), []);
    world.seal_members(|_| Position::Open(Step(10)));
    world.follow();
    assert_eq!(world.unneeded(), []);
    world.step(11);
    world.follow();
    assert_eq!(world.unneeded(), [id(2)]);
}

#[test]
fn gray_1_a_pause_of_a_leaver_in_its_last_step_is_excused() {
    let mut world = World::training(3, |_| ());
    world.report(3).leaving = true;
    check(&mut world, &["leave n3", "plan 2 [n1 n2] at the boundary: n3 leaves"]);
    world.set_silent(3, true);
    world.pass(301);
    let planned = "plan 3 [n1 n2] now (failure): lost worker 1003 of node n3 (silent)";
    check(&mut world, &[planned, "excuse"]);
}

#[test]
fn gray_1_the_mesh_waits_for_the_only_holder_of_a_shard() {
    let mut world = World::sharded(3);
    world.set_silent(2, true);
    world.pass(59_999);
    check(&mut world, &[WAITS]);
    assert_eq!(world.unneeded(), []);
    let mut back = world.clone();
    back.set_silent(2, false);
    check(&mut back, &[]);
    world.pass(1);
    assert_eq!(world.unneeded(), [id(2)]);
    world.follow();
    world.answer_with_shards(&[1, 3], 3);
    world.follow();
    assert_eq!(world.state.seal.map(|seal| seal.restore), Some(Restore::Initial));
}

#[test]
fn gray_1_the_wait_is_what_a_rollback_would_cost_within_limits() {
    for (step_s, saved, wait_s) in
        [(1, None, 60), (20, None, 200), (20, Some(5), 100), (90, None, 600)]
    {
        let mut world = World::sharded(3);
        saved.into_iter().for_each(|step| world.checkpoint(step));
        for number in 1..=3 {
            world.worker(number).progress.as_mut().unwrap().micros = step_s * 1_000_000;
        }
        world.set_silent(2, true);
        check(&mut world, &[&WAITS.replace("60", &wait_s.to_string())]);
    }
}

#[test]
fn gray_1_no_seal_rolls_back_until_the_last_replica_is_back() {
    let mut world = World::training(2, |_| ());
    world.kill_worker(1);
    world.follow();
    world.set_silent(2, true);
    world.worker(1).state = WorkerState::Ready;
    world.follow();
    world.seal_members(|_| Position::Fresh);
    world.pass(5_000);
    check(&mut world, &[WAITS]);
    world.set_silent(2, false);
    world.answer_with_shards(&[2], 1);
    check(&mut world, &["plan 4 [n1 n2] now: n2 came back"]);
    world.answer_with_shards(&[2], 1);
    world.worker(1).sealed.as_mut().unwrap().generation = Generation(4);
    world.follow();
    assert_eq!(world.state.seal.map(|seal| seal.restore.step()), Some(Step(10)));
}

#[test]
fn gray_1_an_evicted_node_returns_with_its_incarnation_unless_it_is_dead() {
    let mut world = World::sharded(3);
    let (heard, before) = (world.view.heard[&id(2)].clone(), world.state.nodes[&id(2)].clone());
    world.pass(801);
    world.view.heard.insert(id(2), heard.clone());
    check(&mut world, &["evict n2: no heartbeat for 801 ms (timeout 800 ms)", WAITS]);
    let mut dead = world.clone();
    dead.report(1).dead_peers = vec![(id(2), 2)];
    dead.follow();
    assert_eq!(dead.members(), [1, 3]);
    world.view.heard.insert(id(2), Heard { at: world.view.now, ..heard });
    check(&mut world, &["admit n2"]);
    let removal = Some((before.incarnation, FailureKind::Silent));
    let expected = crate::state::Node { removal, ..before };
    assert_eq!((&world.state.nodes[&id(2)], world.state.generation()), (&expected, Generation(1)));
}

#[test]
fn gray_1_suspicions_fail_a_job_only_after_ten_step_timeouts_without_a_step() {
    let mut world = World::training(4, |spec| spec.max_failures = 1);
    for _ in 0..3 {
        world.worker(1).accuses = Some((world.state.generation(), u32::MAX));
        world.view.accused_since = Some(world.view.now);
        world.pass(300);
        world.follow();
        world.seal_members(|_| Position::Open(Step(10)));
        world.follow();
    }
    assert_eq!((world.state.failures_in_a_row, &world.state.phase), (3, &Phase::Running));
    world.pass(600_000);
    world.follow();
    assert!(matches!(world.state.phase, Phase::Failed { .. }));
}

#[test]
fn gray_2_many_suspects_at_once_get_four_timeouts() {
    let mut world = World::training(3, |_| ());
    world.set_silent(2, true);
    world.unresponsive.insert(id(3), vec![WorkerId(1)]);
    world.pass(3_199);
    check(&mut world, &[&postponed(4, SILENT)]);
    world.pass(1);
    world.follow();
    assert_eq!(world.members(), [1, 3]);
}

#[test]
fn gray_1_a_stop_or_a_departure_saves_with_the_holder_that_came_back() {
    for stops in [true, false] {
        let mut world = World::sharded(3);
        world.set_silent(2, true);
        (world.report(1).stop_job, world.report(2).leaving) = (stops, !stops);
        world.follow();
        world.answer_with_shards(&[1, 3], 3);
        check(&mut world, &[WAITS]);
        world.set_silent(2, false);
        world.answer_with_shards(&[2], 3);
        check(&mut world, &["plan 3 [n1 n2 n3] now to save: n2 came back"]);
    }
}

#[test]
fn gray_1_a_drain_outlasts_an_eviction() {
    let mut world = World::training(3, |_| ());
    let (heard, at) = (world.view.heard[&id(2)].clone(), world.view.clock);
    world.state.execute(Command::Leave { node: id(2), incarnation: Incarnation(2), at });
    world.pass(801);
    world.view.heard.insert(id(2), heard.clone());
    world.follow();
    world.view.heard.insert(id(2), Heard { at: world.view.now, ..heard });
    world.act();
    assert_eq!(world.state.nodes[&id(2)].standing, crate::state::Standing::Leaving);
}

#[test]
fn gray_3_silence_is_awaited_for_a_share_of_two_mesh_changes_and_the_lost_work() {
    // The lost work is the step in progress, and half of each of the next two.
    for (step_s, change_s, worker_ms, node_ms) in
        [(1, 1, 0, 0), (4, 2, 6_000, 3_000), (20, 10, 30_000, 4_900), (100, 30, 60_000, 4_900)]
    {
        let mut world = World::slow(step_s, change_s);
        world.set_silent(2, true);
        world.check_wait(worker_ms, SILENT);
        let mut world = World::slow(step_s, change_s);
        world.lose_node(2);
        world.check_wait(node_ms, SILENT);
    }
}

#[test]
fn gray_3_the_pauses_of_one_step_share_a_limit() {
    let mut world = World::slow(20, 10);
    world.set_silent(2, true);
    world.pass(29_000);
    world.set_silent(2, false);
    world.pass(1_000);
    check(&mut world, &[]);
    let mut next_step = world.clone();
    next_step.worker(1).progress.as_mut().unwrap().step = Step(11);
    next_step.set_silent(2, true);
    next_step.check_wait(30_000, SILENT);
    world.set_silent(2, true);
    world.pass(1_000);
    world.check_wait(0, SILENT);
}

#[test]
fn gray_3_a_restart_is_awaited_if_that_is_cheaper_than_a_second_mesh_change() {
    let mut world = World::slow(20, 10);
    world.kill_worker(2);
    world.clone().check_wait(30_000, RESTART);
    let mut starts_slowly = world.clone();
    starts_slowly.absences.start_time = Duration::from_secs(31);
    starts_slowly.check_wait(0, RESTART);
    world.pass(5_000);
    world.worker(2).state = WorkerState::Ready;
    check(&mut world, &["plan 2 [n1 n2 n3] now (failure): lost worker 1002 of node n2 (killed)"]);
    // It crashes again before a step.
    world.seal_members(|_| Position::Open(Step(10)));
    world.follow();
    world.kill_worker(2);
    world.check_wait(0, RESTART);
}

#[test]
fn gray_3_neither_a_death_nor_a_hang_nor_a_departure_waits() {
    let endings: [fn(&mut World); 5] = [
        |world| world.report(1).dead_peers = vec![(id(2), 2)],
        |world| _ = world.absences.declared.insert(id(2)),
        |world| world.report(1).stop_job = true,
        |world| world.report(3).leaving = true,
        |world| {
            *world = World::slow(100, 30);
            world.set_silent(2, true);
            world.failures.insert(id(2), vec![(WorkerId(1), FailureKind::Crashed)]);
        },
    ];
    for (number, ending) in endings.into_iter().enumerate() {
        let mut world = World::slow(100, 30);
        world.lose_node(2);
        assert!(world.members().contains(&2));
        ending(&mut world);
        world.follow();
        assert!(!world.members().contains(&2), "ending {number}");
    }
}
