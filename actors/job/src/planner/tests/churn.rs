//! Storms of preemptions, and the crash loops that look like them.

use super::*;
use crate::overview::Overview;

impl World {
    /// A node is evicted two minutes after the last one, and the next mesh takes no step.
    fn lose_before_step(&mut self, number: u64, kind: FailureKind) {
        self.pass(120_000);
        let node = id(number);
        let incarnation = self.state.nodes[&node].incarnation;
        self.view.heard.remove(&node);
        self.absences.declared.insert(node.clone());
        let cause = "lost".into();
        let at = self.view.clock;
        self.state.execute(Command::Evict { node, incarnation, cause, at, kind });
        self.follow();
        self.seal_members(|_| Position::Open(Step(10)));
        self.follow();
    }

    /// Replaces the newest member so many times, or until the job fails.
    fn storm(&mut self, losses: u64, kind: FailureKind) {
        for new in 10..10 + losses {
            if self.state.is_going() {
                self.join(new);
                self.lose_before_step(self.members().into_iter().max().unwrap(), kind);
            }
        }
    }
}

fn four_nodes(min_nodes: u32) -> World {
    World::training(4, |spec| {
        spec.min_nodes = min_nodes;
        spec.max_failures = 2;
        spec.max_preemptions = 20;
    })
}

#[test]
fn only_machines_that_vanish_are_excused_and_only_up_to_max_preemptions() {
    for (kind, losses, goes_on) in [
        (FailureKind::Silent, 20, true),
        (FailureKind::Silent, 30, false),
        (FailureKind::Other, 7, false),
    ] {
        let mut world = four_nodes(4);
        world.storm(losses, kind);
        assert_eq!(world.state.is_going(), goes_on, "{losses} of {kind:?}");
    }
}

#[test]
fn crashes_during_a_storm_end_the_job() {
    let mut world = four_nodes(4);
    world.storm(12, FailureKind::Silent);
    for _ in 0..3 {
        assert!(world.state.is_going());
        world.kill_worker(2);
        world.worker(2).state = WorkerState::Ready;
        world.follow();
    }
    assert!(matches!(world.state.phase, Phase::Failed { final_: true, .. }));
}

#[test]
fn a_silent_node_that_returns_was_not_preempted() {
    let mut world = four_nodes(1);
    let heard = world.view.heard[&id(4)].clone();
    world.lose_before_step(4, FailureKind::Silent);
    assert_eq!(world.state.incidents.churn.failures, 1);
    world.view.heard.insert(id(4), heard);
    world.pass(1);
    world.follow();
    assert_eq!(world.state.incidents.churn.failures, 0);
}

#[test]
fn a_storm_is_named_and_holds_back_the_new_nodes_that_the_job_can_spare() {
    for (min_nodes, training) in [(1, 2), (3, 3), (4, 4)] {
        let mut world = four_nodes(min_nodes);
        world.storm(9, FailureKind::Silent);
        assert_eq!(world.members().len(), training);
        let warning = "nodes are lost faster than the job recovers: 9 losses without a step. Use \
                       fewer or steadier nodes";
        assert_eq!(world.decide().waiting.as_deref(), Some(warning));
        assert_eq!(Overview::of(&world.state).reason.as_deref(), Some(warning));
        world.step(11);
        world.follow();
        assert_eq!((world.decide().waiting, world.members().len()), (None, training));
        world.pass(30 * 60_000);
        world.follow();
        assert_eq!(world.members().len(), 4);
    }
}
