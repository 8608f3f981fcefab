//! NCCL's calls, all of them non-blocking: none waits for another rank, so that a
//! communicator can be aborted at any time.

use std::{
    cell::Cell,
    ffi::{CStr, c_char, c_void},
    ptr::null_mut,
    sync::atomic::{AtomicPtr, Ordering::Acquire},
};

use cudarc::nccl::sys::{
    self as nccl, ncclComm, ncclConfig_t, ncclDataType_t, ncclRedOp_t, ncclUniqueId,
};

use super::{
    cuda::Stream,
    library::{Library, call},
};
use crate::collective::{Cuda, Dtype, Error, Reduce};

/// Bytes of a unique id.
pub(in super::super) const ID: usize = 128;

/// The first with `NCCL_LAUNCH_ORDER_IMPLICIT`.
const OLDEST: u32 = 22600;

const SUCCESS: u32 = nccl::ncclResult_t::ncclSuccess as u32;
const IN_PROGRESS: u32 = nccl::ncclResult_t::ncclInProgress as u32;

/// `NCCL_CONFIG_UNDEF_INT` and the rest of `NCCL_CONFIG_INITIALIZER`, for the
/// version that cudarc's structure is of. An older library reads the part it knows.
const UNDEFINED: i32 = i32::MIN;
const MAGIC: u32 = 0xcafe_beef;
const HEADER: u32 = 23000;

/// What is called in every version.
const NEEDED: [&str; 17] = [
    "ncclAllGather",
    "ncclAllReduce",
    "ncclBroadcast",
    "ncclCommAbort",
    "ncclCommGetAsyncError",
    "ncclCommInitRankConfig",
    "ncclCommSplit",
    "ncclGetErrorString",
    "ncclGetLastError",
    "ncclGetUniqueId",
    "ncclGetVersion",
    "ncclGroupEnd",
    "ncclGroupStart",
    "ncclRecv",
    "ncclReduce",
    "ncclReduceScatter",
    "ncclSend",
];

/// The library.
#[derive(Debug)]
pub(in super::super) struct Nccl {
    library: Library,
    version: u32,
}

/// A communicator, or the place where NCCL will write one.
#[derive(Debug)]
pub(in super::super) struct Handle(Box<AtomicPtr<ncclComm>>);

/// Operations of a group, queued together.
pub(in super::super) struct Calls<'a> {
    nccl: &'a Nccl,
    comm: *mut ncclComm,
    stream: &'a Stream,
    started: Cell<bool>,
}

/// Calls NCCL and makes an error of what is neither success nor still under way.
macro_rules! nccl {
    ($nccl:expr, $name:ident($($argument:expr),* $(,)?)) => {{
        let code = call!($nccl.library, nccl::$name($($argument),*));
        $nccl.check(stringify!($name), code)
    }};
}

impl Nccl {
    /// Asks the library what it is and what it has.
    pub(in super::super) fn new(library: Library) -> Result<Self, Error> {
        let mut nccl = Self { library, version: 0 };
        let mut version = 0_i32;
        // SAFETY: it writes the number.
        unsafe { nccl!(nccl, ncclGetVersion(&mut version))? };
        nccl.version = version.unsigned_abs();
        if nccl.version < OLDEST {
            let (has, needs) = (nccl.version_text(), text(OLDEST));
            return Err(Error::refused(format!("NCCL {has} is too old, {needs} is needed")));
        }
        match NEEDED.iter().find(|name| !nccl.library.has(name)) {
            None => Ok(nccl),
            Some(name) => {
                let has = nccl.version_text();
                Err(Error::refused(format!("this NCCL {has} lacks {name}; install another build")))
            }
        }
    }

    /// As users write it: `2.28.9`.
    pub(in super::super) fn version_text(&self) -> String {
        text(self.version)
    }

    fn check(&self, call: &'static str, code: u32) -> Result<(), Error> {
        if matches!(code, SUCCESS | IN_PROGRESS) {
            return Ok(());
        }
        Err(Error::system(call, self.describe(code)))
    }

    /// What NCCL says about a code, and about the last thing that went wrong.
    fn describe(&self, code: u32) -> String {
        type Describe = unsafe fn(u32) -> *const c_char;
        let read = |text: *const c_char| {
            // SAFETY: constant texts, or one that stays until the next error.
            let text = (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) });
            text.map_or_else(String::new, |text| text.to_string_lossy().into_owned())
        };
        // The code as a number: cudarc's enum may lack it.
        let binding: Describe = |_| std::ptr::null();
        let Ok(describe) = self.library.function(binding, "ncclGetErrorString\0") else {
            return format!("code {code}");
        };
        // SAFETY: takes any number.
        let mut said = read(unsafe { describe(code) });
        let last = (|| {
            // SAFETY: the communicator may be none.
            Ok::<_, Error>(read(unsafe { call!(self.library, nccl::ncclGetLastError(null_mut())) }))
        })();
        if let Ok(last) = last
            && !last.is_empty()
        {
            said += &format!(": {}", last.trim());
        }
        said
    }

    /// A new id, for whoever shall come together.
    pub(in super::super) fn unique_id(&self) -> Result<[u8; ID], Error> {
        let mut id = ncclUniqueId { internal: [0; ID] };
        // SAFETY: it writes the id.
        unsafe { nccl!(self, ncclGetUniqueId(&mut id))? };
        Ok(id.internal.map(|byte| byte as u8))
    }

    /// Begins to connect a rank of a new communicator.
    pub(in super::super) fn connect(
        &self,
        id: &[u8; ID],
        rank: usize,
        size: usize,
    ) -> Result<Handle, Error> {
        let (handle, mut config) = (Handle::empty(), config());
        let (size, id) = (size as i32, native(id));
        // SAFETY: it writes the communicator; the rest is copied.
        unsafe {
            nccl!(
                self,
                ncclCommInitRankConfig(handle.place(), size, id, rank as i32, &mut config)
            )?;
        }
        Ok(handle)
    }

    /// Begins to split: ranks of one colour come together, ordered by key. Until the
    /// parent is ready again, the handle has to stay.
    pub(in super::super) fn split(
        &self,
        parent: &Handle,
        color: usize,
        key: usize,
    ) -> Result<Handle, Error> {
        let (handle, mut config) = (Handle::empty(), config());
        let (color, key) = (color as i32, key as i32);
        // SAFETY: it writes the communicator when it has made it.
        unsafe {
            nccl!(self, ncclCommSplit(parent.get(), color, key, handle.place(), &mut config))?;
        }
        Ok(handle)
    }

    /// Whether all that was asked of a communicator is under way on its stream. An
    /// error is the end of it.
    pub(in super::super) fn is_ready(&self, handle: &Handle) -> Result<bool, Error> {
        let mut state = SUCCESS;
        let comm = handle.get();
        if comm.is_null() {
            return Ok(false);
        }
        // SAFETY: it writes a code, of the enum's size.
        unsafe {
            nccl!(self, ncclCommGetAsyncError(comm, (&raw mut state).cast()))?;
        }
        self.check("ncclCommGetAsyncError", state)?;
        Ok(state == SUCCESS)
    }

    /// Queues the calls together. The first one starts the group, since NCCL before 2.29.7 leaks
    /// memory for an empty one.
    pub(in super::super) fn group(
        &self,
        handle: &Handle,
        stream: &Stream,
        run: impl FnOnce(&Calls<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let calls = Calls { nccl: self, comm: handle.get(), stream, started: Cell::new(false) };
        let ran = run(&calls);
        match calls.started.get() {
            // SAFETY: no arguments; it ends the group that `Calls::start` began.
            true => ran.and(unsafe { nccl!(self, ncclGroupEnd()) }),
            false => ran,
        }
    }

    /// Runs calls between `ncclGroupStart` and `ncclGroupEnd`.
    pub(in super::super) fn grouped(
        &self,
        run: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        // SAFETY: no arguments; each start has its end.
        unsafe { nccl!(self, ncclGroupStart())? };
        let ran = run();
        // SAFETY: as above.
        let ended = unsafe { nccl!(self, ncclGroupEnd()) };
        ran.and(ended)
    }

    /// Tells a communicator's kernels to exit, without a CUDA call, and joins its background
    /// thread. The end of the group frees it.
    ///
    /// # Safety
    /// It is called once for a handle, within [`Self::grouped`]. Nothing uses the handle when
    /// that group ends, or later.
    pub(in super::super) unsafe fn abort(&self, handle: &Handle) -> Result<(), Error> {
        match handle.get() {
            comm if comm.is_null() => Ok(()),
            // SAFETY: guaranteed by the caller.
            comm => unsafe { nccl!(self, ncclCommAbort(comm)) },
        }
    }
}

impl Handle {
    fn empty() -> Self {
        Self(Box::new(AtomicPtr::new(null_mut())))
    }

    /// Whether NCCL has written the communicator.
    pub(in super::super) fn exists(&self) -> bool {
        !self.get().is_null()
    }

    fn place(&self) -> *mut *mut ncclComm {
        self.0.as_ptr()
    }

    fn get(&self) -> *mut ncclComm {
        self.0.load(Acquire)
    }
}

impl Calls<'_> {
    fn start(&self) -> Result<&Nccl, Error> {
        if !self.started.get() {
            // SAFETY: no arguments; `Nccl::group` ends it.
            unsafe { nccl!(self.nccl, ncclGroupStart())? };
            self.started.set(true);
        }
        Ok(self.nccl)
    }

    pub(in super::super) fn all_reduce(
        &self,
        buffer: Cuda,
        how: Reduce,
        dtype: Dtype,
    ) -> Result<(), Error> {
        let (at, count) = (buffer.address as *mut c_void, buffer.bytes / dtype.size());
        let (to, dtype, how) = (self.stream.raw().cast(), kind(dtype), operator(how));
        // SAFETY: who made the buffer vouched for its memory.
        unsafe {
            nccl!(
                self.start()?,
                ncclAllReduce(at.cast_const(), at, count, dtype, how, self.comm, to)
            )
        }
    }

    /// Into `to` at the root; the others' is not looked at.
    pub(in super::super) fn reduce(
        &self,
        from: Cuda,
        to: Cuda,
        how: Reduce,
        dtype: Dtype,
        root: usize,
    ) -> Result<(), Error> {
        let (source, target) = (from.address as *const c_void, to.address as *mut c_void);
        let (count, queue) = (from.bytes / dtype.size(), self.stream.raw().cast());
        let (dtype, how, root) = (kind(dtype), operator(how), root as i32);
        // SAFETY: as for `all_reduce`; at the root both have one length.
        unsafe {
            nccl!(
                self.start()?,
                ncclReduce(source, target, count, dtype, how, root, self.comm, queue)
            )
        }
    }

    /// Of equal parts, this rank's into `to`.
    pub(in super::super) fn reduce_scatter(
        &self,
        from: Cuda,
        to: Cuda,
        how: Reduce,
        dtype: Dtype,
    ) -> Result<(), Error> {
        let (source, target) = (from.address as *const c_void, to.address as *mut c_void);
        let (count, queue) = (to.bytes / dtype.size(), self.stream.raw().cast());
        let (dtype, how) = (kind(dtype), operator(how));
        // SAFETY: as for `all_reduce`; `from` has a part of this length for each rank.
        unsafe {
            nccl!(
                self.start()?,
                ncclReduceScatter(source, target, count, dtype, how, self.comm, queue)
            )
        }
    }

    /// Equal parts, this rank's from where it lies in `to`.
    pub(in super::super) fn all_gather(&self, own: Cuda, to: Cuda) -> Result<(), Error> {
        let (source, target) = (own.address as *const c_void, to.address as *mut c_void);
        let (bytes, queue) = (own.bytes, self.stream.raw().cast());
        // SAFETY: as for `all_reduce`; `to` has a part of this length for each rank.
        unsafe {
            nccl!(self.start()?, ncclAllGather(source, target, bytes, BYTES, self.comm, queue))
        }
    }

    pub(in super::super) fn broadcast(&self, buffer: Cuda, root: usize) -> Result<(), Error> {
        let (at, bytes) = (buffer.address as *mut c_void, buffer.bytes);
        let (root, queue) = (root as i32, self.stream.raw().cast());
        // SAFETY: as for `all_reduce`.
        unsafe {
            nccl!(
                self.start()?,
                ncclBroadcast(at.cast_const(), at, bytes, BYTES, root, self.comm, queue)
            )
        }
    }

    /// Nothing at all for an empty part: the receiver expects none.
    pub(in super::super) fn send(&self, part: Cuda, to: usize) -> Result<(), Error> {
        if part.bytes == 0 {
            return Ok(());
        }
        let (at, queue) = (part.address as *const c_void, self.stream.raw().cast());
        // SAFETY: as for `all_reduce`.
        unsafe {
            nccl!(self.start()?, ncclSend(at, part.bytes, BYTES, to as i32, self.comm, queue))
        }
    }

    pub(in super::super) fn receive(&self, part: Cuda, from: usize) -> Result<(), Error> {
        if part.bytes == 0 {
            return Ok(());
        }
        let (at, queue) = (part.address as *mut c_void, self.stream.raw().cast());
        // SAFETY: as for `all_reduce`.
        unsafe {
            nccl!(self.start()?, ncclRecv(at, part.bytes, BYTES, from as i32, self.comm, queue))
        }
    }
}

const BYTES: ncclDataType_t = ncclDataType_t::ncclUint8;

fn kind(dtype: Dtype) -> ncclDataType_t {
    match dtype {
        Dtype::F32 => ncclDataType_t::ncclFloat32,
        Dtype::Bf16 => ncclDataType_t::ncclBfloat16,
        Dtype::F16 => ncclDataType_t::ncclFloat16,
        Dtype::F64 => ncclDataType_t::ncclFloat64,
        Dtype::I64 => ncclDataType_t::ncclInt64,
        Dtype::I32 => ncclDataType_t::ncclInt32,
        Dtype::U8 => ncclDataType_t::ncclUint8,
    }
}

fn operator(how: Reduce) -> ncclRedOp_t {
    match how {
        Reduce::Sum => ncclRedOp_t::ncclSum,
        Reduce::Max => ncclRedOp_t::ncclMax,
        Reduce::Min => ncclRedOp_t::ncclMin,
        Reduce::Mean => ncclRedOp_t::ncclAvg,
    }
}

fn native(id: &[u8; ID]) -> ncclUniqueId {
    ncclUniqueId { internal: id.map(|byte| byte as c_char) }
}

fn text(version: u32) -> String {
    format!("{}.{}.{}", version / 10_000, version / 100 % 100, version % 100)
}

/// The defaults, but that no call blocks.
fn config() -> ncclConfig_t {
    ncclConfig_t {
        size: size_of::<ncclConfig_t>(),
        magic: MAGIC,
        version: HEADER,
        blocking: 0,
        cgaClusterSize: UNDEFINED,
        minCTAs: UNDEFINED,
        maxCTAs: UNDEFINED,
        netName: std::ptr::null(),
        splitShare: UNDEFINED,
        trafficClass: UNDEFINED,
        commName: std::ptr::null(),
        collnetEnable: UNDEFINED,
        CTAPolicy: UNDEFINED,
        shrinkShare: UNDEFINED,
        nvlsCTAs: UNDEFINED,
        nChannelsPerNetPeer: UNDEFINED,
        nvlinkCentricSched: UNDEFINED,
        graphUsageMode: UNDEFINED,
        numRmaCtx: UNDEFINED,
        maxP2pPeers: UNDEFINED,
    }
}
