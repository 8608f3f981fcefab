//! Creates and retires a generation's *root* NCCL communicator, which spans all ranks. If possible,
//! it shrinks or grows the previous root ([`Way`]). A [`Seat`] is this rank's position in a root.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use job_types::Token;

use super::{
    NcclMesh,
    aborting::Transfers,
    call_the_roll,
    comm::Comm,
    ffi::ID,
    gpu::Context,
    lock,
    registry::{Registry, back_off},
    resize::{self, SAID as OFFER_BYTES, Seat, Way},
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
    /// Whether compute overlaps with started collectives.
    pub(super) overlaps: bool,
    watchdog: Watchdog,
    root: (Seat, Arc<Comm>),
    former: Arc<Mutex<Option<Former>>>,
}

impl Drop for Generation {
    fn drop(&mut self) {
        let began = Instant::now();
        while matches!(self.registry.pending(), Ok(Some(_))) && began.elapsed() < LINGER {
            back_off(began);
        }
        let former = Former { root: self.root.clone(), registry: Arc::clone(&self.registry) };
        // The watchdog outlives these polls, which the driver can block.
        if self.registry.pending() != Ok(None) {
            return;
        }
        self.watchdog.stop();
        if self.registry.check().is_ok() {
            *lock(&self.former) = Some(former);
        }
    }
}

/// The communicators of a generation that has ended; dropping this aborts them. Healthy ones
/// are kept until the next connect: peers may still receive from them, and the root can be
/// shrunk or grown.
#[derive(Debug)]
pub(super) struct Former {
    root: (Seat, Arc<Comm>),
    registry: Arc<Registry>,
}

impl Former {
    /// Aborts the communicators, and waits until they are freed.
    pub(super) fn free(&self) -> Result<(), Error> {
        match self.registry.finish(Error::refused("the mesh was dropped")) {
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
    overlaps: bool,
    deadline: Instant,
) -> Result<NcclMesh, Error> {
    context.device.enter()?;
    let registry = Arc::new(Registry::new(context, host.wire.abort.clone()));
    // A shrink or a grow reads its parent, so a failure must abort both in one group.
    let previous = lock(former).take().and_then(|former| {
        // A peer that left may have caused an error since. Then the drop aborts them.
        (former.root.1.is_ready(&context.nccl) == Ok(true)).then(|| {
            registry.adopt(&former.registry);
            former.root.clone()
        })
    });
    let connected = host.operate(Op::Connect, |host| {
        check_settings(host, context, reduction, deadline)
            .and_then(|()| create_root(host, &registry, previous, deadline))
            .and_then(|comm| Ok((comm, Watchdog::start(&registry)?)))
            // NCCL cannot tell which rank caused a timeout, so this finds out who is silent.
            .map_err(|error| call_the_roll(host, registry.fail(error)))
    });
    let (comm, watchdog) = connected.map_err(|error| registry.finish(error))?;
    let seat = Seat { token: host.token(), rank: host.rank(), size: host.size() };
    let (root, former) = ((seat, Arc::clone(&comm)), Arc::clone(former));
    let generation = Generation { registry, reduction, overlaps, watchdog, root, former };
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
    previous: Option<(Seat, Arc<Comm>)>,
    deadline: Instant,
) -> Result<Arc<Comm>, Error> {
    let (token, rank, size) = (host.token(), host.rank(), host.size());
    let nccl = &registry.context.nccl;
    let previous = previous.filter(|(seat, _)| may_follow(seat.token, token));
    let previous_seat = previous.as_ref().map(|(seat, _)| *seat);
    // Ranks exchange what their NCCL supports and their old seats, so all choose the same way.
    let offer = resize::say(nccl.shrinks(), nccl.grows(), previous_seat);
    let way = resize::decide(token, &host.gather_all(Op::Connect, &offer, OFFER_BYTES, deadline)?);
    let parent = previous.filter(|(seat, _)| way.begins_at(*seat)).map(|(_, comm)| comm);
    // A rank of the earlier generation may have gone silent before it received everything.
    registry.free_unused(Transfers::Unknown)?;
    let id = match (&way, &parent) {
        _ if rank > 0 => Vec::new(),
        (Way::Shrink(..), _) => Vec::new(),
        (Way::Grow(_), Some(parent)) => parent.with(|parent| nccl.id_to_grow(parent))?.to_vec(),
        _ => nccl.unique_id()?.to_vec(),
    };
    // Only members of the generation are here, so the id needs no other protection.
    let ids = host.gather_all(Op::Connect, &id, ID, deadline)?;
    let id: [u8; ID] = ids[0].as_slice().try_into().unwrap_or([0; ID]); // A shrink needs none.
    tracing::debug!(generation = %token, ?way, version = nccl.version_text(), "NCCL");
    let comm =
        registry.create(host, parent.as_deref(), deadline, |nccl| match (&way, &parent) {
            (Way::Shrink(_, without), Some(parent)) => parent.with(|old| nccl.shrink(old, without)),
            (Way::Grow(_), Some(parent)) => {
                parent.with(|old| nccl.grow(Some(old), &id, rank, size))
            }
            (Way::Grow(_), None) => nccl.grow(None, &id, rank, size),
            _ => nccl.connect(&id, rank, size),
        })?;
    if way != Way::New {
        // Peers use the parent until they are connected too.
        host.gather_all(Op::Connect, &[], 0, deadline)?;
        drop(parent);
        registry.free_unused(Transfers::Unknown)?;
    }
    // A barrier, so that a slow rank uses up this deadline and not the first operation's.
    host.gather_all(Op::Connect, &[], 0, deadline)?;
    Ok(comm)
}

/// A communicator is only reused within an era of a job.
fn may_follow(before: Token, token: Token) -> bool {
    (before.job, before.era) == (token.job, token.era) && before.generation < token.generation
}
