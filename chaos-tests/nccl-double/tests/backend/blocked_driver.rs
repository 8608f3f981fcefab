//! A launch that waits behind a hung collective holds a lock of the driver, so every other CUDA
//! call blocks too. Only NCCL's abort ends that.

use std::{
    sync::mpsc::channel,
    thread::{sleep, spawn},
    time::{Duration, Instant},
};

use transport::collective::{Communicator, Dtype, Error, NcclMesh, Reduce, Reduction, ViewMut};

use super::{
    cluster::Cluster,
    double::{inject, strict, zeros},
    soon,
};

type Launch = fn(&mut NcclMesh, ViewMut) -> Result<(), Error>;

const KERNEL: Launch = |_, _| zeros(Dtype::F32, 8).map(drop);
/// This one blocks inside a call on the hung communicator.
const COLLECTIVE: Launch = |mesh, buffer| mesh.all_reduce(Reduce::Sum, buffer, soon());

/// How long the launch has to get stuck before something ends it.
const DELAY: Duration = Duration::from_millis(300);

/// The error that ends a generation whose hung all-reduce is aborted, or else has a deadline.
fn error_after(launch: Launch, aborts: bool) -> Error {
    let _double = strict();
    let (sender, ended) = channel();
    spawn(move || {
        inject("hangs");
        let mut errors = Cluster::new(1).run(Reduction::Fast, |mut mesh, abort| {
            let mut buffer = zeros(Dtype::F32, 8).unwrap();
            let deadline = if aborts { soon() } else { Instant::now() + DELAY };
            let hung = mesh.all_reduce(Reduce::Sum, buffer.view_mut(), deadline);
            inject("full-queue");
            if aborts {
                spawn(move || {
                    sleep(DELAY);
                    abort.abort("a node was lost");
                });
            }
            hung.and_then(|()| launch(&mut mesh, buffer.view_mut()))
                .and_then(|()| mesh.barrier(soon()))
                .unwrap_err()
        });
        sender.send(errors.remove(0)).unwrap();
    });
    ended.recv_timeout(Duration::from_secs(15)).expect("NCCL is aborted")
}

#[test]
fn gn_2_an_abort_ends_a_launch_that_blocks_the_driver() {
    assert_eq!(error_after(KERNEL, true).to_string(), "aborted: a node was lost");
}

#[test]
fn an_abort_ends_an_nccl_call_that_blocks_the_driver() {
    assert_eq!(error_after(COLLECTIVE, true).to_string(), "aborted: a node was lost");
}

#[test]
fn a_deadline_ends_a_launch_that_blocks_the_driver() {
    let error = error_after(KERNEL, false);
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
}
