//! A failure ends all communicators of a generation, and the same processes connect again.

use std::{sync::Barrier, thread::sleep, time::Duration};

use transport::collective::{Communicator, Dtype, Error, NcclMesh, Reduce, Reduction};

use super::{
    cluster::{Cluster, duplicate},
    double::{counted, counter, inject, strict, with_variable, zeros},
    operations::values,
    soon,
    streams::start_sum,
    with_ranks,
};

fn check_healthy(cluster: &Cluster, members: &[usize]) {
    cluster.hosts(members, |gpu, host, _| {
        let mut mesh = gpu.connect_with(host, Reduction::Ordered, soon()).unwrap();
        let sum = start_sum(&mut mesh, 8).wait().unwrap();
        assert_eq!(values::<f32>(&sum), [members.len() as f32; 8]);
    });
}

#[test]
fn st_2_no_vote_passes_over_a_failed_all_reduce() {
    let _double = strict();
    // The vote comes before the watchdog has looked, during the abort, and after it.
    for (faults, compute) in
        [("exits", 1), ("async-error,slow-abort@500", 150), ("async-error", 150)]
    {
        inject(faults);
        Cluster::new(1).run(Reduction::Fast, |mut mesh, _| {
            let _sum = start_sum(&mut *duplicate(&mut mesh), 8);
            sleep(Duration::from_millis(compute));
            let error = mesh.all_gather_bytes(b"yes", 3, soon()).unwrap_err().to_string();
            assert!(error.contains("network error"), "{faults}: {error}");
            assert_eq!(counter("communicators"), 0, "the error comes after the abort");
        });
    }
}

/// Operations on two communicators, and a vote.
fn step(mesh: &mut NcclMesh) -> Result<(), Error> {
    let rank = mesh.rank();
    let mut child = mesh.split(&[vec![vec![0, 1, 2]]], soon())?.remove(0);
    let mut own = zeros(Dtype::F32, 10)?;
    let mut got = zeros(Dtype::F32, 10)?;
    own.write(&[1.0_f32; 10])?;
    let pending = child.start(move |child| {
        child.all_gather(own.view_mut(), &[0..1, 1..5, 5..10], soon())?;
        child.all_reduce(Reduce::Sum, own.view_mut(), soon()).map(|()| own)
    });
    mesh.all_reduce(Reduce::Max, got.view_mut(), soon())?;
    let sum = pending.wait()?;
    let (send, receive) = (((rank + 1) % 3, sum.view()), ((rank + 2) % 3, got.view_mut()));
    mesh.send_receive(Some(send), Some(receive), soon())?;
    mesh.all_gather_bytes(b"yes", 3, soon())?;
    assert_eq!(values::<f32>(&got), [3.0; 10]);
    Ok(())
}

#[test]
fn a_fault_at_each_group_fails_every_vote_and_leaks_nothing() {
    let _double = strict();
    let cluster = Cluster::of(3, |_, gpu| gpu.with_abort_timeout(Duration::from_secs(10)));
    let healthy = || cluster.run(Reduction::Ordered, |mut mesh, _| step(&mut mesh).unwrap());
    assert_eq!(counted(["nccl_groups"], healthy), [18]);
    for fault in (0..18).flat_map(|at| ["async-error", "exits"].map(|kind| format!("{kind}@{at}")))
    {
        inject(&fault);
        for error in cluster.run(Reduction::Ordered, |mut mesh, _| step(&mut mesh).unwrap_err()) {
            assert!(error.to_string().contains("network error"), "{fault}: {error}");
        }
        assert_eq!(["communicators", "allocated"].map(counter), [0, 0], "{fault}");
    }
    inject("");
    healthy();
}

#[test]
fn gn_2_a_slow_abort_with_a_hung_child_is_not_stuck() {
    let _double = strict();
    let cluster = Cluster::new(1);
    inject("hangs,slow-abort@5500");
    cluster.run(Reduction::Ordered, |mut mesh, abort| {
        let _hung = start_sum(&mut *duplicate(&mut mesh), 8);
        abort.abort("replanned");
        assert_eq!(mesh.barrier(soon()), Err(Error::Aborted { reason: "replanned".into() }));
    });
    inject("");
    check_healthy(&cluster, &[0]);
}

#[test]
fn init_and_split_can_be_slow_and_aborted() {
    let _double = strict();
    let cluster = Cluster::new(3);
    for (members, splits) in
        [(&[1, 0][..], false), (&[0, 1, 2], false), (&[0], false), (&[1, 0], true)]
    {
        inject("slow-init@50");
        check_healthy(&cluster, &[0, 1]);
        let ready = Barrier::new(members.len());
        cluster.hosts(members, |gpu, host, abort| {
            let stall = || {
                ready.wait();
                inject("init-hangs");
                std::thread::spawn(move || {
                    sleep(Duration::from_millis(100));
                    abort.abort("replanned");
                });
            };
            let error = if splits {
                let mut mesh = gpu.connect_with(host, Reduction::Ordered, soon()).unwrap();
                stall();
                mesh.split(&[vec![vec![0, 1]]], soon()).err()
            } else {
                stall();
                gpu.connect_with(host, Reduction::Ordered, soon()).err()
            };
            assert!(matches!(error, Some(Error::Aborted { .. })), "{members:?}: {error:?}");
        });
    }
}

#[test]
fn meshes_and_pending_work_may_be_dropped_in_any_order() {
    let _double = strict();
    let cluster = Cluster::new(2);
    for last in 0..3 {
        cluster.run(Reduction::Ordered, |mut mesh, _| {
            let mut child = duplicate(&mut mesh);
            let mut meshes = vec![duplicate(&mut *child), child, Box::new(mesh)];
            let mut kept = meshes.remove(last);
            drop(meshes);
            let pending = start_sum(&mut *kept, 8);
            kept.synchronize(soon()).unwrap();
            drop(kept);
            assert_eq!(values::<f32>(&pending.wait().unwrap()), [2.0; 8]);
        });
        assert_eq!(counter("communicators"), 6, "only those of the last generation");
    }
}

#[test]
fn a_split_frees_the_children_that_were_dropped() {
    let _double = strict();
    with_ranks(1, |mut mesh, _| {
        for _ in 0..3 {
            drop(duplicate(&mut mesh));
            assert_eq!(counter("communicators"), 2);
        }
    });
}

#[test]
fn ranks_with_different_reductions_are_refused() {
    let _double = strict();
    Cluster::new(2).hosts(&[0, 1], |gpu, host, _| {
        let reduction = [Reduction::Ordered, Reduction::Fast][host.rank()];
        let error = gpu.connect_with(host, reduction, soon()).unwrap_err().to_string();
        assert!(error.contains("Fast reductions") && error.contains("Ordered"), "{error}");
    });
}

#[test]
fn blocking_communicators_are_refused() {
    with_variable("NCCL_COMM_BLOCKING", "1", || {
        let _double = strict();
        Cluster::new(1).hosts(&[0], |gpu, host, _| {
            let error = gpu.connect_with(host, Reduction::Ordered, soon()).unwrap_err();
            assert!(error.to_string().contains("NCCL_COMM_BLOCKING=1"), "{error}");
        });
    });
}
