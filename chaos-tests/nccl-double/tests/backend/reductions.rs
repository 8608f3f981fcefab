//! The bits, the launches and the scratch of collectives.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use half::{bf16, f16};
use job_types::shares::Shares;
use transport::collective::{Communicator, Dtype, Element, Error, Reduce, Reduction, ViewMut};

use super::{
    cluster::Cluster,
    double::{Allocator, counted, strict, with_variable, zeros},
    operations::{check, tensor, uneven, values},
    soon, with_ranks,
};

/// Values whose sum depends on the order, with a negative zero and an f16 subnormal.
fn inexact(rank: usize, length: usize) -> impl Iterator<Item = f32> {
    let value =
        move |at: usize| ((at * 31 + rank * 17) as f32).sin() * 7_f32.powi((at + rank) as i32 % 4);
    [-0.0, 3e-7, 6e4].into_iter().chain((3..length).map(value))
}

fn check_sums<T: Element>(mesh: &mut dyn Communicator, cast: impl Fn(f32) -> T) {
    let own: Vec<_> = inexact(mesh.rank(), 701).map(cast).collect();
    let splits = uneven(mesh.size(), own.len());
    let part = splits[mesh.rank()].len();
    for how in [Reduce::Sum, Reduce::Mean] {
        check(mesh, &own, 0, "all_reduce", &|mesh, one, _, until| mesh.all_reduce(how, one, until));
        check(mesh, &own, 0, "reduce", &|mesh, one, _, until| mesh.reduce(how, 0, one, until));
        check(mesh, &own, part, "reduce_scatter", &|mesh, one, two, until| {
            mesh.reduce_scatter(how, one.as_view(), &splits, two, until)
        });
    }
}

#[test]
fn ordered_sums_have_the_hosts_bits_and_nccl_adds_no_float() {
    let _double = strict();
    for (ranks, limit) in [(1, 1 << 20), (3, 1 << 20), (3, 1000), (7, 3000)] {
        let cluster = Cluster::of(ranks, |_, gpu| gpu.with_scratch_limit(limit));
        let sums = counted(["nccl_float_sums"], || {
            cluster.run(Reduction::Ordered, |mut mesh, _| {
                check_sums(&mut mesh, |value| value);
                check_sums(&mut mesh, bf16::from_f32);
                check_sums(&mut mesh, f16::from_f32);
                check_sums(&mut mesh, |value| f64::from(value) / 3.0);
                let mut nan = tensor(&[bf16::from_bits(0x7fff)]);
                mesh.all_reduce(Reduce::Sum, nan.view_mut(), soon()).unwrap();
                assert!(values::<bf16>(&nan)[0].is_nan());
            })
        });
        assert_eq!(sums, [0]);
    }
}

#[test]
fn fast_sums_are_nccls_and_round_differently() {
    let _double = strict();
    let counts = counted(["nccl_float_sums", "nccl_groups"], || {
        Cluster::new(3).run(Reduction::Fast, |mut mesh, _| {
            let mut host: Vec<_> = inexact(mesh.rank(), 100).collect();
            let mut device = tensor(&host);
            mesh.all_reduce(Reduce::Sum, device.view_mut(), soon()).unwrap();
            mesh.all_gather_bytes(b"vote", 4, soon()).unwrap();
            assert_eq!(mesh.recorder().host_tensor_bytes(), 0);
            mesh.all_reduce(Reduce::Sum, ViewMut::of(&mut host), soon()).unwrap();
            assert!(mesh.recorder().host_tensor_bytes() >= 400);
            let device = values::<f32>(&device);
            assert_ne!(device, host);
            assert!(device.iter().zip(&host).all(|(device, host)| (device - host).abs() < 1e-3));
        })
    });
    assert_eq!(counts, [3, 3]);
}

#[test]
fn any_splits_work_with_any_scratch_limit() {
    let _double = strict();
    let cases: [[Range<usize>; 3]; 7] = [
        [0..330, 330..670, 670..1000],
        [0..0, 0..1000, 1000..1000],
        [5..300, 310..700, 700..990],
        [0..998, 998..999, 999..1000],
        [7..8, 8..8, 8..9],
        [10..20, 30..40, 50..60],
        [4..4, 4..4, 4..4],
    ];
    for (reduction, limit) in
        [(Reduction::Fast, 1 << 20), (Reduction::Fast, 900), (Reduction::Ordered, 0)]
    {
        Cluster::of(3, |_, gpu| gpu.with_scratch_limit(limit)).run(reduction, |mut mesh, _| {
            let rank = mesh.rank();
            let own: Vec<_> = (0..1000).map(|at| (at * 3 + rank) as f32).collect();
            for splits in &cases {
                let (what, part) = (format!("{splits:?}"), splits[rank].len());
                check(&mut mesh, &own, 0, &what, &|mesh, one, _, until| {
                    mesh.all_gather(one, splits, until)
                });
                check(&mut mesh, &own, part, &what, &|mesh, one, two, until| {
                    mesh.reduce_scatter(Reduce::Sum, one.as_view(), splits, two, until)
                });
                check(&mut mesh, &own, part, &what, &|mesh, one, two, until| {
                    let shares = Shares::even(11, 3);
                    let pieces = vec![one.as_view(); shares.pieces(rank).len()];
                    mesh.reduce_scatter_tree(&shares, &pieces, splits, two, until)
                });
            }
        });
    }
}

/// A cluster whose rank 0 takes its scratch from a framework's allocator.
fn allocating(ranks: usize, capacity: usize) -> (Cluster, Arc<Allocator>) {
    let allocator = Arc::new(Allocator { capacity, ..Allocator::default() });
    let cluster = Cluster::of(ranks, |rank, gpu| match rank {
        // SAFETY: its blocks come from the driver, in default-stream order.
        0 => unsafe { gpu.with_allocator(allocator.clone()) },
        _ => gpu,
    });
    (cluster, allocator)
}

#[test]
fn two_gigabytes_in_uneven_shards_take_few_groups_and_bounded_scratch() {
    const ELEMENTS: usize = 1_000_000_001;
    const LIMIT: usize = 256 << 20;
    with_variable("NCCL_DOUBLE_DRY", "1", || {
        let _double = strict();
        let bound = |rank: usize| ELEMENTS * rank / 8 + rank * (8 - rank) * 100;
        let splits: Vec<_> = (0..8).map(|rank| bound(rank)..bound(rank + 1)).collect();
        // Without a reduction it is an all-gather.
        for (reduction, groups, scratch) in
            [(None, 2, 0), (Some(Reduction::Fast), 2, LIMIT), (Some(Reduction::Ordered), 8, LIMIT)]
        {
            let (cluster, allocator) = allocating(8, usize::MAX);
            let [launched, gathers, sent] =
                counted(["nccl_groups", "gathers", "nccl_sent"], || {
                    cluster.run(reduction.unwrap_or_default(), |mut mesh, _| {
                        let lengths = [ELEMENTS, splits[mesh.rank()].len()];
                        let [mut whole, mut shard] =
                            lengths.map(|length| zeros(Dtype::Bf16, length).unwrap());
                        match reduction {
                            None => mesh.all_gather(whole.view_mut(), &splits, soon()),
                            Some(_) => mesh.reduce_scatter(
                                Reduce::Sum,
                                whole.view(),
                                &splits,
                                shard.view_mut(),
                                soon(),
                            ),
                        }
                        .unwrap();
                        mesh.barrier(soon()).unwrap();
                    })
                });
            assert_eq!((launched, gathers), (8 * groups, if reduction.is_none() { 8 } else { 0 }));
            assert!(sent.abs_diff(7 * 2 * ELEMENTS as u64) < 32 << 10, "{sent}");
            assert_eq!(allocator.peak.load(SeqCst), scratch);
        }
    });
}

#[test]
fn pending_operations_share_scratch_from_the_allocator() {
    let _double = strict();
    let (cluster, allocator) = allocating(2, usize::MAX);
    cluster.run(Reduction::Ordered, |mut mesh, _| {
        let sums: Vec<_> = (0..10).map(|_| super::streams::start_sum(&mut mesh, 1024)).collect();
        for sum in sums {
            assert_eq!(values::<f32>(&sum.wait().unwrap()), [2.0; 1024]);
        }
    });
    assert_eq!((allocator.peak.load(SeqCst), allocator.used.load(SeqCst)), (4096, 0));
}

#[test]
fn the_allocators_error_is_returned() {
    let _double = strict();
    let errors = allocating(1, 1000).0.run(Reduction::Ordered, |mut mesh, _| {
        super::streams::start_sum(&mut mesh, 1024).wait().unwrap_err()
    });
    assert_eq!(errors, [Error::Refused { what: "out of memory for 4096 bytes".into() }]);
}

#[test]
fn empty_views_fit_either_kind_of_memory() {
    let _double = strict();
    with_ranks(3, |mut mesh, _| {
        let (rank, shares) = (mesh.rank(), Shares::even(2, 3));
        let idle = (0..3).find(|rank| shares.pieces(*rank).is_empty()).unwrap();
        let bound = |rank: usize| 2 * (rank - usize::from(rank > idle));
        let splits: Vec<_> = (0..3).map(|rank| bound(rank)..bound(rank + 1)).collect();
        let own = [1.0, 2.0, 3.0, rank as f32];
        check(&mut mesh, &own, 4, "empty views", &|mesh, mut one, mut two, until| {
            if rank != idle {
                mesh.all_to_all(one.as_view(), &splits, two.reborrow(), &splits, until)?;
                let out = one.reborrow().slice(0..2);
                return mesh.reduce_scatter_tree(&shares, &[two.as_view()], &splits, out, until);
            }
            let other_kind = || match one.cuda() {
                Some(_) => ViewMut::of::<f32>(&mut []),
                // SAFETY: it has no elements.
                None => unsafe { ViewMut::from_cuda(Dtype::F32, 0, 0, 0) },
            };
            let nothing = [0..0, 0..0, 0..0];
            mesh.all_to_all(other_kind().as_view(), &nothing, other_kind(), &nothing, until)?;
            mesh.reduce_scatter_tree(&shares, &[], &splits, other_kind(), until)
        });
        mesh.barrier(soon()).unwrap();
    });
}
