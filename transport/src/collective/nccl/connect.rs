//! Creates and retires a generation's *root* NCCL communicator, which spans all ranks.
//!
//! Each root is new. Shrinking or growing the previous one would save only NCCL's bootstrap.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    NcclMesh, call_the_roll,
    comm::Comm,
    ffi::ID,
    gpu::Context,
    registry::{Registry, back_off},
    watchdog::Watchdog,
};
use crate::collective::{Communicator, Error, HostMesh, Reduction, host::wire::frame::Op};

/// How long dropping the last mesh waits for operations in flight before it aborts them.
const LINGER: Duration = Duration::from_secs(1);

const MAX_SETTINGS_BYTES: usize = 128;

/// The state that a mesh shares with its subgroups. It is dropped with the last of them.
pub(super) struct Generation {
    pub(super) registry: Arc<Registry>,
    pub(super) reduction: Reduction,
    watchdog: Watchdog,
    former: Arc<Mutex<Option<Former>>>,
}

impl Drop for Generation {
    fn drop(&mut self) {
        let began = Instant::now();
        while matches!(self.registry.pending(), Ok(Some(_))) && began.elapsed() < LINGER {
            back_off(began);
        }
        let former = Former(Arc::clone(&self.registry));
        // The watchdog outlives these polls, which the driver can block.
        if self.registry.pending() != Ok(None) {
            return;
        }
        self.watchdog.stop();
        if self.registry.check().is_ok() {
            *self.former.lock() = Some(former);
        }
    }
}

/// The communicators of a generation that has ended; dropping this aborts them. Healthy ones
/// are kept until the next connect: peers may still receive from them.
#[derive(Debug)]
pub(super) struct Former(Arc<Registry>);

impl Former {
    /// Aborts the communicators, and waits until they are freed.
    pub(super) fn free(&self) -> Result<(), Error> {
        match self.0.finish(Error::refused("the mesh was dropped")) {
            stuck @ Error::Stuck { .. } => Err(stuck),
            _ => Ok(()),
        }
    }
}

impl Drop for Former {
    fn drop(&mut self) {
        // The next use of the GPU finds out that it is stuck.
        let _ = self.free();
    }
}

pub(super) fn connect(
    context: &Context,
    former: &Arc<Mutex<Option<Former>>>,
    mut host: HostMesh,
    reduction: Reduction,
    deadline: Instant,
) -> Result<NcclMesh, Error> {
    context.device.enter()?;
    let registry = Arc::new(Registry::new(context, host.wire.abort.clone()));
    let previous = former.lock().take();
    let connected = host.operate(Op::Connect, |host| {
        check_settings(host, context, reduction, deadline)
            // Every rank has arrived, so none receives from the previous communicators any more.
            .and_then(|()| previous.as_ref().map_or(Ok(()), Former::free))
            .and_then(|()| create_root(host, &registry, deadline))
            .and_then(|comm| Ok((comm, Watchdog::start(&registry)?)))
            // NCCL cannot tell which rank caused a timeout, so this finds out who is silent.
            .map_err(|error| call_the_roll(host, registry.fail(error)))
    });
    let (comm, watchdog) = connected.map_err(|error| registry.finish(error))?;
    let former = Arc::clone(former);
    let generation = Generation { registry, reduction, watchdog, former };
    Ok(NcclMesh::new(host, comm, Arc::new(generation)))
}

/// Refuses settings with which NCCL would hang.
fn check_settings(
    host: &mut HostMesh,
    context: &Context,
    reduction: Reduction,
    deadline: Instant,
) -> Result<(), Error> {
    if let Ok(value) = std::env::var("NCCL_COMM_BLOCKING")
        && !matches!(value.as_str(), "" | "0")
    {
        return Err(Error::refused(format!(
            "NCCL_COMM_BLOCKING={value} makes NCCL calls impossible to abort; unset it"
        )));
    }
    let own = format!("{reduction:?} reductions with {} bytes of scratch", context.scratch_limit);
    let all = host.gather_all(Op::Connect, own.as_bytes(), MAX_SETTINGS_BYTES, deadline)?;
    let Some(rank) = all.iter().position(|theirs| theirs != own.as_bytes()) else { return Ok(()) };
    let theirs = String::from_utf8_lossy(&all[rank]);
    Err(Error::Protocol { rank, detail: format!("it uses {theirs} instead of {own}") })
}

fn create_root(
    host: &mut HostMesh,
    registry: &Registry,
    deadline: Instant,
) -> Result<Arc<Comm>, Error> {
    let (rank, size) = (host.rank(), host.size());
    let nccl = &registry.context.nccl;
    let id = if rank == 0 { nccl.unique_id()?.to_vec() } else { Vec::new() };
    // Only members of the generation are here, so the id needs no other protection.
    let ids = host.gather_all(Op::Connect, &id, ID, deadline)?;
    let no_id = |_| Error::Protocol { rank: 0, detail: "it sent no NCCL id".into() };
    let id = ids[0].as_slice().try_into().map_err(no_id)?;
    tracing::debug!(generation = %host.token(), version = nccl.version_text(), "NCCL");
    let comm = registry.create(host, None, deadline, |nccl| nccl.connect(id, rank, size))?;
    // A barrier, so that a slow rank uses up this deadline and not the first operation's.
    host.gather_all(Op::Connect, &[], 0, deadline)?;
    Ok(comm)
}
