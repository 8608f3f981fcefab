//! Ranks as threads, each with a GPU that outlives its generations.

use std::sync::{
    Barrier,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use transport::collective::{
    AbortHandle, Communicator, Gpu, HostMesh, Listener, NcclMesh, Reduction,
};

use super::{gpu, listener, soon, spec};

pub(crate) struct Cluster {
    members: Vec<(Listener, Gpu)>,
    generation: AtomicU64,
}

impl Cluster {
    pub(crate) fn new(ranks: usize) -> Self {
        Self::of(ranks, |_, gpu| gpu)
    }

    pub(crate) fn of(ranks: usize, configure: impl Fn(usize, Gpu) -> Gpu) -> Self {
        let members = (0..ranks).map(|rank| (listener(), configure(rank, gpu(rank as u32))));
        Self { members: members.collect(), generation: AtomicU64::new(1) }
    }

    /// Runs a generation of these members, which connect NCCL themselves.
    pub(crate) fn hosts<T: Send>(
        &self,
        members: &[usize],
        run: impl Fn(&Gpu, HostMesh, AbortHandle) -> T + Sync,
    ) -> Vec<T> {
        let generation = self.generation.fetch_add(1, SeqCst);
        let addresses: Vec<_> = members.iter().map(|at| self.members[*at].0.local_addr()).collect();
        let connected = Barrier::new(members.len());
        let rank = &|rank: usize| {
            let ((listener, gpu), abort) =
                (&self.members[members[rank]], AbortHandle::new().unwrap());
            let host = listener.connect(spec(generation, rank, addresses.clone()), soon(), &abort);
            connected.wait();
            run(gpu, host.unwrap(), abort)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..members.len()).map(|at| scope.spawn(move || rank(at))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }

    /// Runs a generation of all members, once all are connected.
    pub(crate) fn run<T: Send>(
        &self,
        reduction: Reduction,
        run: impl Fn(NcclMesh, AbortHandle) -> T + Sync,
    ) -> Vec<T> {
        let all: Vec<_> = (0..self.members.len()).collect();
        let connected = Barrier::new(all.len());
        self.hosts(&all, |gpu, host, abort| {
            let mesh = gpu.connect_with(host, reduction, soon());
            connected.wait();
            run(mesh.unwrap(), abort)
        })
    }
}

/// A second communicator of the same ranks.
pub(crate) fn duplicate(mesh: &mut dyn Communicator) -> Box<dyn Communicator> {
    mesh.split(&[vec![(0..mesh.size()).collect()]], soon()).unwrap().remove(0)
}
