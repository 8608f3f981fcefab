//! NCCL's functions.

use std::{
    cell::RefCell,
    ffi::{c_char, c_int, c_void},
    mem::ManuallyDrop,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use crate::{
    calls::Call,
    comm::{
        self, Comm, IN_PROGRESS, INTERNAL_ERROR, INVALID_ARGUMENT, INVALID_USAGE, REMOTE_ERROR,
        SUCCESS, UNHANDLED_CUDA_ERROR,
    },
    counters::Counter,
    driver,
    links::{Failure, Id},
    lock,
    memory::{self, Range},
    reduce::size,
};

/// `ncclUniqueId`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct UniqueId {
    bytes: [u8; 128],
}

/// The beginning of `ncclConfig_t`.
#[repr(C)]
pub struct Config {
    size: usize,
    magic: u32,
    version: u32,
    blocking: c_int,
}

/// `ncclComm_t`.
type Name = *const Comm;

thread_local! {
    static GROUP: RefCell<Group> = RefCell::default();
}

#[derive(Default)]
struct Group {
    depth: usize,
    calls: Vec<(Name, *mut c_void, Call)>,
    aborted: Vec<Arc<Comm>>,
}

/// A communicator that its name's owner keeps.
fn named(comm: Name) -> Option<ManuallyDrop<Arc<Comm>>> {
    // SAFETY: a name is an `Arc` that was given away, until it is aborted.
    (!comm.is_null()).then(|| ManuallyDrop::new(unsafe { Arc::from_raw(comm) }))
}

/// Hands a communicator to the caller, who must abort it.
fn publish(comm: Arc<Comm>) -> Name {
    Counter::Communicators.add(1);
    Arc::into_raw(comm)
}

/// Only calls that never block are allowed here.
fn is_valid(config: *const Config) -> bool {
    // SAFETY: the caller's configuration.
    !config.is_null() && unsafe { (*config).magic == 0xcafe_beef && (*config).blocking == 0 }
}

/// A name for what comes out of a communicator, equal on all ranks.
fn derive(parent: Id, number: u64, color: c_int) -> Id {
    let mixed = parent.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).rotate_left(47);
    mixed ^ Id::from(number) << 32 ^ Id::from(color.unsigned_abs())
}

fn id_of(id: &UniqueId) -> Id {
    Id::from_le_bytes(id.bytes[..16].try_into().unwrap_or_default())
}

fn unique(id: Id) -> UniqueId {
    let mut bytes = [0; 128];
    bytes[..16].copy_from_slice(&id.to_le_bytes());
    UniqueId { bytes }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclGetVersion(version: *mut c_int) -> u32 {
    let asked = std::env::var("NCCL_DOUBLE_VERSION").ok().and_then(|text| text.parse().ok());
    // SAFETY: the caller gives room for a number.
    unsafe { version.write(asked.unwrap_or(23000)) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGetErrorString(code: u32) -> *const c_char {
    match code {
        SUCCESS => c"no error",
        UNHANDLED_CUDA_ERROR => c"unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
        INTERNAL_ERROR => c"internal error - please report this issue to the NCCL developers",
        INVALID_ARGUMENT => c"invalid argument (run with NCCL_DEBUG=WARN for details)",
        INVALID_USAGE => c"invalid usage (run with NCCL_DEBUG=WARN for details)",
        REMOTE_ERROR => c"remote process exited or there was a network error",
        IN_PROGRESS => c"NCCL operation in progress",
        _ => c"unknown result code",
    }
    .as_ptr()
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGetLastError(_: Name) -> *const c_char {
    lock(&comm::LAST_ERROR).as_ptr()
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclGetUniqueId(id: *mut UniqueId) -> u32 {
    let mut bytes = [0; 16];
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    // SAFETY: the caller gives room for an id.
    unsafe { id.write(unique(Id::from_le_bytes(bytes))) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommInitRankConfig(
    name: *mut Name,
    size: c_int,
    id: UniqueId,
    rank: c_int,
    config: *const Config,
) -> u32 {
    let Some(device) = driver::device().filter(|_| is_valid(config) && rank < size) else {
        return INVALID_ARGUMENT;
    };
    let comm = Comm::new(id_of(&id), rank as usize, size as usize, device);
    comm.spawn(|comm| comm.connect(&comm.abort));
    // SAFETY: the caller gives room for a name.
    unsafe { name.write(publish(comm)) };
    IN_PROGRESS
}

/// Makes a communicator out of another one in the background, and writes its name
/// when that has ended, even in failure: the parent is busy until then.
fn descend(
    parent: &Arc<Comm>,
    name: *mut Name,
    make: impl FnOnce(&Comm) -> Result<Arc<Comm>, Failure> + Send + 'static,
) -> u32 {
    if let Err(code) = parent.begin() {
        return code;
    }
    // SAFETY: the caller keeps the place until the parent is ready.
    unsafe { name.write(std::ptr::null()) };
    let place = name as usize;
    parent.spawn(move |parent| {
        let (child, result) = match make(parent) {
            Ok(child) => (child, Ok(())),
            Err(failure) => (Comm::new(0, 0, 1, parent.device), Err(failure)),
        };
        child.state.store(if result.is_ok() { SUCCESS } else { INTERNAL_ERROR }, SeqCst);
        // SAFETY: as above.
        unsafe { (place as *mut Name).write(publish(child)) };
        result
    });
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommSplit(
    comm: Name,
    color: c_int,
    key: c_int,
    name: *mut Name,
    config: *const Config,
) -> u32 {
    let Some(parent) = named(comm).filter(|_| is_valid(config)) else { return INVALID_ARGUMENT };
    descend(&parent, name, move |parent| {
        let own = [color.to_le_bytes(), key.to_le_bytes()].concat();
        comm::start_up(&parent.abort)?;
        parent.allocate()?;
        parent.wait_for_gpu();
        let all = parent.all_to_all("split", |_| own.clone())?;
        let word = |said: &[u8], at: usize| {
            i32::from_le_bytes(said[at..at + 4].try_into().unwrap_or_default())
        };
        let members = all.iter().enumerate().filter(|(_, said)| word(said, 0) == color);
        let mut members: Vec<_> = members.map(|(rank, said)| (word(said, 4), rank)).collect();
        members.sort_unstable();
        let rank = members.iter().position(|(_, rank)| *rank == parent.rank).expect("a member");
        let number = parent.children.fetch_add(1, SeqCst);
        let child = Comm::new(derive(parent.id, number, color), rank, members.len(), parent.device);
        child.inherit(parent, members.iter().map(|(_, rank)| *rank));
        Ok(child)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommGetAsyncError(comm: Name, state: *mut u32) -> u32 {
    let Some(comm) = named(comm) else { return INVALID_ARGUMENT };
    // SAFETY: the caller gives room for a code.
    unsafe { state.write(comm.poll()) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclCommAbort(comm: Name) -> u32 {
    let Some(comm) = named(comm) else { return INVALID_ARGUMENT };
    ncclGroupStart();
    comm.interrupt();
    // The name is given back.
    GROUP.with_borrow_mut(|group| group.aborted.push(ManuallyDrop::into_inner(comm)));
    ncclGroupEnd()
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGroupStart() -> u32 {
    GROUP.with_borrow_mut(|group| group.depth += 1);
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGroupEnd() -> u32 {
    let Group { calls, aborted, .. } = GROUP.with_borrow_mut(|group| {
        group.depth -= 1;
        if group.depth == 0 { std::mem::take(group) } else { Group::default() }
    });
    if !aborted.is_empty() {
        comm::free(aborted);
    }
    let Some(&(comm, stream, _)) = calls.first() else { return SUCCESS };
    let (Some(comm), Some(stream)) = (named(comm), driver::stream(stream)) else {
        return INVALID_ARGUMENT;
    };
    driver::wait_for_room(&stream);
    comm.launch(calls.into_iter().map(|(_, _, call)| call).collect(), stream)
}

/// Adds a call to the group, which every call here has to be in.
fn add(comm: Name, stream: *mut c_void, call: Option<Call>) -> u32 {
    let (Some(call), Some(named)) = (call, named(comm)) else { return INVALID_ARGUMENT };
    if let Err(code) = named.check_ready() {
        return code;
    }
    GROUP.with_borrow_mut(|group| {
        if group.depth == 0 {
            return INVALID_USAGE;
        }
        group.calls.push((comm, stream, call));
        SUCCESS
    })
}

fn range(at: *const c_void, count: usize, dtype: c_int) -> Option<Range> {
    if count == 0 {
        return Some(Range { address: 0, bytes: 0 });
    }
    memory::range(at as u64, count * size(dtype)?)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclAllReduce(
    from: *const c_void,
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    how: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let call = (|| {
        let (from, to) = (range(from, count, dtype)?, range(to, count, dtype)?);
        Some(Call::AllReduce { from, to, dtype, how })
    })();
    add(comm, stream, call)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclReduce(
    from: *const c_void,
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    how: c_int,
    root: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let call = (|| {
        let own = named(comm)?.rank == root as usize;
        let to = if own { Some(range(to, count, dtype)?) } else { None };
        Some(Call::Reduce { from: range(from, count, dtype)?, to, dtype, how, root: root as usize })
    })();
    add(comm, stream, call)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclReduceScatter(
    from: *const c_void,
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    how: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let call = (|| {
        let whole = count * named(comm)?.size;
        let (from, to) = (range(from, whole, dtype)?, range(to, count, dtype)?);
        Some(Call::ReduceScatter { from, to, dtype, how })
    })();
    add(comm, stream, call)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclAllGather(
    from: *const c_void,
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let call = (|| {
        let whole = count * named(comm)?.size;
        Some(Call::AllGather { from: range(from, count, dtype)?, to: range(to, whole, dtype)? })
    })();
    add(comm, stream, call)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclBroadcast(
    from: *const c_void,
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    root: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    // In place is all that is used.
    let buffer = range(to, count, dtype).filter(|_| from == to.cast_const());
    add(comm, stream, buffer.map(|buffer| Call::Broadcast { buffer, root: root as usize }))
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclSend(
    from: *const c_void,
    count: usize,
    dtype: c_int,
    to: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let part = range(from, count, dtype);
    add(comm, stream, part.map(|part| Call::Send { part, to: to as usize }))
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclRecv(
    to: *mut c_void,
    count: usize,
    dtype: c_int,
    from: c_int,
    comm: Name,
    stream: *mut c_void,
) -> u32 {
    let part = range(to, count, dtype);
    add(comm, stream, part.map(|part| Call::Receive { part, from: from as usize }))
}
