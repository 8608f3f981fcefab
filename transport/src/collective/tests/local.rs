//! All-reduce among ranks of one machine, which send each other no frames.

use super::*;
use crate::collective::host::{mesh::SMALL, wire::frame::Op};

/// Where buffers lie, and how their elements travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Shared,
    Ordinary,
    Tcp,
}

impl Path {
    const ALL: [Self; 3] = [Self::Shared, Self::Ordinary, Self::Tcp];

    fn with_pair<T: Send>(self, run: impl Fn(HostMesh) -> T + Sync) -> Vec<T> {
        let way = if self == Self::Tcp { Way::Tcp } else { Way::Memory };
        way.with_ranks(2, run)
    }

    fn buffer(self, mesh: &mut HostMesh, elements: usize) -> Buffer {
        match self {
            Self::Shared => mesh.allocate(Dtype::F32, elements, soon()).unwrap(),
            _ => Buffer::ordinary(Dtype::F32, elements),
        }
    }
}

/// Rank 1 calls an all-reduce that is not quite that of rank 0.
#[track_caller]
fn check_unlike(elements: usize, how: Reduce, shorter: usize, dtype: Dtype, expected: &str) {
    for path in Path::ALL {
        let ends = path.with_pair(|mut mesh| {
            let mut buffer = path.buffer(&mut mesh, elements);
            if mesh.rank() == 0 {
                return mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon());
            }
            let bytes = buffer.view_mut().slice(shorter..elements).host().unwrap();
            let result = mesh.all_reduce(how, ViewMut::from_bytes(dtype, bytes).unwrap(), soon());
            std::thread::sleep(Duration::from_millis(50));
            result
        });
        let error = ends[0].as_ref().unwrap_err();
        let what = format!("{path:?}, {elements}, {how:?}, {shorter} less, {dtype}: {error}");
        // Either may notice first, and tells the other.
        assert!(error.to_string().contains(expected), "{what}");
        assert_eq!(error.peer(), Some(1), "{what}");
    }
}

#[test]
fn all_reduces_that_differ_are_refused() {
    for elements in [100, 100_000] {
        check_unlike(elements, Reduce::Sum, 2, Dtype::F32, "bytes instead of");
        check_unlike(elements, Reduce::Max, 0, Dtype::F32, "Max of f32");
        check_unlike(elements, Reduce::Sum, 0, Dtype::I32, "Sum of i32");
    }
}

#[test]
fn another_operation_is_noticed_at_once() {
    let ends = Path::Ordinary.with_pair(|mut mesh| match mesh.rank() {
        0 => mesh.all_reduce(Reduce::Sum, ViewMut::of(&mut [1.0_f32]), soon()),
        _ => mesh.barrier(soon()),
    });
    let error = ends[0].as_ref().unwrap_err().to_string();
    assert!(error.contains("rank 1 broke the protocol: barrier instead of all_reduce"), "{error}");
    assert!(ends[1].is_err());
}

#[test]
fn the_recorder_counts_the_same_bytes_on_every_path() {
    for elements in [SMALL / 4, 1 << 16] {
        let counted = Path::ALL.map(|path| {
            path.with_pair(|mut mesh| {
                let mut buffer = path.buffer(&mut mesh, elements);
                mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).unwrap();
                mesh.recorder().records().last().map(|record| record.bytes)
            })
        });
        assert!(counted.iter().flatten().all(|bytes| *bytes == Some(4 * elements as u64)));
    }
}

/// Rank 1 comes with its buffer and does no work; how far rank 0 got on its own.
#[track_caller]
fn alone(limit: Duration, dies: bool) -> (Error, bool) {
    const ELEMENTS: usize = 16 << 20;
    let ends = Path::Shared.with_pair(|mut mesh| {
        let mut buffer = Path::Shared.buffer(&mut mesh, ELEMENTS);
        buffer.typed_mut::<f32>().unwrap().fill(1.0);
        mesh.barrier(soon()).unwrap();
        if mesh.rank() == 0 {
            let deadline = Instant::now() + limit;
            let error = mesh.all_reduce(Reduce::Sum, buffer.view_mut(), deadline).unwrap_err();
            return Some((error, buffer.typed::<f32>().unwrap()[ELEMENTS - 1] == 2.0));
        }
        let bytes = buffer.view_mut().host().unwrap();
        let met = mesh.operate(Op::AllReduce, |mesh| {
            mesh.wire.kind = reduce::kernels::code(Reduce::Sum, Dtype::F32);
            let local = mesh.local.as_mut().unwrap();
            let errand = local.find(bytes);
            local.meet(&mut mesh.wire, Op::AllReduce, errand, soon())
        });
        // Rank 0's short deadline may pass before this thread runs again.
        assert!(met.is_ok() || !dies);
        if dies {
            mesh.die();
        } else {
            std::thread::sleep(Duration::from_millis(100));
        }
        None
    });
    ends.into_iter().flatten().next().unwrap()
}

#[test]
fn a_rank_at_work_notices_a_death_and_its_deadline() {
    let (error, finished) = alone(Duration::from_secs(20), true);
    assert!(error.peer() == Some(1) && !finished, "{error}, finished {finished}");
    let (error, finished) = alone(Duration::from_millis(5), false);
    assert!(matches!(error, Error::Deadline { .. }) && !finished, "{error}, finished {finished}");
}
