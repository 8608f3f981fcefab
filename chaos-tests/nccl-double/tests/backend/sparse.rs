//! NCCL beside a host mesh that connects few pairs.

use std::{sync::Barrier, time::Duration};

use transport::collective::{
    AbortHandle, Communicator, Dtype, Error, Reduce, Reduction, Topology, groups,
};

use super::{
    double::{strict, with_variable, zeros},
    gpu, listener, soon, spec,
};

const RANKS: usize = 18;

fn count_ranks(mesh: &mut dyn Communicator) -> Result<f32, Error> {
    let mut buffer = zeros(Dtype::F32, 10)?;
    buffer.write(&[1.0_f32; 10])?;
    mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon())?;
    mesh.barrier(soon())?;
    let mut sum = [0.0; 10];
    buffer.read(&mut sum)?;
    Ok(sum[9])
}

#[test]
fn a_sparse_mesh_connects_splits_and_tells_every_rank_of_an_abort() {
    // The double gives a GPU for each entry.
    with_variable("CUDA_VISIBLE_DEVICES", &["0"; RANKS].join(","), connect_split_and_abort);
}

fn connect_split_and_abort() {
    let _double = strict();
    let listeners: Vec<_> = (0..RANKS).map(|_| listener()).collect();
    let addresses: Vec<_> = listeners.iter().map(|listener| listener.local_addr()).collect();
    let healthy = Barrier::new(RANKS);
    let run = &|rank: usize| {
        let (gpu, abort) = (gpu(rank as u32), AbortHandle::new().unwrap());
        let (spec, timeout) = (spec(1, rank, addresses.clone()), Duration::from_secs(20));
        let host = listeners[rank].connect_with(spec, Topology::Sparse, timeout, &abort).unwrap();
        let mut mesh = gpu.connect_with(host, Reduction::Ordered, soon()).unwrap();
        let partitions = [groups(&[9, 2], &[0, 1]), groups(&[9, 2], &[1])];
        let mut children = mesh.split(&partitions, soon()).unwrap();
        let counts: Vec<_> = children.iter_mut().map(|child| count_ranks(&mut **child)).collect();
        healthy.wait();
        assert_eq!(counts, [Ok(18.0), Ok(2.0)]);
        if rank == 17 {
            abort.abort("plan 2");
        }
        let error = count_ranks(&mut mesh).unwrap_err();
        assert!(!matches!(error, Error::Deadline { .. } | Error::Stuck { .. }), "{error}");
    };
    std::thread::scope(|scope| (0..RANKS).for_each(|rank| _ = scope.spawn(move || run(rank))));
    // Each connection has one accepting end: two hypercubes with two attached ranks, and nine pairs.
    let welcomed: u64 = listeners.iter().map(|listener| listener.stats().welcomed).sum();
    assert_eq!(welcomed, 2 * (32 + 2) + 9);
}
