//! Which nodes are excluded, and above all which are not.

use super::*;
use crate::hosts::{Cause, Exclusion, HostChange};

impl World {
    pub(super) fn fail(&mut self, number: u64, kind: FailureKind) {
        let worker = self.worker(number).worker;
        self.failures.insert(id(number), vec![(worker, kind)]);
        self.kill_worker(number);
    }

    /// Forms and runs each generation that is due.
    pub(super) fn settle(&mut self) {
        for _ in 0..3 {
            self.pass(if self.state.is_sealed() { 60_000 } else { 200 });
            self.follow();
            let step = self.state.committed;
            if !self.state.is_sealed() && !self.members().is_empty() {
                self.seal_members(|_| Position::Open(step));
                self.follow();
                self.step(step.0 + 1);
                self.follow();
            }
        }
    }

    /// The workers of these nodes crash one plan apart, and new ones start.
    pub(super) fn crash(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.fail(*number, FailureKind::Crashed);
            self.follow();
        }
        self.settle();
        numbers.iter().for_each(|number| self.worker(*number).state = WorkerState::Ready);
        self.settle();
    }

    fn excluded(&self) -> Vec<(&str, Cause)> {
        self.state.exclusions().iter().map(|(name, it)| (name.as_str(), it.cause)).collect()
    }
}

fn after(crashes: &[&[u64]], tune: impl FnOnce(&mut JobSpec)) -> World {
    let mut world = World::training(3, tune);
    crashes.iter().for_each(|numbers| world.crash(numbers));
    world
}

const N3: &[u64] = &[3];

#[test]
fn a_node_is_out_after_five_crashes_unless_it_is_needed_or_readmitted() {
    let mut world = after(&[N3; 4], |spec| spec.min_nodes = 2);
    assert_eq!((world.members(), world.excluded()), (vec![1, 2, 3], vec![]));
    world.join(3);
    world.settle();
    world.crash(N3);
    assert_eq!((world.members(), world.excluded()), (vec![1, 2], vec![("n3", Cause::Failures)]));

    let mut next = JobState::found(world.state.spec.clone(), Era(2), world.view.clock);
    next.inherit_history(&world.state);
    let stored = serde_json::to_string(&next.history()).unwrap();
    let mut next = JobState::found(next.spec, Era(3), world.view.clock);
    next.continue_history(serde_json::from_str(&stored).unwrap(), "", world.view.clock);
    let next = JobState::from_snapshot(&next.to_snapshot()).unwrap();
    assert_eq!(next.hosts, world.state.hosts, "a new era, and then a restart");

    let mut short = world.clone();
    short.report(2).leaving = true;
    short.settle();
    assert_eq!(short.members(), [1, 3]);

    world.state.execute(Command::ChangeHost(id(3), HostChange::Readmit { at: world.view.clock }));
    world.settle();
    world.crash(N3);
    assert_eq!(world.members(), [1, 2, 3], "it counts from zero");
}

#[test]
fn an_excluded_node_is_no_substitute_for_one_that_is_held_back() {
    let mut world = after(&[N3; 5], |spec| spec.min_nodes = 2);
    world.join(4);
    world.report(2).leaving = true;
    world.view.trust.insert(id(4), Trust::HeldBack { stays: 2, pause: Duration::from_secs(2) });
    world.settle();
    assert_eq!(world.members(), [1, 4]);
}

#[test]
fn failures_that_are_not_the_hosts_exclude_nobody() {
    let in_turn: Vec<&[u64]> = [&[1][..], &[2], &[3]].repeat(6);
    assert_eq!(after(&in_turn, |_| {}).excluded(), []);
    assert_eq!(after(&[&[3, 2][..]; 6], |_| {}).excluded(), []);
    assert_eq!(after(&[N3; 6], |spec| spec.min_nodes = 3).excluded(), []);
    let off = r#"{"elastic": {"max_node_failures": 0}}"#;
    assert_eq!(after(&[N3; 6], |spec| spec.config = off.into()).excluded(), []);

    let mut world = after(&[N3; 4], |_| {});
    world.pass(25 * 3_600_000);
    world.crash(N3);
    assert_eq!(world.excluded(), [], "the others were a day ago");

    // A script that crashes on the last rank.
    let mut world = after(&[N3; 5], |spec| spec.total_steps = Step(1000));
    (0..30).for_each(|_| world.crash(&[2]));
    assert_eq!(world.excluded(), [("n3", Cause::Failures)]);
}

#[test]
fn an_exclusion_is_void_if_the_next_node_fails_at_the_same_step() {
    let mut world = after(&[N3; 4], |_| {});
    world.fail(3, FailureKind::Crashed);
    world.follow();
    assert_eq!(world.excluded().len(), 1);
    world.crash(&[2]);
    assert_eq!(world.excluded(), []);
}

#[test]
fn a_check_that_passes_ends_its_own_exclusion() {
    use FailureKind::{GpuFault, Unchecked, Unhealthy};
    for (checks, left) in [
        (&[(3, GpuFault)][..], &[("n3", Cause::GpuFault)][..]),
        (&[(3, Unhealthy)], &[]),
        (&[(3, Unchecked)], &[]),
        (&[(2, Unhealthy), (3, Unhealthy)], &[]),
    ] {
        let mut world = World::training(3, |_| {});
        for (number, kind) in checks {
            world.fail(*number, *kind);
            world.report(*number).workers.pop();
            world.settle();
        }
        assert_eq!(world.excluded().len(), checks.len());
        world.failures.clear();
        checks.iter().for_each(|(number, _)| world.join(*number));
        world.settle();
        assert_eq!((&*world.excluded(), world.members().len()), (left, 3 - left.len()));
    }
}

#[test]
fn an_excluded_node_keeps_its_shard_until_it_is_saved() {
    for (checkpoints, expected) in [
        (true, &["plan 2 [n1 n2 n3] at the boundary to save: saving before n3 leaves"][..]),
        (false, &[]),
    ] {
        let tune =
            |spec: &mut JobSpec| (spec.sharding, spec.checkpoints) = (Sharding::Zero3, checkpoints);
        let mut world = World::training(3, tune);
        let (cause, reason, at) = (Cause::Failures, String::new(), world.view.clock);
        let exclude = HostChange::Exclude(crate::hosts::Exclusion { cause, reason, at });
        world.state.execute(Command::ChangeHost(id(3), exclude));
        check(&mut world, expected);
    }
}

#[test]
fn sdc_1_a_quarantined_node_joins_once_it_is_readmitted() {
    let mut world = World::training(3, |_| {});
    let (node, at, kind) = (id(3), world.view.clock, FailureKind::Quarantined);
    let (incarnation, cause) = (world.state.nodes[&node].incarnation, "quarantined".into());
    world.state.execute(Command::Refuse { node, incarnation, cause, at, kind });
    world.join(3);
    world.settle();
    assert_eq!(world.members(), [1, 2]);
    world.state.execute(Command::ChangeHost(id(3), HostChange::Readmit { at }));
    world.settle();
    assert_eq!(world.members(), [1, 2, 3]);
}

#[test]
fn a_node_whose_links_were_broken_can_replace_a_bad_host_once_it_has_trained_again() {
    let mut world = World::training(2, |_| {});
    let incarnation = world.state.nodes[&id(2)].incarnation;
    world.state.nodes.get_mut(&id(2)).unwrap().removal =
        Some((incarnation, FailureKind::BrokenLinks));
    world.crash(&[2]);
    world.fail(2, FailureKind::Crashed);
    world.settle();
    assert_eq!(world.members(), [1]);
    world.worker(2).state = WorkerState::Ready;

    let exclusion =
        Exclusion { cause: Cause::GpuFault, reason: String::new(), at: world.view.clock };
    world.state.execute(Command::ChangeHost(id(1), HostChange::Exclude(exclusion)));
    assert!(world.state.stays_out(&id(1)));
}
