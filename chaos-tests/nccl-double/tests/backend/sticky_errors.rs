//! A dead CUDA context is told from the errors that a new mesh cures.

use std::sync::Barrier;

use transport::collective::{Communicator, Dtype, GpuFault, Reduce, Reduction};

use super::{
    cluster::{Cluster, duplicate},
    double::{exclusive, inject, zeros},
    soon,
};

/// What a rank finds after an all-reduce has failed with this fault.
fn found_after(fault: &str) -> Option<GpuFault> {
    let _double = exclusive();
    inject(fault);
    let mut found = Cluster::new(1).run(Reduction::Fast, |mut mesh, _| {
        let mut buffer = zeros(Dtype::F32, 8).unwrap();
        let launched = mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon());
        launched.and_then(|()| mesh.barrier(soon())).unwrap_err();
        GpuFault::find()
    });
    inject("");
    found.remove(0)
}

#[test]
fn a_kernel_fault_fails_the_vote_and_is_found_in_the_context() {
    let fault = found_after("illegal-address").unwrap();
    assert_eq!(fault.description, "an illegal memory access was encountered");
    assert!(!fault.is_assertion);
    assert!(found_after("assertion").unwrap().is_assertion);
}

#[test]
fn a_kernel_fault_ends_a_wait_in_another_host_mesh_of_the_generation() {
    let _double = exclusive();
    let ended = Barrier::new(2);
    Cluster::new(2).hosts(&[0, 1], |gpu, mut host, _| {
        let mut other = duplicate(&mut host);
        let mut mesh = gpu.connect_with(host, Reduction::Fast, soon()).unwrap();
        let mut alone = mesh.split(&[vec![vec![0], vec![1]]], soon()).unwrap().remove(0);
        let mut buffer = zeros(Dtype::F32, 8).unwrap();
        mesh.barrier(soon()).unwrap();
        if mesh.rank() == 1 {
            ended.wait();
            return;
        }
        inject("illegal-address");
        // The launch may already see the fault.
        let launched = alone.all_reduce(Reduce::Sum, buffer.view_mut(), soon());
        let error = launched.and_then(|()| other.barrier(soon())).unwrap_err();
        inject("");
        ended.wait();
        assert!(error.to_string().contains("illegal memory access"), "{error}");
    });
}

#[test]
fn an_error_of_nccl_leaves_the_context_alive() {
    assert_eq!(found_after("async-error"), None);
}
