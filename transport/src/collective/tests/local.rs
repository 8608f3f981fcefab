//! All-reduce among ranks of one machine, which send each other no frames.

use super::*;
use crate::collective::host::mesh::SMALL;

const WAYS: [Way; 2] = [Way::Memory, Way::Tcp];

/// Rank 1 calls an all-reduce that is not quite that of rank 0.
#[track_caller]
fn check_unlike(elements: usize, how: Reduce, shorter: usize, dtype: Dtype, expected: &str) {
    for way in WAYS {
        let ends = way.with_ranks(2, |mut mesh| {
            let mut buffer = Buffer::ordinary(Dtype::F32, elements);
            if mesh.rank() == 0 {
                return mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon());
            }
            let bytes = buffer.view_mut().slice(shorter..elements).host().unwrap();
            let result = mesh.all_reduce(how, ViewMut::from_bytes(dtype, bytes).unwrap(), soon());
            std::thread::sleep(Duration::from_millis(50));
            result
        });
        let error = ends[0].as_ref().unwrap_err();
        let what = format!("{way:?}, {elements}, {how:?}, {shorter} less, {dtype}: {error}");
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
    let ends = Way::Memory.with_ranks(2, |mut mesh| match mesh.rank() {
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
        let counted = WAYS.map(|way| {
            way.with_ranks(2, |mut mesh| {
                let mut buffer = Buffer::ordinary(Dtype::F32, elements);
                mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).unwrap();
                mesh.recorder().records().last().map(|record| record.bytes)
            })
        });
        assert!(counted.iter().flatten().all(|bytes| *bytes == Some(4 * elements as u64)));
    }
}
