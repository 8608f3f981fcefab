//! Every operation on a GPU gives what it gives in host memory.

use std::{ops::Range, time::Instant};

use half::{bf16, f16};
use job_types::shares::Shares;
use transport::collective::{
    Buffer, Communicator, Element, Error, Reduce, Reduction, View, ViewMut, groups,
};

use super::{
    cluster::Cluster,
    double::{strict, zeros},
    soon, with_ranks,
};

/// Elements on the GPU that this thread used last.
pub(crate) fn tensor<T: Element>(values: &[T]) -> Buffer {
    let mut buffer = zeros(T::DTYPE, values.len()).unwrap();
    assert!(buffer.view().cuda().is_some());
    buffer.write(values).unwrap();
    buffer
}

pub(crate) fn values<T: Element>(buffer: &Buffer) -> Vec<T> {
    let mut values = vec![T::zeroed(); buffer.view().len()];
    buffer.read(&mut values).unwrap();
    values
}

fn bytes<T: Element>(values: &[T]) -> Vec<u8> {
    View::of(values).host().unwrap().to_vec()
}

/// Uneven, with empty ones.
pub(crate) fn uneven(ranks: usize, elements: usize) -> Vec<Range<usize>> {
    let at = |rank: usize| elements * rank * rank / (ranks * ranks);
    (0..ranks).map(|rank| at(rank)..at(rank + 1)).collect()
}

type Run<'a> = &'a dyn Fn(&mut dyn Communicator, ViewMut, ViewMut, Instant) -> Result<(), Error>;

/// Runs an operation on two buffers in either kind of memory.
#[track_caller]
pub(crate) fn check<T: Element>(
    mesh: &mut dyn Communicator,
    own: &[T],
    other: usize,
    what: &str,
    run: Run,
) {
    let (mut first, mut second) = (own.to_vec(), vec![T::zeroed(); other]);
    run(mesh, ViewMut::of(&mut first), ViewMut::of(&mut second), soon()).unwrap();
    let (mut one, mut two) = (tensor(own), tensor(&vec![T::zeroed(); other]));
    run(mesh, one.view_mut(), two.view_mut(), soon()).unwrap();
    let (one, two) = (values::<T>(&one), values::<T>(&two));
    let place = format!("{what} of {} {}, rank {}", own.len(), T::DTYPE, mesh.rank());
    assert!(bytes(&one) == bytes(&first), "{place}: the first buffer");
    assert!(bytes(&two) == bytes(&second), "{place}: the second buffer");
}

fn check_all<T: Element>(mesh: &mut dyn Communicator, elements: usize, of: impl Fn(u8) -> T) {
    let (rank, size) = (mesh.rank(), mesh.size());
    // Small whole numbers, exact in every type.
    let own: Vec<T> = (0..elements).map(|at| of(((at * 7 + rank * 3) % 11) as u8)).collect();
    let root = size - 1;
    let is_float = T::DTYPE.is_float();
    let sums = [Reduce::Sum, Reduce::Max, Reduce::Min, Reduce::Mean];
    for how in sums.into_iter().filter(|how| is_float || *how != Reduce::Mean) {
        // Means of these are only exact over two ranks.
        if how == Reduce::Mean && size > 2 {
            continue;
        }
        check(mesh, &own, 0, "all_reduce", &|mesh, one, _, until| mesh.all_reduce(how, one, until));
        check(mesh, &own, 0, "reduce", &|mesh, one, _, until| mesh.reduce(how, root, one, until));
    }
    check(mesh, &own, 0, "broadcast", &|mesh, one, _, until| mesh.broadcast(root, one, until));
    let equal = elements / size;
    let equal: Vec<_> = (0..size).map(|rank| rank * equal..(rank + 1) * equal).collect();
    for splits in [uneven(size, elements), equal] {
        let part = splits[rank].len();
        check(mesh, &own, 0, "all_gather", &|mesh, one, _, until| {
            mesh.all_gather(one, &splits, until)
        });
        check(mesh, &own, part, "reduce_scatter", &|mesh, one, two, until| {
            mesh.reduce_scatter(Reduce::Sum, one.as_view(), &splits, two, until)
        });
        check(mesh, &own, part * size, "all_to_all", &|mesh, one, two, until| {
            let receive: Vec<_> = (0..size).map(|from| from * part..(from + 1) * part).collect();
            mesh.all_to_all(one.as_view(), &splits, two, &receive, until)
        });
        let all = if rank == root { elements } else { 0 };
        check(mesh, &own, all, "gather", &|mesh, one, two, until| {
            mesh.gather(root, one.as_view().slice(splits[rank].clone()), &splits, two, until)
        });
        check(mesh, &own, part, "scatter", &|mesh, one, two, until| {
            mesh.scatter(root, one.as_view(), &splits, two, until)
        });
    }
    if size > 1 {
        check(mesh, &own, elements, "send_receive", &|mesh, one, two, until| {
            let (next, before) = ((rank + 1) % size, (rank + size - 1) % size);
            mesh.send_receive(Some((next, one.as_view())), Some((before, two)), until)
        });
        check(mesh, &own, elements, "send", &|mesh, one, mut two, until| {
            let (next, before) = ((rank + 1) % size, (rank + size - 1) % size);
            // All send first, and something else comes in between.
            mesh.send(next, one.as_view(), until)?;
            mesh.send(next, one.as_view().slice(0..elements / 2), until)?;
            mesh.barrier(until)?;
            mesh.receive(before, two.reborrow(), until)?;
            mesh.receive(before, two.slice(0..elements / 2), until)
        });
    }
}

#[test]
fn every_operation_is_that_of_the_host() {
    let _double = strict();
    let both = |ranks| [(ranks, Reduction::Ordered), (ranks, Reduction::Fast)];
    for (ranks, reduction) in [1, 2, 3, 5].into_iter().flat_map(both) {
        Cluster::new(ranks).run(reduction, |mut mesh, _| {
            for elements in [0, 1, 33, 1000] {
                check_all(&mut mesh, elements, f32::from);
            }
            check_all(&mut mesh, 77, |value| bf16::from_f32(value.into()));
            check_all(&mut mesh, 77, |value| f16::from_f32(value.into()));
            check_all(&mut mesh, 77, f64::from);
            check_all(&mut mesh, 77, i64::from);
            check_all(&mut mesh, 77, i32::from);
            check_all(&mut mesh, 77, |value| value);
        });
    }
}

/// Any bits, NaNs and infinities more often than by chance.
fn leaves(seed: u32, length: usize) -> Vec<f32> {
    let mut random = u64::from(seed) + 1;
    let mut next = || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (random >> 32) as u32
    };
    let value = |bits: u32| match bits % 16 {
        0 => -0.0,
        1 => f32::from_bits(0x7f80_0001 | bits >> 9),
        2 => {
            if bits & 1 << 30 == 0 {
                f32::INFINITY
            } else {
                f32::NEG_INFINITY
            }
        }
        3 => f32::from_bits(bits >> 10),
        _ => (bits as f32 / 2e9 - 1.0) * 10_f32.powi(bits as i32 % 9),
    };
    (0..length).map(|_| value(next())).collect()
}

#[test]
fn traj_1_sums_in_tree_order_have_the_bits_of_the_host() {
    let _double = strict();
    for (ranks, total) in [(1, 3), (2, 2), (3, 7), (4, 4), (3, 16), (5, 3)] {
        with_ranks(ranks, |mut mesh, _| {
            let (rank, length) = (mesh.rank(), 501);
            let shares = Shares::even(total, ranks as u32);
            let pieces: Vec<_> =
                shares.pieces(rank).iter().map(|node| leaves(node.index, length)).collect();
            let tensors: Vec<_> = pieces.iter().map(|piece| tensor(piece)).collect();
            let pieces: Vec<View> = pieces.iter().map(View::from).collect();
            let device: Vec<View> = tensors.iter().map(Buffer::view).collect();
            let mut expected = vec![0.0_f32; length];
            mesh.all_reduce_tree(&shares, &pieces, ViewMut::of(&mut expected), soon()).unwrap();
            let mut sum = tensor(&vec![0.0_f32; length]);
            mesh.all_reduce_tree(&shares, &device, sum.view_mut(), soon()).unwrap();
            assert_eq!(bytes(&values::<f32>(&sum)), bytes(&expected), "{total} over {ranks}");

            let splits = uneven(ranks, length);
            let mut part = tensor(&vec![0.0_f32; splits[rank].len()]);
            let out = part.view_mut();
            mesh.reduce_scatter_tree(&shares, &device, &splits, out, soon()).unwrap();
            let expected = &expected[splits[rank].clone()];
            assert_eq!(bytes(&values::<f32>(&part)), bytes(expected), "{total} over {ranks}");
        });
    }
}

#[test]
fn sub_communicators_work_on_both_kinds_of_memory() {
    let _double = strict();
    with_ranks(4, |mut mesh, _| {
        let partitions = [groups(&[2, 2], &[0]), groups(&[2, 2], &[1]), groups(&[4], &[])];
        let rank = mesh.rank();
        let mut children = mesh.split(&partitions, soon()).unwrap();
        for (child, partition) in children.iter_mut().zip(&partitions) {
            let group = partition.iter().find(|group| group.contains(&rank)).unwrap();
            assert_eq!(group[child.rank()], rank);
            let expected: usize = group.iter().sum();
            let mut sum = tensor(&[rank as f32; 3]);
            child.all_reduce(Reduce::Sum, sum.view_mut(), soon()).unwrap();
            assert_eq!(values::<f32>(&sum), [expected as f32; 3]);
            let mut sum = [rank as i64];
            child.all_reduce(Reduce::Sum, ViewMut::of(&mut sum), soon()).unwrap();
            assert_eq!(sum, [expected as i64]);
        }
        let records = mesh.recorder().records();
        let of_group = |record: &&transport::collective::Record| !record.communicator.is_empty();
        assert!(records.iter().any(|record| of_group(&record)), "{records:?}");
    });
}

#[test]
fn buffers_of_different_kinds_are_refused() {
    let _double = strict();
    let ends = with_ranks(2, |mut mesh, _| {
        let input = tensor(&[1.0_f32; 4]);
        // Whoever is refused first tells the others, who should be connected by then.
        let _ = mesh.barrier(soon());
        let (mut out, splits) = ([0.0_f32; 2], [0..2, 2..4]);
        let out = ViewMut::of(&mut out);
        mesh.reduce_scatter(Reduce::Sum, input.view(), &splits, out, soon()).unwrap_err()
    });
    for end in ends {
        assert!(end.to_string().contains("one in host memory"), "{end}");
    }
}
