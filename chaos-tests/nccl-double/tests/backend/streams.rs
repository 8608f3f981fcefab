//! Overlap with compute, and the rules for launching.

use std::{
    sync::Barrier,
    time::{Duration, Instant},
};

use transport::collective::{
    Buffer, Communicator, Dtype, Error, Overlapped, Pending, Reduce, State,
};

use super::{
    cluster::duplicate,
    double::{counted, exclusive, ignore_wait, strict, zeros},
    operations::{tensor, values},
    soon, with_ranks,
};

/// Starts an all-reduce of ones.
pub(crate) fn start_sum(mesh: &mut dyn Communicator, length: usize) -> Pending<Buffer> {
    let mut ones = tensor(&vec![1.0_f32; length]);
    mesh.start(move |mesh| mesh.all_reduce(Reduce::Sum, ones.view_mut(), soon()).map(|()| ones))
}

/// The first operation of a communicator waits for its peers on the host. Later ones do not.
pub(crate) fn connect_peers(mesh: &mut dyn Communicator) {
    let _sum = start_sum(mesh, 8).wait().unwrap();
    mesh.barrier(soon()).unwrap();
}

#[test]
fn compute_runs_until_the_wait_which_does_not_block_the_host() {
    let _double = strict();
    let waited = Barrier::new(2);
    with_ranks(2, |mut mesh, _| {
        connect_peers(&mut mesh);
        if mesh.rank() == 1 {
            waited.wait();
        }
        let pending = start_sum(&mut mesh, 8);
        // This drains the compute stream, on rank 0 before its peer has launched.
        assert_eq!(values::<i32>(&tensor(&[7])), [7]);
        let sum = pending.wait().unwrap();
        if mesh.rank() == 0 {
            waited.wait();
        }
        assert_eq!(values::<f32>(&sum), [2.0; 8]);
    });
}

#[test]
fn a_communicator_can_wait_for_its_own_operations_only() {
    let _double = strict();
    let waited = Barrier::new(2);
    with_ranks(2, |mut mesh, _| {
        let mut other = duplicate(&mut mesh);
        connect_peers(&mut *other);
        let (sum, is_late) = (start_sum(&mut mesh, 8).wait().unwrap(), mesh.rank() == 1);
        // On rank 0 this cannot end before the barrier.
        let stalled = (!is_late).then(|| start_sum(&mut *other, 8));
        let outcome = mesh.synchronize_own(soon());
        let records = mesh.recorder().records();
        waited.wait();
        outcome.unwrap();
        let queued = records.iter().filter(|record| record.state == State::Queued);
        assert_eq!(queued.count(), usize::from(!is_late), "{records:?}");
        assert_eq!(values::<f32>(&sum), [2.0; 8]);
        stalled.unwrap_or_else(|| start_sum(&mut *other, 8)).wait().unwrap();
        mesh.synchronize(soon()).unwrap();
    });
}

#[test]
fn every_stream_wait_is_needed() {
    let _double = exclusive();
    with_ranks(1, |mut mesh, _| {
        let mesh: &mut dyn Communicator = &mut mesh;
        let mut run = || {
            for way in ["direct", "awaited", "dropped"] {
                let mut buffer = zeros(Dtype::F32, 8).unwrap();
                let work = move |mesh: &mut dyn Communicator| {
                    mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).map(|()| buffer)
                };
                match way {
                    "direct" => drop(work(mesh).unwrap()),
                    "awaited" => drop(mesh.start(work).wait().unwrap()),
                    _ => drop(mesh.start(work)),
                }
            }
        };
        assert_eq!(counted(["stream_waits", "races"], &mut run), [6, 0]);
        for wait in 0..6 {
            ignore_wait(wait);
            assert_ne!(counted(["races"], &mut run), [0], "wait {wait}");
        }
    });
}

#[test]
fn overlapped_and_transfers_launch_on_the_calling_thread() {
    let _double = strict();
    with_ranks(3, |mesh, _| {
        let (rank, recorder) = (mesh.rank(), mesh.recorder().clone());
        let mut mesh = Overlapped::new(Box::new(mesh)).unwrap();
        assert!(mesh.is_stream_ordered());
        let sum = start_sum(&mut mesh, 8);
        let (own, mut got) = (tensor(&[rank as i32]), tensor(&[-1]));
        // Rank 1 takes no part.
        if rank != 1 {
            let (send, receive) = ((2 - rank, own.view()), (2 - rank, got.view_mut()));
            mesh.send_receive(Some(send), Some(receive), soon()).unwrap();
        }
        assert_eq!(values::<i32>(&got)[0], [2, -1, 0][rank]);
        assert_eq!(values::<f32>(&sum.wait().unwrap()), [3.0; 8]);
        assert_eq!(recorder.host_tensor_bytes(), 0);
    });
}

#[test]
fn the_double_refuses_a_second_launching_thread() {
    let _double = exclusive();
    with_ranks(1, |mut mesh, _| {
        let mut child = duplicate(&mut mesh);
        start_sum(&mut mesh, 8).wait().unwrap();
        let mut ones = tensor(&[1.0_f32; 8]);
        let second = std::thread::spawn(move || {
            child.all_reduce(Reduce::Sum, ones.view_mut(), soon()).unwrap_err()
        });
        let error = second.join().unwrap().to_string();
        assert!(error.contains("a second thread launches"), "{error}");
    });
}

#[test]
fn the_double_refuses_unequal_launch_orders() {
    let _double = exclusive();
    let errors = with_ranks(2, |mut mesh, _| {
        let mut children = [duplicate(&mut mesh), duplicate(&mut mesh)];
        children.iter_mut().for_each(|child| connect_peers(&mut **child));
        let _sum = start_sum(&mut *children[mesh.rank()], 8);
        mesh.synchronize(soon()).unwrap_err().to_string()
    });
    assert!(errors.iter().all(|error| error.contains("unequal launch orders")), "{errors:?}");
}

#[test]
fn a_send_in_the_double_waits_for_its_receive() {
    let _double = strict();
    let ready = Barrier::new(2);
    let errors = with_ranks(2, |mut mesh, _| {
        let (own, mut got) = (tensor(&[1_u8]), tensor(&[0_u8]));
        let peer = 1 - mesh.rank();
        mesh.send_receive(Some((peer, own.view())), Some((peer, got.view_mut())), soon()).unwrap();
        mesh.barrier(soon()).unwrap();
        ready.wait();
        let until = Instant::now() + Duration::from_millis(200);
        let sent = mesh.send_receive(Some((peer, own.view())), None, until);
        sent.and_then(|()| mesh.synchronize(soon())).unwrap_err()
    });
    assert!(errors.iter().any(|error| matches!(error, Error::Deadline { .. })), "{errors:?}");
}
