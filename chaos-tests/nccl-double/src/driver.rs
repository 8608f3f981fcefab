//! The CUDA driver's functions.

use std::{
    cell::Cell,
    ffi::{CStr, c_char, c_int, c_uint, c_void},
    sync::{LazyLock, Mutex},
};

use crate::{
    counters::Counter,
    fault::{self, Fault},
    lock,
    memory::{self, Range},
    ptx::{Kernel, Launch, Module},
    stream::{Recording, Stream, synchronize, synchronize_device},
    transfer,
};

const SUCCESS: u32 = 0;
const INVALID_VALUE: u32 = 1;
const OUT_OF_MEMORY: u32 = 2;
const NO_DEVICE: u32 = 100;
const INVALID_DEVICE: u32 = 101;
const INVALID_CONTEXT: u32 = 201;
const INVALID_PTX: u32 = 218;
const NOT_FOUND: u32 = 500;
const NOT_READY: u32 = 600;
pub const ILLEGAL_ADDRESS: u32 = 700;
pub const ASSERT: u32 = 710;
const ALREADY_REGISTERED: u32 = 712;
const NOT_REGISTERED: u32 = 713;

/// GPUs that this machine seems to have.
const DEVICES: c_int = 8;

/// GPUs that this process sees: `CUDA_VISIBLE_DEVICES` counts up to its first invalid entry.
static VISIBLE: LazyLock<c_int> = LazyLock::new(|| {
    // `scripts/test.sh` hides real GPUs with `doubles`.
    let list = std::env::var("CUDA_VISIBLE_DEVICES").ok().filter(|list| list != "doubles");
    let Some(list) = list else { return DEVICES };
    let exists = |entry: &&str| entry.trim().parse().is_ok_and(|gpu| (0..DEVICES).contains(&gpu));
    list.split(',').take_while(exists).count() as c_int
});

thread_local! {
    static CONTEXT: Cell<usize> = const { Cell::new(0) };
}

/// Held by a launch that finds its queue full.
static DRIVER: Mutex<()> = Mutex::new(());

/// Returns the context's sticky error from the calling function.
macro_rules! fail_if_dead {
    () => {
        if let Some(code) = fault::sticky_error() {
            return code;
        }
    };
}

/// The result of a wait or a query, which is where a kernel's fault usually shows first.
fn status(is_done: bool) -> u32 {
    fault::sticky_error().unwrap_or(if is_done { SUCCESS } else { NOT_READY })
}

/// Every call about a context, a stream or an event begins with this.
fn enter() {
    drop(lock(&DRIVER));
}

/// What a launch does before it queues anything.
pub fn wait_for_room(stream: &Stream) {
    if fault::is(Fault::FullQueue) {
        let _driver = lock(&DRIVER);
        stream.mark().wait();
    }
}

/// The device for which the calling thread works: contexts are numbers from 1 on.
pub fn device() -> Option<u32> {
    enter();
    CONTEXT.get().checked_sub(1).map(|device| device as u32)
}

/// A stream by its name, which is null for the default one.
pub fn stream(name: *mut c_void) -> Option<Stream> {
    enter();
    if name.is_null() {
        return device().map(Stream::of_device);
    }
    // SAFETY: made by `cuStreamCreate`, and not destroyed yet.
    Some(unsafe { &*name.cast::<Stream>() }.clone())
}

/// The newest recording of an event.
type Event = Mutex<Option<Recording>>;

/// An event that was never recorded is past.
fn recording(event: *const Event) -> Option<Recording> {
    enter();
    // SAFETY: made by `cuEventCreate`, and not destroyed yet.
    lock(unsafe { &*event }).clone()
}

#[unsafe(no_mangle)]
pub extern "C" fn cuInit(_: c_uint) -> u32 {
    if *VISIBLE == 0 { NO_DEVICE } else { SUCCESS }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuDriverGetVersion(version: &mut c_int) -> u32 {
    *version = 13_000;
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuGetErrorString(code: u32, text: *mut *const c_char) -> u32 {
    let said = match code {
        SUCCESS => c"no error",
        INVALID_VALUE => c"invalid argument",
        OUT_OF_MEMORY => c"out of memory",
        NO_DEVICE => c"no CUDA-capable device is detected",
        INVALID_DEVICE => c"invalid device ordinal",
        INVALID_CONTEXT => c"invalid device context",
        INVALID_PTX => c"a PTX JIT compilation failed",
        NOT_FOUND => c"named symbol not found",
        NOT_READY => c"device not ready",
        ILLEGAL_ADDRESS => c"an illegal memory access was encountered",
        ASSERT => c"device-side assert triggered",
        ALREADY_REGISTERED => c"part or all of the requested memory range is already mapped",
        NOT_REGISTERED => c"pointer does not correspond to a registered memory region",
        _ => c"unrecognized error code",
    };
    // SAFETY: the caller gives room for a pointer.
    unsafe { text.write(said.as_ptr()) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetCount(count: *mut c_int) -> u32 {
    // SAFETY: as above.
    unsafe { count.write(*VISIBLE) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGet(device: *mut c_int, ordinal: c_int) -> u32 {
    if !(0..*VISIBLE).contains(&ordinal) {
        return INVALID_DEVICE;
    }
    // SAFETY: as above.
    unsafe { device.write(ordinal) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetName(name: *mut u8, capacity: c_int, _: c_int) -> u32 {
    let own = c"Stand-in GPU".to_bytes_with_nul();
    if capacity < own.len() as c_int {
        return INVALID_VALUE;
    }
    // SAFETY: the caller's buffer is large enough.
    unsafe { name.copy_from(own.as_ptr(), own.len()) };
    SUCCESS
}

/// The attributes of an H100.
#[unsafe(no_mangle)]
pub extern "C" fn cuDeviceGetAttribute(value: &mut c_int, attribute: c_uint, _: c_int) -> u32 {
    const MULTIPROCESSORS: c_uint = 16;
    const CAPABILITY_MAJOR: c_uint = 75;
    const CAPABILITY_MINOR: c_uint = 76;
    *value = match attribute {
        MULTIPROCESSORS => 132,
        CAPABILITY_MAJOR => 9,
        CAPABILITY_MINOR => 0,
        _ => return INVALID_VALUE,
    };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuDeviceTotalMem_v2(bytes: &mut u64, _: c_int) -> u32 {
    *bytes = memory::capacity();
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemGetInfo_v2(free: &mut u64, total: &mut u64) -> u32 {
    fail_if_dead!();
    (*free, *total) = (memory::available(), memory::capacity());
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDevicePrimaryCtxRetain(context: *mut usize, device: c_int) -> u32 {
    // SAFETY: as above.
    unsafe { context.write(device as usize + 1) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxSetCurrent(context: usize) -> u32 {
    enter();
    CONTEXT.set(context);
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxGetCurrent(context: &mut usize) -> u32 {
    *context = CONTEXT.get();
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxSynchronize() -> u32 {
    let Some(device) = device() else { return INVALID_CONTEXT };
    synchronize_device(device);
    status(true)
}

/// The module stays in memory: its kernels may still be queued.
#[unsafe(no_mangle)]
pub extern "C" fn cuModuleUnload(module: *const Module) -> u32 {
    if module.is_null() { INVALID_VALUE } else { SUCCESS }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuFuncLoad(kernel: *const Kernel) -> u32 {
    if kernel.is_null() { INVALID_VALUE } else { SUCCESS }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleLoadData(module: *mut *mut Module, text: *const c_char) -> u32 {
    fail_if_dead!();
    // SAFETY: the text ends with a zero.
    let text = crate::fault::replace_ptx(&unsafe { CStr::from_ptr(text) }.to_string_lossy());
    let report = |unknown| eprintln!("nccl-double: unsupported PTX: {unknown}");
    let Ok(parsed) = Module::parse(&text).map_err(report) else { return INVALID_PTX };
    // SAFETY: as above.
    unsafe { module.write(Box::into_raw(Box::new(parsed))) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleGetFunction(
    function: *mut *const Kernel,
    module: *const Module,
    name: *const c_char,
) -> u32 {
    // SAFETY: both are what they seem to be.
    let (module, name) = unsafe { (&*module, CStr::from_ptr(name)) };
    match module.kernel(&name.to_string_lossy()) {
        Some(kernel) => {
            // SAFETY: as above. Modules are never unloaded.
            unsafe { function.write(kernel) };
            SUCCESS
        }
        None => NOT_FOUND,
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuLaunchKernel(
    kernel: *const Kernel,
    blocks: c_uint,
    _: c_uint,
    _: c_uint,
    threads: c_uint,
    _: c_uint,
    _: c_uint,
    _: c_uint,
    on: *mut c_void,
    parameters: *const *const u64,
    _: *mut *mut c_void,
) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    wait_for_room(&stream);
    if blocks == 0 || !(1..=1024).contains(&threads) {
        return INVALID_VALUE;
    }
    // SAFETY: a kernel of a module, and as many parameters as it has, of 8 bytes each.
    let (kernel, values) = unsafe {
        let kernel: &'static Kernel = &*kernel;
        let values = (0..kernel.parameters()).map(|at| **parameters.add(at));
        (kernel, values.collect::<Vec<u64>>())
    };
    Counter::Launches.add(1);
    crate::trace::launch(&stream, kernel, [blocks, threads], &values);
    if !memory::is_dry() {
        let (launch, stamp) = (Launch::new(kernel, blocks, threads, &values), stream.stamp());
        stream.run(move || launch.run(&stamp));
    }
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamCreate(stream: *mut *mut Stream, _: c_uint) -> u32 {
    fail_if_dead!();
    let Some(device) = device() else { return INVALID_CONTEXT };
    // SAFETY: as above.
    unsafe { stream.write(Box::into_raw(Box::new(Stream::start(device)))) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamDestroy_v2(stream: *mut Stream) -> u32 {
    enter();
    // SAFETY: made by `cuStreamCreate`; its tasks are still done.
    drop(unsafe { Box::from_raw(stream) });
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamSynchronize(on: *mut c_void) -> u32 {
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    synchronize([stream.record()]);
    status(true)
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamQuery(on: *mut c_void) -> u32 {
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    status(stream.record().query())
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamWaitEvent(on: *mut c_void, event: *const Event, _: c_uint) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    if let Some(event) = recording(event) {
        stream.wait_for(event);
    }
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuEventCreate(event: *mut *mut Event, _: c_uint) -> u32 {
    fail_if_dead!();
    enter();
    // SAFETY: as above.
    unsafe { event.write(Box::into_raw(Box::default())) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventRecord(event: *const Event, on: *mut c_void) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    // SAFETY: as above.
    *lock(unsafe { &*event }) = Some(stream.record());
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventQuery(event: *const Event) -> u32 {
    status(recording(event).is_none_or(|event| event.query()))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventSynchronize(event: *const Event) -> u32 {
    synchronize(recording(event));
    status(true)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuEventDestroy_v2(event: *mut Event) -> u32 {
    enter();
    // SAFETY: as above; streams that wait have their own part of it.
    drop(unsafe { Box::from_raw(event) });
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemAllocAsync(to: *mut u64, bytes: usize, on: *mut c_void) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    let Some(address) = memory::allocate(bytes) else { return OUT_OF_MEMORY };
    stream.declare("allocation", &[], &[Range { address, bytes }]);
    // SAFETY: as above.
    unsafe { to.write(address) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemFreeAsync(address: u64, on: *mut c_void) -> u32 {
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    if memory::free_on(&stream, address) { SUCCESS } else { INVALID_VALUE }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemHostRegister_v2(address: u64, bytes: usize, _: c_uint) -> u32 {
    fail_if_dead!();
    match device() {
        None => INVALID_CONTEXT,
        Some(_) if address == 0 || bytes == 0 => INVALID_VALUE,
        Some(_) if transfer::pin(Range { address, bytes }) => SUCCESS,
        Some(_) => ALREADY_REGISTERED,
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemHostUnregister(address: u64) -> u32 {
    match device() {
        None => INVALID_CONTEXT,
        Some(_) if transfer::unpin(address) => SUCCESS,
        Some(_) => NOT_REGISTERED,
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemsetD8Async(to: u64, value: u8, bytes: usize, on: *mut c_void) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    let Some(to) = memory::range(to, bytes) else { return ILLEGAL_ADDRESS };
    wait_for_room(&stream);
    Counter::Launches.add(1);
    crate::trace::transfer("memset", &stream, bytes);
    stream.declare("memset", &[], &[to]);
    stream.run(move || to.fill(value));
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemcpyDtoDAsync_v2(to: u64, from: u64, bytes: usize, on: *mut c_void) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    let (Some(to), Some(from)) = (memory::range(to, bytes), memory::range(from, bytes)) else {
        return ILLEGAL_ADDRESS;
    };
    Counter::Launches.add(1);
    crate::trace::transfer("copy", &stream, 2 * bytes);
    stream.declare("copy", &[from], &[to]);
    stream.run(move || to.copy_from(from));
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemcpyHtoDAsync_v2(
    to: u64,
    from: *const u8,
    bytes: usize,
    on: *mut c_void,
) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    let Some(to) = memory::range(to, bytes) else { return ILLEGAL_ADDRESS };
    transfer::upload(&stream, to, Range { address: from as u64, bytes }, false);
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemcpyDtoHAsync_v2(
    to: *mut u8,
    from: u64,
    bytes: usize,
    on: *mut c_void,
) -> u32 {
    fail_if_dead!();
    let Some(stream) = stream(on) else { return INVALID_CONTEXT };
    let Some(from) = memory::range(from, bytes) else { return ILLEGAL_ADDRESS };
    transfer::download(&stream, Range { address: to as u64, bytes }, from, false);
    SUCCESS
}
