//! What becomes of a generation's other meshes when one of them, or a rank, fails.

use std::sync::Barrier;

use super::*;
use crate::collective::host::wire::frame::Op;

fn split_off(mesh: &mut HostMesh, partitions: &[Partition], limit: Duration) -> Split {
    mesh.operate(Op::Split, |mesh| mesh.split_off(partitions, Instant::now() + limit))
}

type Split = Result<Vec<HostMesh>, Error>;

/// Rank 2 opens a port for its group, in which it is rank 1, and never calls there.
#[track_caller]
fn check_absent(way: Way, dies: bool) {
    let partitions = [vec![vec![0], vec![1, 2]]];
    let ends = way.with_ranks(3, |mut mesh| {
        if mesh.rank() < 2 {
            let limit = Duration::from_secs(if dies { 20 } else { 1 });
            return split_off(&mut mesh, &partitions, limit).err();
        }
        let own = listener();
        let port = own.local_addr().port().to_le_bytes();
        mesh.operate(Op::Split, |mesh| mesh.gather_all(Op::Split, &port, 2, soon())).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        if dies {
            mesh.die();
        } else {
            std::thread::sleep(Duration::from_millis(1500));
        }
        None
    });
    let error = ends.into_iter().flatten().next().unwrap();
    assert_eq!(error.peer(), Some(2), "{way:?}, dies {dies}: {error}");
    assert!(!dies || matches!(error, Error::PeerLost { .. }), "{way:?}: {error}");
}

#[test]
fn whoever_is_missing_in_a_split_is_named_and_a_death_is_noticed() {
    for way in Way::ALL {
        check_absent(way, true);
        check_absent(way, false);
    }
}

/// Rank 1 is in groups with both others. It leaves when rank 0 dies, of which rank 2
/// knows nothing.
#[test]
fn whoever_leaves_because_of_another_is_not_taken_for_the_root() {
    for way in Way::ALL {
        let partitions = [vec![vec![0, 1], vec![2]], vec![vec![0], vec![1, 2]]];
        let formed = Barrier::new(3);
        let ends = way.with_ranks(3, |mut mesh| {
            let mut groups = split_off(&mut mesh, &partitions, Duration::from_secs(20)).unwrap();
            formed.wait();
            match mesh.rank() {
                0 => {
                    groups.into_iter().for_each(HostMesh::die);
                    mesh.die();
                    None
                }
                rank => Some(groups[rank - 1].barrier(soon()).unwrap_err()),
            }
        });
        for error in ends.into_iter().flatten() {
            assert_eq!(error.peer(), Some(0), "{way:?}: {error}");
        }
    }
}

/// Two ranks of a group would find processors enough; all ranks of the machine do not.
#[test]
fn groups_wait_asleep_where_the_mesh_does() {
    let ranks = std::thread::available_parallelism().map_or(1, usize::from).max(2) + 1;
    let alone = (2..ranks).map(|rank| vec![rank]);
    let partitions = [[vec![0, 1]].into_iter().chain(alone).collect()];
    let awake = Way::Memory.with_ranks(ranks, |mut mesh| {
        let groups = split_off(&mut mesh, &partitions, Duration::from_secs(20)).unwrap();
        groups[0].wire.spins
    });
    assert!(!awake.contains(&true), "{awake:?}");
}

#[test]
fn the_time_of_a_split_counts_once() {
    Way::Memory.with_ranks(2, |mut mesh| {
        let (start, before) = (Instant::now(), blocked());
        let partitions = vec![vec![vec![0, 1]]; 8];
        split_off(&mut mesh, &partitions, Duration::from_secs(20)).unwrap();
        let (spent, elapsed) = (blocked() - before, start.elapsed());
        assert!(spent <= elapsed, "{spent:?} of {elapsed:?}");
    });
}
