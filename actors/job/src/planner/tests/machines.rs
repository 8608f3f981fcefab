//! Failures, exclusions and quarantines belong to a machine, and not to its node ID.

use settings::Config;

use super::*;
use crate::{
    hosts::MachineId,
    leader::{Arrival, Leader, Moment, Receipt},
    vocabulary::Heartbeat,
};

impl World {
    /// The agent of n3 is lost, and another starts. The first ran on machine 3 with store 3.
    fn restart_on(&mut self, machine: Option<u64>, store: u128) {
        let (node, at, cause) = (id(3), self.view.clock, "it is gone".into());
        let (incarnation, boot) =
            (self.state.nodes[&node].incarnation, self.state.nodes[&node].boot);
        self.state.execute(Command::Evict {
            node,
            incarnation,
            cause,
            at,
            kind: Default::default(),
        });
        self.state = JobState::from_snapshot(&self.state.to_snapshot()).unwrap();
        self.failures.clear();
        self.join(3);
        self.report(3).boot = boot + 100;
        self.report(3).store = StoreId(uuid::Uuid::from_u128(store));
        let machine = machine.map(MachineId);
        self.machines = machine.map(|it| (id(3), it)).into_iter().collect();
        let (report, at) = (self.report(3).clone(), Moment { now: self.view.now, clock: at });
        let heartbeat = Heartbeat { machine, ..report };
        let arrival = Arrival { at, is_own: false, limits: LIMITS, lease_grace: LIMITS.seal };
        let mut leader = Leader::new(id(1), Config::default(), at);
        let receipt = leader.hear(&self.state, heartbeat, arrival);
        self.settle();
        self.settle();
        assert_eq!(matches!(receipt, Receipt::Fenced { .. }), self.state.is_quarantined(&id(3)));
    }
}

fn after(fault: impl FnOnce(&mut World)) -> World {
    let mut world = World::training(3, |_| {});
    world.machines = (1..=3).map(|number| (id(number), MachineId(3))).collect();
    fault(&mut world);
    world.settle();
    world
}

#[test]
fn records_end_when_another_machine_takes_the_node_id() {
    let crashed = |times| after(|world| (0..times).for_each(|_| world.crash(&[3])));
    let quarantined = after(|world| {
        let (node, at, kind) = (id(3), world.view.clock, FailureKind::Quarantined);
        let (incarnation, cause) = (world.state.nodes[&node].incarnation, "quarantined".into());
        world.state.execute(Command::Refuse { node, incarnation, cause, at, kind });
    });
    let faulty = after(|world| world.fail(3, FailureKind::GpuFault));
    let worlds = [crashed(4), crashed(5), faulty, quarantined];
    for (what, machine, store, expected) in [
        ("a restarted agent", Some(3), 3, [false; 4]),
        ("a new container or era", Some(3), 9, [false; 4]),
        ("an unknown machine", None, 9, [false; 4]),
        ("a reboot, or a replacement with the old disk", Some(9), 3, [true, true, true, false]),
        ("a replacement", Some(9), 9, [true; 4]),
    ] {
        let trains_after_one_more_crash = worlds.clone().map(|mut world| {
            world.restart_on(machine, store);
            world.crash(&[3]);
            assert!(world.members().starts_with(&[1, 2]), "other nodes of the machine train");
            world.members().contains(&3)
        });
        assert_eq!(trains_after_one_more_crash, expected, "{what}");
    }
}

#[test]
fn a_replacement_is_excluded_for_its_own_faults() {
    for first in [FailureKind::Unhealthy, FailureKind::GpuFault] {
        let mut world = after(|world| {
            world.fail(3, first);
            world.report(3).workers.pop();
        });
        world.restart_on(Some(9), 9);
        assert_eq!(world.state.tracked_nodes().len(), 0);
        world.fail(3, FailureKind::GpuFault);
        world.settle();
        world.restart_on(Some(9), 10);
        assert_eq!(world.members(), [1, 2]);
    }
}
