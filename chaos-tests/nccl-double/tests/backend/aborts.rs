//! Aborts from which NCCL does not return by itself.

use std::time::{Duration, Instant};

use transport::collective::{AbortHandle, Communicator, Dtype, Error, NcclMesh, Reduce, Reduction};

use super::{
    cluster::Cluster,
    double::{counter, inject, strict, zeros},
    soon,
};

/// When a slow abort shuts down every socket that may be NCCL's.
const LAST_RESORT: Duration = Duration::from_secs(20);

fn all_reduce(mesh: &mut NcclMesh, deadline: Instant) -> Result<(), Error> {
    let mut buffer = zeros(Dtype::F32, 8)?;
    mesh.all_reduce(Reduce::Sum, buffer.view_mut(), deadline)?;
    mesh.synchronize(deadline)
}

fn times_out(mut mesh: NcclMesh, _: AbortHandle) {
    let error = all_reduce(&mut mesh, Instant::now() + Duration::from_millis(100)).unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
}

fn succeeds(mut mesh: NcclMesh, _: AbortHandle) {
    all_reduce(&mut mesh, soon()).unwrap();
}

#[test]
fn gn_2_an_abort_ends_a_helper_thread_that_waits_for_a_silent_peer() {
    let _double = strict();
    let before = counter("communicators");
    let cluster = Cluster::new(1);
    inject("stalls");
    let began = Instant::now();
    cluster.run(Reduction::Fast, times_out);
    assert!(began.elapsed() < LAST_RESORT, "shutting down the sockets in use did not end it");
    assert_eq!(counter("communicators"), before, "NCCL has freed it");
    cluster.run(Reduction::Fast, succeeds);
}

#[test]
fn a_rank_continues_if_its_kernels_have_exited_and_nccl_is_still_freeing() {
    let _double = strict();
    let before = counter("communicators");
    let cluster = Cluster::of(1, |_, gpu| gpu.with_abort_timeout(Duration::from_secs(2)));
    inject("hangs,slow-abort@3000");
    cluster.run(Reduction::Fast, times_out);
    inject("");
    cluster.run(Reduction::Fast, succeeds);
    drop(cluster);
    let deadline = soon();
    while counter("communicators") > before && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
    }
}
