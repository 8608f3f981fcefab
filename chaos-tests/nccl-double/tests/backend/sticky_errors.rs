//! A dead CUDA context is told from the errors that a new mesh cures.

use transport::collective::{Communicator, Dtype, GpuFault, Reduce, Reduction};

use super::{
    cluster::Cluster,
    double::{exclusive, inject},
    soon,
};

/// What a rank finds after an all-reduce has failed with this fault.
fn found_after(fault: &str) -> Option<GpuFault> {
    let _double = exclusive();
    inject(fault);
    let mut found = Cluster::new(1).run(Reduction::Fast, |mut mesh, _| {
        let mut buffer = mesh.allocate(Dtype::F32, 8, soon()).unwrap();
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
fn an_error_of_nccl_leaves_the_context_alive() {
    assert_eq!(found_after("async-error"), None);
}
