//! A generation whose communicators are created while the previous one runs.

use std::{sync::Barrier, thread, time::Duration};

use transport::collective::{
    AbortHandle, Communicator, Dtype, Error, Gpu, Listener, NcclMesh, Partition, Reduce, Reduction,
    Topology,
};

use super::{
    double::{counter, inject, strict, with_variable, zeros},
    gpu, listener, soon, spec,
};

/// Sums a one from each rank.
fn count(mesh: &mut dyn Communicator) -> usize {
    let mut buffer = zeros(Dtype::F32, 1).unwrap();
    buffer.write(&[1.0_f32]).unwrap();
    mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).unwrap();
    let mut sum = [0.0_f32];
    buffer.read(&mut sum).unwrap();
    mesh.barrier(soon()).unwrap();
    sum[0] as usize
}

fn partitions() -> Vec<Partition> {
    vec![vec![vec![0, 1], vec![2]]]
}

/// Two ranks have a mesh, and a third joins. `run` gets the old mesh, and a way to the new one.
fn join(
    run: impl Fn(
        &Gpu,
        Option<NcclMesh>,
        &(dyn Fn(&AbortHandle) -> Result<NcclMesh, Error> + Sync),
        &Barrier,
    ) + Sync,
) {
    let (listeners, all) = ([listener(), listener(), listener()], Barrier::new(3));
    let addresses: Vec<_> = listeners.iter().map(Listener::local_addr).collect();
    let rank = &|rank: usize| {
        let (listener, gpu) = (&listeners[rank], gpu(rank as u32));
        let old = (rank < 2).then(|| {
            let spec = spec(1, rank, addresses[..2].to_vec());
            let host = listener.connect(spec, soon(), &AbortHandle::new().unwrap()).unwrap();
            gpu.connect_with(host, Reduction::Ordered, soon()).unwrap()
        });
        let connect = |abort: &AbortHandle| {
            let (spec, timeout) = (spec(2, rank, addresses.clone()), Duration::from_secs(20));
            let host = listener.connect_in_background(spec, Topology::Sparse, timeout, abort)?;
            gpu.connect_in_background(host, Reduction::Ordered, partitions(), soon())
        };
        all.wait();
        run(&gpu, old, &connect, &all);
        all.wait();
    };
    thread::scope(|scope| (0..3).for_each(|at| _ = scope.spawn(move || rank(at))));
}

#[test]
fn gn_6_the_next_mesh_is_split_in_advance_and_the_old_one_is_freed() {
    let _double = strict();
    let before = counter("communicators");
    join(|gpu, mut old, connect, all| {
        let mut new = thread::scope(|scope| {
            let new = scope.spawn(|| connect(&AbortHandle::new().unwrap()));
            old.iter_mut().for_each(|old| (0..5).for_each(|_| assert_eq!(count(old), 2)));
            new.join().unwrap().unwrap()
        });
        old.iter_mut().for_each(|old| assert_eq!(count(old), 2));
        all.wait();
        drop(old);
        gpu.free_previous().unwrap();
        // No further communicator could be created.
        inject("init-hangs");
        let mut group = new.split(&partitions(), soon()).unwrap().remove(0);
        assert_eq!((count(&mut new), count(&mut *group)), (3, group.size()));
        assert_eq!(counter("communicators") - before, 6);
        all.wait();
    });
}

#[test]
fn gn_6_an_aborted_attempt_leaves_the_old_mesh_running() {
    let _double = strict();
    let before = counter("communicators");
    join(|_, mut old, connect, all| {
        inject("init-hangs");
        all.wait();
        let abort = AbortHandle::new().unwrap();
        thread::scope(|scope| {
            let new = scope.spawn(|| connect(&abort));
            while counter("communicators") - before < 5 {
                assert!(!new.is_finished());
                thread::sleep(Duration::from_millis(1));
            }
            old.iter_mut().for_each(|old| assert_eq!(count(old), 2));
            all.wait();
            abort.abort("enough");
            new.join().unwrap().unwrap_err();
        });
        old.iter_mut().for_each(|old| assert_eq!(count(old), 2));
    });
}

#[test]
fn gn_6_an_attempt_does_not_take_the_last_free_memory() {
    with_variable("NCCL_DOUBLE_MEMORY", &(1 << 30).to_string(), || {
        let _double = strict();
        join(|_, mut old, connect, _| {
            let error = connect(&AbortHandle::new().unwrap()).unwrap_err();
            assert!(error.peer().is_some() || error.to_string().contains("1536 MiB"), "{error}");
            old.iter_mut().for_each(|old| assert_eq!(count(old), 2));
        });
    });
}
